"""Classifies each server of a cluster as unchanged, restarted, replaced or unreachable. Pure.

The state comes from comparing the server's last probe with its stored record. The recovery rules and the safety checks
both use that state.

A mysqld process is identified by its start time. A *setback* is a set of transactions that a server once had and later
lacked, usually because of a crash.
"""

import enum
from typing import Final

from services.recovery.core.model.servers.record import MemberRecord
from services.shared.mysql.extra_transactions import overtaken
from services.shared.topology.gtid import NO_GTIDS, GtidSet, MariadbGtidSet
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.process import ProcessMatch, match_process
from services.shared.topology.role import Role


class State(enum.Enum):
    """The state of a member, from comparing its last probe with the server UUID and mysqld process on record."""

    SAME_PROCESS = "same process"
    """The member responds, and its mysqld process is the recorded one."""
    UNCONFIRMED = "unconfirmed"
    """The member responds, but no mysqld start time is stored for it: it is new, or a replica without `read_only`."""
    RESTARTED = "restarted"
    """The member responds, and its mysqld process is not the recorded one."""
    LOST_DATA = "lost data"
    """The member has restarted, and has lost transactions that it is known to have had."""
    OTHER_SERVER = "other server"
    """A server with another UUID responds at the member's address."""
    SILENT = "silent"
    """The last probe of the member failed, or discovery does not find the member in this cluster."""
    UNREAD = "unread"
    """The member's last probe is outdated: it predates a change of the member, its promotion, or a new primary."""


NEW_PROCESS: Final = (State.RESTARTED, State.LOST_DATA)
ABSENT: Final = (State.OTHER_SERVER, State.SILENT)


def classify_member(
    record: MemberRecord, instance: Instance | None, reading: Instance | None, other_server: Instance | None
) -> State:
    """Return the state of a member, such as restarted or unreachable, by comparing its record with its last probe.

    `instance` is the last probe result, however old. `reading` is that result if the probe succeeded and is current,
    else None. `other_server` is a server with another UUID that responds at the member's address.
    """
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
            has_lost_data = find_new_setback(record, reading) is not None or find_lost_from_record(record, reading)
            return State.LOST_DATA if has_lost_data else State.RESTARTED


def find_new_setback(record: MemberRecord | None, server: Instance) -> Setback | None:
    """Return the transactions that a server has lost since the mysqld process in `record`, or None.

    If the server has lost transactions in two restarts, and primacy has handled neither loss, the result has both.
    """
    setback, confirmed_process = server.setback, 0 if record is None else record.process or record.last_process
    if setback is None or _is_setback_handled(setback.process, confirmed_process, server):
        return None
    return setback if _is_setback_handled(setback.earlier_process, confirmed_process, server) else setback.whole


def _is_setback_handled(setback_process: int, confirmed_process: int, server: Instance) -> bool:
    """Return whether primacy has already handled a loss of transactions that `server` showed after a restart.

    `setback_process` is the start time of the mysqld process that showed the loss. `confirmed_process` is the start
    time of the last process that primacy has checked and recorded; 0 = not known. The loss is handled if primacy has
    checked the process that showed it, or a later process.
    """
    if setback_process == server.process:  # A clock that was set back makes a new process look older.
        return match_process(server, confirmed_process) is ProcessMatch.SAME
    return 0 < setback_process <= confirmed_process


def find_lost_from_record(record: MemberRecord, reading: Instance) -> GtidSet:
    """Return the part of the primary's recorded GTID position that it now lacks; empty if no position is recorded."""
    if record.role is not Role.PRIMARY or not (recorded_gtids := reading.gtids_in(record.position).or_empty()):
        return NO_GTIDS
    lost_gtids = recorded_gtids.without(reading.executed_gtids)
    if isinstance(reading.executed_gtids, MariadbGtidSet):
        # Sequence numbers alone would miss recorded GTIDs that the position has passed without having them.
        return lost_gtids | reading.gtids_in(overtaken(reading, record.position))
    return lost_gtids
