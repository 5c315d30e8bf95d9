"""How soon a former primary that takes writes is fenced again, and what is sent as it responds."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from services.recovery.core.cluster.earlier_recoveries import (
    both_are_meant_to_write,
    fenced_by_other_recoveries,
    planned_lock_out,
    tried_again_at,
)
from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.recovery import Record, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.operations import SetReadOnly, StartReplica
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, key, replica

HELD, FAILED = RecoveryState.SUCCEEDED, RecoveryState.FAILED


def fence(seconds: int, state: RecoveryState, kind: RecoveryKind = RecoveryKind.FORMER_PRIMARY) -> Record:
    recovery = Recovery("r", kind, CLUSTER, P, start_time=NOW, fencing_token=7, state=state)
    return Record(recovery, False, 7, seconds, close_time=NOW + timedelta(seconds=seconds))


def at(seconds: float) -> datetime:
    return NOW + timedelta(seconds=seconds)


CASES = [
    pytest.param([], None, id="nothing was tried"),
    pytest.param([fence(0, HELD)], at(30), id="it held: what is seen now may be older"),
    pytest.param([fence(0, FAILED)], at(1), id="it failed: a second writer is not left alone for long"),
    pytest.param([fence(9, FAILED), fence(0, FAILED)], at(11), id="failed twice"),
    pytest.param([fence(number, FAILED) for number in range(50)], at(79), id="never longer than 30 s"),
    pytest.param([fence(0, FAILED), fence(5, HELD), fence(40, FAILED)], at(41), id="failed once since it held"),
    pytest.param([fence(0, FAILED, RecoveryKind.DEAD_PRIMARY)], None, id="of other kinds nothing follows"),
]


@pytest.mark.parametrize(("records", "expected"), CASES)
def test_fence_is_tried_again_after_a_while(records: list[Record], expected: datetime | None) -> None:
    assert tried_again_at(records, P) == expected
    assert tried_again_at(records, key("another")) is None


def test_fence_from_before_a_promotion_does_not_delay_the_next_one() -> None:
    """A server that was fenced, promoted, and replaced within 30 s would take writes beside its successor."""
    promotion = Recovery("p", RecoveryKind.DEAD_PRIMARY, CLUSTER, key("a"), steps=(done(StepKind.PROMOTE, 10),))
    since = Record(promotion, False, 7, 2, close_time=at(11))
    assert tried_again_at([fence(0, HELD), since], P) is None
    assert tried_again_at([fence(0, HELD), since, fence(12, HELD)], P) == at(42)


def test_fence_is_repeated_at_once_where_a_newer_reading_shows_that_it_did_not_last() -> None:
    """The server was killed, and started with a configuration that lets it take writes."""
    assert tried_again_at([fence(0, HELD)], P, read_time=at(1)) == at(30)
    assert tried_again_at([fence(0, HELD)], P, read_time=at(3)) == at(2)


LOCK_OUT = Step(9, StepKind.LOCK_OUT, P, (SetReadOnly(True),))
FAILOVER = Recovery("f", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, state=HELD, steps=(LOCK_OUT,), epoch=2)
SWITCHOVER = Recovery("s", RecoveryKind.SWITCHOVER, CLUSTER, key("a"), successor=P)


def planned(*others: Record, token: int = 7, epoch: int = 2, instance: InstanceKey = P) -> Step | None:
    present = PublishedPrimary(CLUSTER, "shop", key("a"), "", epoch)
    return planned_lock_out([Record(FAILOVER, False, 7, 5), *others], present, instance, token)


def test_what_the_last_failover_planned_is_sent_only_while_nobody_else_can_have_been_promoted() -> None:
    assert planned() == LOCK_OUT
    assert planned(Record(SWITCHOVER, True, 7, 6)) is None, "it may be about to take writes again"
    assert planned(Record(SWITCHOVER, False, 7, 6)) == LOCK_OUT, "it failed, or the epoch would be another one"
    assert planned(epoch=3) is None
    assert planned(token=8) is None
    assert planned(instance=key("b")) is None


def writer(
    name: str, source: str, io: ThreadState = ThreadState.ON, uptime: timedelta = timedelta(hours=1)
) -> Instance:
    return replica(name, source=key(source), io_state=io, read_only=False, reading=READ, uptime=uptime)


def done(kind: StepKind, seconds: float) -> Step:
    return Step(1, kind, P, (), StepState.DONE, at(seconds))


def recovered(step: Step, kind: RecoveryKind = RecoveryKind.DEAD_CO_PRIMARY) -> Record:
    return Record(Recovery("r", kind, CLUSTER, P, start_time=step.start_time, state=HELD, steps=(step,)), False, 7, 1)


ALONE = Step(1, StepKind.PROMOTE, key("a"), (SetReadOnly(False), StartReplica()), source=P)
BOTH = Step(1, StepKind.PROMOTE, key("a"), (StartReplica(),), source=P)
LONG_AGO = done(StepKind.BLOCK, -7200)
PAIRS = [
    pytest.param(writer("p", "a"), [recovered(ALONE)], False, id="one of the two took writes when the other died"),
    pytest.param(writer("p", "a"), [recovered(BOTH)], True, id="both did"),
    pytest.param(writer("p", "a", ThreadState.CONNECTING), [recovered(BOTH)], False, id="it does not replicate"),
    pytest.param(writer("p", "b"), [recovered(BOTH)], False, id="it reads from another server"),
    pytest.param(writer("p", "a"), [recovered(done(StepKind.BLOCK, -60))], True, id="somebody let it write since"),
    pytest.param(
        writer("p", "a"),
        [recovered(done(StepKind.BLOCK, -60)), recovered(done(StepKind.PROMOTE, -30))],
        False,
        id="a recovery let it write since",
    ),
    pytest.param(writer("p", "a"), [recovered(LONG_AGO)], False, id="it was started anew since it was made read-only"),
    pytest.param(writer("p", "a"), [], False, id="nothing is known"),
]


@pytest.mark.parametrize(("former", "records", "meant"), PAIRS)
def test_pair_of_writers_is_meant_to_be_one_when(former: Instance, records: list[Record], meant: bool) -> None:
    assert both_are_meant_to_write(former, writer("a", "p"), records) is meant
    assert not both_are_meant_to_write(former, replica("a", channels=(), read_only=False), records), "it is lost there"


def test_what_a_server_has_alone_that_was_fenced_beside_another_recovery_is_recorded_afterwards() -> None:
    beside = Record(
        Recovery("s", RecoveryKind.SWITCHOVER, CLUSTER, key("a"), steps=(done(StepKind.FENCE, 5),)), False, 7, 1
    )
    assert fenced_by_other_recoveries([beside]) == {(CLUSTER, P)}
    assert fenced_by_other_recoveries([replace(beside, open=True)]) == set()

    def recording(seconds: float, state: RecoveryState) -> Record:
        return Record(
            Recovery("f", RecoveryKind.FORMER_PRIMARY, CLUSTER, P, start_time=at(seconds), state=state), False, 7, 2
        )

    assert fenced_by_other_recoveries([beside, recording(9, HELD)]) == set()
    assert fenced_by_other_recoveries([beside, recording(9, FAILED)]) == {(CLUSTER, P)}
    assert fenced_by_other_recoveries([beside, recording(1, HELD)]) == {(CLUSTER, P)}
