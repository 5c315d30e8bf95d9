"""Finds the primary on the servers themselves, while no node responds.

The last answer may have missed a failover, and a server that is writable need not be the primary. For example:

1. The nodes report db1, and the application stops.
2. db1 crashes, and db2 is promoted.
3. The nodes stop. db1 starts again, writable, because its option file lacks `read_only`.
4. The application starts. If it asked only db1, it would write rows that the cluster never gets.

`docs/reference/clients.md` has the rules. The queries need no privilege.
"""

import contextlib
import re
import time
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from typing import Any, Final, Self

from primacy.client.cache import Answer

_VARIABLES: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('read_only', 'hostname', 'port', 'server_id', 'server_uuid')"
)
_STATUS: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name IN"
    " ('Uptime', 'wsrep_ready', 'Slaves_running', 'Rpl_semi_sync_replica_status', 'Rpl_semi_sync_slave_status',"
    " 'Slaves_connected', 'Slave_connections', 'Rpl_semi_sync_source_clients', 'Rpl_semi_sync_master_clients')"
)
_MYSQL_ORIGIN: Final = "SELECT variable_source FROM performance_schema.variables_info WHERE variable_name = 'read_only'"
_MARIADB_ORIGIN: Final = (
    "SELECT global_value_origin FROM information_schema.system_variables WHERE variable_name = 'read_only'"
)
_MYSQL_GTIDS: Final = "SELECT @@GLOBAL.gtid_executed, @@GLOBAL.gtid_executed AS replicated"
_MARIADB_GTIDS: Final = "SELECT CONCAT(@@gtid_binlog_state, ',', @@gtid_slave_pos), @@gtid_slave_pos"
_IF_WRITABLE: Final = "SELECT 1 FROM DUAL WHERE CONCAT(@@read_only) IN ('0', 'OFF')"
_RESTARTED: Final = "it has restarted, and another server may have been promoted meanwhile"


@dataclass(frozen=True, slots=True)
class Reading:
    """What a server reports about itself.

    Attributes:
        identity: The same under all names of one server.
        time_s: The monotonic time of the reading.
        server_uuid: Empty on MariaDB.
        was_opened: A statement has set `read_only` since its start, as a promotion does. None = unknown.
        replicates: False also means unknown: MySQL shows it only for a semi-synchronous replica.
        is_alone: It shows that no replica is connected. MySQL counts only semi-synchronous ones.
        had_no_replica: None has connected since its start. Only MariaDB shows that.
        gtids: Its transactions.
        replicated_gtids: Those that it has replicated. On MySQL, they include its own; MariaDB has only the last.
    """

    identity: str
    is_writable: bool
    time_s: float
    uptime_s: int
    server_uuid: str = ""
    server_id: str = ""
    was_opened: bool | None = None
    replicates: bool = False
    is_galera: bool = False
    is_alone: bool = False
    had_no_replica: bool = False
    gtids: str = ""
    replicated_gtids: str = ""

    def has_run_since(self, time_s: float) -> bool:
        return self.uptime_s + 1 >= self.time_s - time_s  # The server counts whole seconds.

    def is_ahead_of(self, other: Reading) -> bool:
        """Return whether it has replicated a transaction that another server lacks."""
        known, replicated = _last_numbers_of(other.gtids), _last_numbers_of(self.replicated_gtids)
        return any(number > known.get(server, 0) for server, number in replicated.items() if server != self.server_uuid)

    def has_writes_of(self, other: Reading) -> bool:
        """Return whether it is known to have all transactions that another server has originated."""
        known = _last_numbers_of(self.gtids)
        for server, number in _last_numbers_of(other.gtids).items():
            is_own = server == other.server_uuid if other.server_uuid else server.partition("-")[2] == other.server_id
            if is_own and number > known.get(server, 0):
                return False
        return bool(known)


def _last_numbers_of(gtids: str) -> dict[str, int]:
    """Return the highest number of each server, in `uuid:1-5:tag:7,…` or `domain-server-number,…`."""
    last: dict[str, int] = {}
    for part in gtids.replace(",", " ").split():
        server, _, numbers = part.partition(":") if ":" in part else part.rpartition("-")
        last[server] = max([last.get(server, 0), *map(int, filter(str.isdigit, re.split("[:-]", numbers)))])
    return last


type Readings = Mapping[str, Reading | None]
"""By endpoint, beginning with the last primary. None = the server does not respond."""


@dataclass(frozen=True, slots=True)
class LastPrimary:
    """The server that was last known to be the primary.

    Attributes:
        time_s: The monotonic time of that knowledge.
        members: The servers of its cluster, including itself; empty = unknown.
        replaced: Servers that are not its replicas, such as former primaries that have not rejoined.
    """

    endpoint: str
    time_s: float
    server_uuid: str = ""
    writes_closed: bool = False
    members: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()

    @classmethod
    def of(cls, answer: Answer) -> Self:
        response, primary = answer.response, answer.response.primary
        servers = (*response.members, *(former.endpoint for former in primary.former))
        replaced = tuple(server for server in servers if server != primary.endpoint and server not in response.replicas)
        members = tuple(response.members)
        return cls(primary.endpoint, answer.time_s, primary.server_uuid, primary.writes_closed, members, replaced)

    def is_still_primary(self, reading: Reading) -> bool:
        """Return whether its server may be used without a check of the others."""
        return (reading.is_writable or self.writes_closed) and reading.has_run_since(self.time_s)


class Undecided(Exception):
    """The servers do not show which of them is the primary."""


def choose_primary(last: LastPrimary | None, readings: Readings) -> LastPrimary:
    """Return the primary that the readings show, or raise `Undecided`."""
    servers: dict[str, tuple[str, Reading]] = {}
    for endpoint, reading in readings.items():
        if reading is not None:
            servers.setdefault(reading.identity, (endpoint, reading))
    writable = [(endpoint, reading) for endpoint, reading in servers.values() if reading.is_writable]
    if not writable:
        if last is not None and last.writes_closed and (reading := readings.get(last.endpoint)):
            return replace(last, time_s=reading.time_s)
        raise Undecided("no server is writable")
    # Every member of a Galera cluster may be written to.
    if len(writable) > 1 and not all(reading.is_galera for _, reading in writable):
        raise Undecided(f"several servers are writable: {', '.join(endpoint for endpoint, _ in writable)}")
    endpoint, reading = writable[0]
    if problem := _why_not_primary(endpoint, reading, last, readings) or _why_abandoned(reading, last, readings):
        raise Undecided(f"only {endpoint} is writable, but {problem}")
    if last is None:
        return LastPrimary(endpoint, reading.time_s, members=tuple(readings))
    replaced = tuple(server for server in last.replaced if server != endpoint)
    if not readings.get(last.endpoint):  # It has not been seen read-only, so it may still be writable when it returns.
        replaced += (last.endpoint,)
    return LastPrimary(endpoint, reading.time_s, members=tuple(readings), replaced=replaced)


def _why_not_primary(endpoint: str, reading: Reading, last: LastPrimary | None, readings: Readings) -> str:
    if last is None:
        if reading.was_opened:
            return ""
        if reading.replicates:
            return "it is a replica"
        may_be_replaced = reading.had_no_replica and not reading.is_galera
        return _why_unsure(reading, reading.time_s - reading.uptime_s, readings) if may_be_replaced else ""
    if endpoint == last.endpoint and last.server_uuid and reading.server_uuid not in ("", last.server_uuid):
        return "it is another server than the last primary at that address"
    if reading.is_galera:
        return ""
    if endpoint in last.replaced and not _has_taken_role_back(reading, last, readings):
        return "it was replaced, and has not rejoined"
    if reading.was_opened:
        return ""
    if endpoint != last.endpoint:
        return "" if reading.was_opened is None and reading.has_run_since(last.time_s) else "it has not been promoted"
    if reading.has_run_since(last.time_s):
        return ""
    knows_others = last.members or any(not other or other.identity != reading.identity for other in readings.values())
    return _why_unsure(reading, last.time_s, readings) if knows_others else _RESTARTED


def _has_taken_role_back(reading: Reading, last: LastPrimary, readings: Readings) -> bool:
    """Return whether a former primary has rejoined since the last answer, and was promoted again."""
    demoted = readings.get(last.endpoint)
    if demoted is None or demoted.is_writable or not reading.has_writes_of(demoted) or reading.was_opened is False:
        return False
    if demoted.replicates:
        return not reading.is_alone
    # MySQL hides asynchronous replication. But a primary that is read-only without a restart has been demoted, and its
    # successor is among the servers.
    is_complete = None not in readings.values()
    return bool(demoted.server_uuid) and is_complete and demoted.has_run_since(last.time_s) and not last.writes_closed


def _why_unsure(restarted: Reading, time_s: float, readings: Readings) -> str:
    """A server that was promoted after a time would be writable, unless it has restarted too."""
    others = [other for other in readings.values() if other is None or other.identity != restarted.identity]
    return "" if all(other is not None and other.has_run_since(time_s) for other in others) else _RESTARTED


def _why_abandoned(reading: Reading, last: LastPrimary | None, readings: Readings) -> str:
    """A primary that was cut off from a failover has no trace of it, but its former replicas have."""
    if reading.is_alone and not reading.is_galera:
        for endpoint, other in readings.items():
            was_replica = last is None or endpoint not in last.replaced
            if was_replica and other is not None and other.replicates and other.is_ahead_of(reading):
                return f"it has no replica, and {endpoint} follows another primary"
    return ""


def read_server(connection: Any) -> Reading:
    """Return the reading of the server of a DB-API connection."""
    time_s = time.monotonic()
    values = {row[0].lower(): row[1] for query in (_VARIABLES, _STATUS) for row in query_rows(connection, query)}
    origins, gtids, replicated_gtids = [], "", ""
    with contextlib.suppress(Exception):  # MySQL 5.7 lacks the table. Each driver has its own exceptions.
        ((gtids, replicated_gtids),) = query_rows(
            connection, _MYSQL_GTIDS if "server_uuid" in values else _MARIADB_GTIDS
        )
        origins = query_rows(connection, _MYSQL_ORIGIN if "server_uuid" in values else _MARIADB_ORIGIN)
    signs_of_replica = ("slaves_running", "rpl_semi_sync_replica_status", "rpl_semi_sync_slave_status")
    counts_of_replicas = ("slaves_connected", "rpl_semi_sync_source_clients", "rpl_semi_sync_master_clients")
    is_alone = {values[name] for name in counts_of_replicas if name in values} == {"0"}
    return Reading(
        identity=" ".join(values.get(name, "") for name in ("hostname", "port", "server_id", "server_uuid")),
        is_writable=values["read_only"] == "OFF",
        time_s=time_s,
        uptime_s=int(values["uptime"]),
        server_uuid=values.get("server_uuid", ""),
        server_id=values.get("server_id", ""),
        was_opened=origins[0][0] in ("DYNAMIC", "SQL") if origins else None,
        replicates=any(values.get(name, "0") not in ("0", "OFF") for name in signs_of_replica),
        is_galera=values.get("wsrep_ready") == "ON",
        is_alone=is_alone,
        had_no_replica=is_alone and values.get("slave_connections") == "0",
        gtids=gtids,
        replicated_gtids=replicated_gtids,
    )


def is_writable(connection: Any) -> bool:
    return bool(query_rows(connection, _IF_WRITABLE))


def query_rows(connection: Any, query: str) -> list[list[str]]:
    """Return rows of text, whatever the type of the cursor, and whether or not the driver decodes values."""
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.execute(query)
        rows = cursor.fetchall() if cursor.description else ()
    return [
        [value.decode() if isinstance(value, bytes | bytearray) else str(value) for value in values]
        for values in (row.values() if isinstance(row, Mapping) else row for row in rows)
    ]
