"""Which servers return without a request after `a` has replaced `p`, and which are left to the operator."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.left_behind import absence_of, ways_back
from services.recovery.core.model.recovery import PREEMPTED_BY, Record, Recovery, Terms
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, key, primary, replica

A, B = key("a"), key("b")
REJOIN, REBUILD = BOTH = RecoveryKind.REJOIN, RecoveryKind.REBUILD
FORMER = primary(reading=READ, read_only=True)
FAILOVER = Recovery("f", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, successor=A, epoch=2, lost_replicas=(B,))
NOT_STARTED = replace(FAILOVER, kind=RecoveryKind.SWITCHOVER, terms=Terms(start_replication=False))
STOPPED = replica("b", io_state=ThreadState.OFF, sql_state=ThreadState.OFF)
HALF_COPIED = (Step(1, StepKind.COPY, P, state=StepState.FAILED),)


def attempt(kind: RecoveryKind = REJOIN, state: RecoveryState = RecoveryState.FAILED, **facts: Any) -> Recovery:
    return Recovery("r", kind, CLUSTER, P, state=state, successor=A, **facts)


CASES = {
    "replaced primary": (FORMER, [FAILOVER], BOTH),
    "role moved by hand": (FORMER, [], ()),
    "switchover with --no-start": (FORMER, [NOT_STARTED], ()),
    "detached after its rejoin": (FORMER, [FAILOVER, attempt(state=RecoveryState.SUCCEEDED)], ()),
    "failed once": (FORMER, [FAILOVER, attempt()], BOTH),
    "failed often": (FORMER, [FAILOVER, *[attempt()] * 8], ()),
    "cancelled": (FORMER, [FAILOVER, attempt(cancelled_by="ada")], ()),
    "preempted": (FORMER, [FAILOVER, attempt(cancelled_by=f"{PREEMPTED_BY}{A}")], BOTH),
    "half copied": (FORMER, [FAILOVER, attempt(REBUILD, steps=HALF_COPIED)], (REBUILD,)),
    "lost replica": (replica("b", io_state=ThreadState.CONNECTING), [FAILOVER], BOTH),
    "stopped by hand": (replica("b", io_state=ThreadState.ON, sql_state=ThreadState.OFF), [FAILOVER], ()),
    "moved by hand": (replica("b", source=key("c"), io_state=ThreadState.ON), [FAILOVER], ()),
    "preempted often": (FORMER, [FAILOVER, *[attempt(cancelled_by=f"{PREEMPTED_BY}{A}")] * 12], BOTH),
    "down during two failovers": (
        replica("b"),
        [replace(FAILOVER, successor=key("c")), replace(FAILOVER, failed=key("c"), epoch=3)],
        BOTH,
    ),
    "both threads stopped by hand": (STOPPED, [FAILOVER], ()),
    "started without its threads": (replace(STOPPED, uptime=timedelta()), [FAILOVER], BOTH),
    "started writable": (replica("b", read_only=False, uptime=timedelta()), [FAILOVER], (REJOIN,)),
    "made writable": (replica("b", read_only=False), [FAILOVER], ()),
    "reset by hand": (replica("b", channels=()), [FAILOVER], ()),
}


@pytest.mark.parametrize(("server", "history", "expected"), CASES.values(), ids=CASES)
def test_ways_back(server: Instance, history: list[Recovery], expected: tuple[RecoveryKind, ...]) -> None:
    records = [
        Record(recovery, False, 7, index, close_time=NOW - timedelta(seconds=60 - index))
        for index, recovery in enumerate(history)
    ]
    assert ways_back(server, A, absence_of(server.key, records), NOW) == expected


@pytest.mark.parametrize(("hours", "expected"), [(4, ()), (5, BOTH)])
def test_attempts_become_rare_but_never_end(hours: int, expected: tuple[RecoveryKind, ...]) -> None:
    history, close_time = [FAILOVER, *[attempt()] * 100], NOW - timedelta(hours=hours)
    records = [Record(recovery, False, 7, index, close_time=close_time) for index, recovery in enumerate(history)]
    assert ways_back(FORMER, A, records, NOW) == expected
