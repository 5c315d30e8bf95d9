"""Determines the GTID state of a MariaDB server before its first own write, once per mysqld process. Pure.

A power cut can restore the replication channel of a new primary, which then receives more transactions from the old
primary. That is harmless if they are logged before the new primary's own writes. Only the binary log shows this order;
see `Instance.state_before_writes` and `would_skip`.
"""

from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.binlog import MARIADB_GTID, listed_earlier_gtids, listed_gtids
from services.shared.mysql.dialect import literal
from services.shared.topology.instance import Instance
from services.shared.topology.process import has_restarted
from services.shared.topology.value import altered

_MAX_EVENTS: Final = 500
_MAX_FILE_SIZE: Final = 16 << 20
"""Largest binary log to inspect, in bytes. Commits wait while MariaDB lists events; a restart starts a new file."""


def select_first_events(old: Instance, new: Instance) -> str:
    """Return the statement that lists the first events of the current binary log, or "" if it is not needed.

    The events are needed once the server has written in a GTID domain that also has another server's transactions.
    """
    state, end = new.mariadb_gtid_state, new.binlog_position
    is_known = new.state_before_writes is not None and not has_restarted(old, new)
    if state is None or end is None or is_known or end.position > _MAX_FILE_SIZE:
        return ""
    own_server_id = str(new.server_id)
    domains = {
        domain for domain, writer, _ in MARIADB_GTID.findall(new.binlog_gtid_position) if writer == own_server_id
    }
    has_predecessor = domains and any(
        domain in domains and writer != own_server_id for domain, writer, _ in MARIADB_GTID.findall(state.binlog_state)
    )
    return f"SHOW BINLOG EVENTS IN {literal(end.file)} LIMIT {_MAX_EVENTS}" if has_predecessor else ""


def with_state_before_writes(old: Instance, new: Instance, events: Rows | None) -> Instance:
    """Return the reading `new` with the MariaDB GTID state before the server's first own write in its binary log.

    `events` are the first events of the current log file. If they were not read (None), the known state is kept, unless
    the server has restarted since the reading `old`.
    """
    if events is not None:
        return altered(new, state_before_writes=_compute_state_before_writes(new.server_id, events))
    is_outdated = new.state_before_writes is not None and has_restarted(old, new)
    return altered(new, state_before_writes=None) if is_outdated else new


def with_last_state_before_writes(old: Instance, new: Instance) -> Instance:
    """Return the reading `new` with the GTID state of `old`, where `select_first_events` would list the log.

    This is for a connection without TLS: the events may contain the hashes of passwords. Any earlier state of the log
    is safe for `would_skip`, but may cause a rebuild that the exact one would avoid.
    """
    if old.mariadb_gtid_state is None or has_restarted(old, new) or not select_first_events(old, new):
        return new
    return altered(new, state_before_writes=old.mariadb_gtid_state.binlog_state)


def _compute_state_before_writes(server_id: int, events: Rows) -> str:
    """Return the newest GTID of each domain and server that is logged before the server's first own transaction.

    For example, on server 2, a file that begins with the state 0-1-100 and continues with 0-1-101, 0-2-102 and 0-1-103
    gives 0-1-101. The result is "" if the events do not include the file's GTID list.
    """
    if (header_gtids := listed_earlier_gtids(events)) is None:
        return ""
    newest_by_origin = {
        f"{domain}-{writer}-": int(number) for domain, writer, number in MARIADB_GTID.findall(header_gtids)
    }
    for gtid in listed_gtids(events):
        if gtid.origin.endswith(f"-{server_id}-"):
            break
        newest_by_origin[gtid.origin] = gtid.number
    return ",".join(f"{origin}{number}" for origin, number in newest_by_origin.items())
