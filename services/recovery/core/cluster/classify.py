"""Classifies a member once, by its record and its reading. The decision and the guards match on the result. Pure."""

from __future__ import annotations

import enum
from typing import Final

from services.recovery.core.cluster.record import MemberRecord
from services.recovery.core.servers.positions import executed, parsed, without
from services.recovery.core.servers.replicate_from import has_filters
from services.shared.mysql.extra_transactions import overtaken
from services.shared.mysql.gtid import GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor


class State(enum.Enum):
    """What has happened to a member since the record last confirmed it."""

    SAME_PROCESS = "same process"
    """It responds from the recorded mysqld process."""
    UNCONFIRMED = "unconfirmed"
    """It responds, and the record names no process: it is new, or a replica without `read_only`."""
    RESTARTED = "restarted"
    """It responds from another process."""
    LOST_DATA = "lost data"
    """It has restarted without transactions that it is known to have had."""
    OTHER_SERVER = "other server"
    """A server with another UUID responds at its address."""
    SILENT = "silent"
    """Its last probe has failed."""
    UNREAD = "unread"
    """It has not been read since primacy changed it, since it was claimed, or since the primary changed."""


NEW_PROCESS: Final = (State.RESTARTED, State.LOST_DATA)
ABSENT: Final = (State.OTHER_SERVER, State.SILENT)


def classify(
    record: MemberRecord, instance: Instance | None, reading: Instance | None, other_server: Instance | None
) -> State:
    """Return the state of a member; the arguments are the attributes of `Member`."""
    if other_server is not None:
        return State.OTHER_SERVER
    if reading is None:
        return State.SILENT if instance is None or instance.reading.has_failed else State.UNREAD
    match match_process(reading, record.process):
        case ProcessMatch.SAME:
            return State.SAME_PROCESS
        case ProcessMatch.UNKNOWN:
            return State.UNCONFIRMED
        case ProcessMatch.OTHER:
            has_lost_data = new_setback(record, reading) is not None or lost_of_record(record, reading)
            return State.LOST_DATA if has_lost_data else State.RESTARTED


def new_setback(record: MemberRecord | None, server: Instance) -> Setback | None:
    """Return how a server was set back since the record last confirmed it."""
    setback, confirmed = server.setback, 0 if record is None else record.process or record.last_process
    if setback is None or _is_settled(setback.process, confirmed, server):
        return None
    return setback if _is_settled(setback.earlier_process, confirmed, server) else setback.whole


def _is_settled(set_back: int, confirmed: int, server: Instance) -> bool:
    """Return whether a process that was set back is the confirmed one, or an earlier one; 0 = not known."""
    if set_back == server.process:  # A clock that was set back makes a new process look older.
        return match_process(server, confirmed) is ProcessMatch.SAME
    return 0 < set_back <= confirmed


def is_forked(record: MemberRecord | None, server: Instance | None) -> bool:
    """Return whether the GTIDs of a server may name other rows than elsewhere: by the record, or by a new setback."""
    if record is not None and record.forked:
        return True
    if server is None or server.allows_anonymous or (setback := new_setback(record, server)) is None:
        return False
    return setback.reused or (server.takes_writes and not setback.of_replica)  # Clients write between two readings.


def is_filtered(record: MemberRecord | None, server: Instance) -> bool | None:
    """Return whether a server has filters, or has replicated through some; None = its filters were not read."""
    return (record is not None and record.filtered) or has_filters(server)


def why_rows_may_differ(record: MemberRecord | None, server: Instance) -> str:
    """Return why a server may lack rows of the transactions that it counts as executed; empty = it has them."""
    if record is not None and record.skipped:
        return f"{server.key} has skipped {record.skipped}, which a primary wrote before its promotion"
    if is_filtered(record, server):
        return f"replication filters have excluded some changes whose GTIDs {server.key} has"
    if is_forked(record, server):
        return f"{server.key} is forked, so its GTIDs may name other rows"
    if record is not None and record.unverified:
        return f"{server.key} may have other transactions under the same GTIDs, since a primary has restarted"
    return ""


def lost_of_record(record: MemberRecord, reading: Instance) -> GtidSet | None:
    """Return the transactions that the primary had when it was confirmed, and lacks now; None: none are recorded."""
    had = parsed(reading.flavor, record.position) if record.role is Role.PRIMARY and record.position else None
    if had is None:
        return None
    has = executed(reading)
    if isinstance(had, MariadbGtidSet) and isinstance(has, MariadbGtidSet):
        return (had - has) | MariadbGtidSet.parse(overtaken(reading, record.position))
    return without(had, has)


def needs_row_check(record: MemberRecord | None, server: Instance) -> bool:
    """Return whether a server may have the rows of transactions that a rewind has cut, although it lacks their GTIDs.

    MariaDB commits a waiting transaction whose session is killed, and takes its GTIDs from the binary log alone. MySQL
    also keeps them in InnoDB, so that the usual comparison finds a committed one.
    """
    is_rewound = record is not None and bool(record.rewound) and record.role is not Role.COPYING
    return is_rewound and server.flavor is Flavor.MARIADB
