"""Why the replication of a member has stopped, by its reading and by what the record had."""

from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.cluster.stops import classify_stop
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.shared.topology.channel import ApplierWorker, ThreadState
from services.shared.topology.instance import Setback
from services.shared.topology.role import Role
from tests.support.recovery.topologies import NOW, PROCESS, gtids, replica

RESTART, TRANSIENT, PERMANENT = StopCause.RESTART, StopCause.TRANSIENT_ERROR, StopCause.PERMANENT
OPERATOR, HOUR = StopCause.OPERATOR, timedelta(hours=1)
STOPPING, FAILED_CHANGE = StopCause.STOPPING, StopCause.FAILED_CHANGE
RUNNING: dict[str, Any] = {"io_state": ThreadState.ON}
NO_RECEIVER: dict[str, Any] = {"io_state": ThreadState.OFF}
NO_APPLIER: dict[str, Any] = {"sql_state": ThreadState.OFF}
UNSTARTED = {**NO_RECEIVER, **NO_APPLIER, "never_started": True}
RESTARTED = {**UNSTARTED, "process": PROCESS + 60}


def ended(number: int = 2003, **facts: Any) -> dict[str, Any]:
    return {**NO_RECEIVER, "io_errno": number, **facts}


def failed(*numbers: int) -> dict[str, Any]:
    workers = tuple(ApplierWorker(1, number, "") for number in numbers)
    return {**NO_APPLIER, "sql_errno": numbers[0], "failed_workers": workers}


CASES: dict[str, tuple[dict[str, Any], StopCause | None, StopCause | None]] = {
    "connecting": ({}, PERMANENT, None),
    "stopped by hand": ({**NO_RECEIVER, **NO_APPLIER}, None, OPERATOR),
    "only the SQL thread": (NO_APPLIER, None, StopCause.BACKUP),
    "the SQL thread, then the IO thread": ({**NO_RECEIVER, **NO_APPLIER}, StopCause.BACKUP, OPERATOR),
    "only the IO thread was started again": (NO_APPLIER, OPERATOR, OPERATOR),
    "SQL thread of a delayed replica": ({**NO_APPLIER, "sql_delay": HOUR}, None, OPERATOR),
    "until was reached": ({**NO_APPLIER, "runs_until": True}, None, OPERATOR),
    "only the IO thread": (NO_RECEIVER, None, PERMANENT),
    "only the applier was started again": (NO_RECEIVER, OPERATOR, PERMANENT),
    "IO thread of a delayed replica": ({**NO_RECEIVER, "sql_delay": HOUR}, None, OPERATOR),
    "restart of a delayed replica": ({**RESTARTED, "sql_delay": HOUR}, None, OPERATOR),
    "until": ({"runs_until": True}, None, OPERATOR),
    "stopped and given another source": (UNSTARTED, None, OPERATOR),
    "channel removed": ({"channels": ()}, None, PERMANENT),
    "restart": (RESTARTED, None, RESTART),
    "restart with file positions": ({**RESTARTED, "gtid_positioning": False}, None, PERMANENT),
    "restart from a snapshot": (
        {**RESTARTED, "setback": Setback(NOW, gtids(9), False, PROCESS + 60, True)},
        None,
        PERMANENT,
    ),
    "restart, already confirmed": (UNSTARTED, RESTART, RESTART),
    "restart after a stop by hand": (RESTARTED, OPERATOR, OPERATOR),
    "restart, then a stop by hand": ({**RESTARTED, "never_started": False}, None, OPERATOR),
    "another source was set": (UNSTARTED, TRANSIENT, PERMANENT),
    "last attempt": (ended(used_up_attempts=True), None, TRANSIENT),
    "stopped between attempts": (ended(), None, PERMANENT),
    "last attempt, then a stop by hand": ({**ended(used_up_attempts=True), **NO_APPLIER}, TRANSIENT, OPERATOR),
    "wrong password": (ended(1045, used_up_attempts=True), None, PERMANENT),
    "few attempts of MariaDB": (ended(retry_period=timedelta(seconds=3)), None, TRANSIENT),
    "the default of MariaDB": (ended(retry_period=timedelta(minutes=100_000)), None, PERMANENT),
    "purged": (ended(1236), None, PERMANENT),
    "deadlock": (failed(1213), None, TRANSIENT),
    "lock timeout of an earlier worker": (failed(3030, 1205), None, TRANSIENT),
    "lock timeout, then a stop by hand": ({**failed(1205), **NO_RECEIVER}, TRANSIENT, PERMANENT),
    "lock timeout beside a duplicate key": (failed(1205, 1062), None, StopCause.CONFLICT),
    "the stop of a change waits for the applier": ({**RUNNING, "lag": HOUR}, STOPPING, STOPPING),
    "the stop of a change waits for the IO thread": (NO_APPLIER, STOPPING, STOPPING),
    "the stop of a change has ended": ({**NO_RECEIVER, **NO_APPLIER}, STOPPING, FAILED_CHANGE),
    "a change has stopped only the applier": ({**RUNNING, **NO_APPLIER}, STOPPING, FAILED_CHANGE),
    "not yet started after a change": ({**NO_RECEIVER, **NO_APPLIER}, FAILED_CHANGE, FAILED_CHANGE),
    "started after a change": ({**RUNNING, "lag": HOUR}, FAILED_CHANGE, None),
    "stopped by a change and started between two probes": ({**RUNNING, "lag": timedelta()}, STOPPING, None),
    "a change has stopped a delayed replica": ({**NO_RECEIVER, **NO_APPLIER, "sql_delay": HOUR}, STOPPING, OPERATOR),
    "a conflict ends the stop of a change": (failed(1062), STOPPING, StopCause.CONFLICT),
    "a restart ends the stop of a change": (RESTARTED, STOPPING, RESTART),
    "that restart, then a stop by hand": ({**RESTARTED, "never_started": False}, STOPPING, OPERATOR),
}


@pytest.mark.parametrize(("facts", "recorded", "expected"), CASES.values(), ids=CASES)
def test_cause(facts: dict[str, Any], recorded: StopCause | None, expected: StopCause | None) -> None:
    server = replica("a", **facts)
    record = MemberRecord(server.server_uuid, server.key, Role.REPLICA, PROCESS, stop_cause=recorded)
    assert classify_stop(record, server) is expected
