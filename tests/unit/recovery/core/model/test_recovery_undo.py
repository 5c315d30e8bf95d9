"""The statements that undo a step: what was so before is so again, and nothing else."""

from copy import replace
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from services.recovery.core.model.operations import (
    ChangeSource,
    Operation,
    ResetReplica,
    SetDelay,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    apply_all,
    find_started_threads,
    with_running_threads,
)
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.apply import apply_step
from services.recovery.core.model.steps.catch_up import catch_up_step
from services.recovery.core.model.steps.fence import fence_step
from services.recovery.core.model.steps.freeze import freeze_steps
from services.recovery.core.model.steps.repoint import repoint_step
from services.recovery.core.model.steps.restore import restore_steps
from services.recovery.messages.convert import step_from_proto, step_to_proto
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import SEMI_SYNC, P, key, mariadb_replica, primary, replica

ON, OFF = ThreadState.ON, ThreadState.OFF


@pytest.mark.parametrize(
    ("frozen", "undo"),
    [
        pytest.param(replica("a"), ("START REPLICA IO_THREAD",), id="received"),
        pytest.param(replica("a", io_state=OFF), (), id="received nothing"),
        pytest.param(replica("a", sql_state=OFF), ("START REPLICA IO_THREAD",), id="its applier stood still"),
        pytest.param(mariadb_replica("a"), ("START SLAVE '' IO_THREAD",), id="MariaDB"),
        pytest.param(mariadb_replica("a", sql_state=OFF), ("START SLAVE '' IO_THREAD",), id="MariaDB, applier stood"),
        pytest.param(mariadb_replica("a", io_state=OFF, sql_state=OFF), (), id="MariaDB stood still"),
    ],
)
def test_frozen_replica_goes_on_as_before(frozen: Instance, undo: tuple[str, ...]) -> None:
    (step,) = freeze_steps([frozen], P)
    assert step.undo_statements == undo


@pytest.mark.parametrize(
    ("now", "started"),
    [
        pytest.param(replica("a", io_state=OFF, sql_state=OFF), Threads.IO, id="as planned"),
        pytest.param(replica("a", io_state=OFF), Threads.BOTH, id="applier started"),
        pytest.param(replica("a", io_state=OFF, runs_until=True), Threads.IO, id="applier runs with UNTIL"),
    ],
)
def test_repoint_starts_an_applier_that_runs_without_a_limit(now: Instance, started: Threads) -> None:
    step = repoint_step(now, P, key("b"), key("b"), kept_stopped=Threads.SQL)
    assert find_started_threads(with_running_threads(step.operations, now)) == started


def test_drained_replica_gets_its_delay_and_its_rest_back() -> None:
    assert apply_step(replica("a")).undo_statements == ()
    assert apply_step(replica("a", sql_state=OFF)).undo_statements == ("STOP REPLICA SQL_THREAD",)
    delayed = replica("a", sql_delay=timedelta(hours=1))
    assert apply_step(delayed).undo_statements == (
        "STOP REPLICA SQL_THREAD",
        "START REPLICA IO_THREAD",
        "CHANGE REPLICATION SOURCE TO SOURCE_DELAY = 3600 FOR CHANNEL ''",
        "START REPLICA SQL_THREAD",
    )
    assert (
        apply_step(replica("a", sql_delay=timedelta(hours=1), sql_state=OFF)).undo_statements[-1].startswith("CHANGE")
    )


def test_replica_that_fetched_from_another_one_follows_its_source_again() -> None:
    undo = catch_up_step(replica("a"), P, key("b")).undo_statements
    assert undo[1].startswith("CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'p'")


def test_only_a_primary_that_took_writes_takes_them_again() -> None:
    assert fence_step(primary()).undo_statements == ("SET GLOBAL read_only = OFF",)
    assert fence_step(primary(read_only=True)).undo_statements == ()
    waiting = fence_step(primary(semi_sync=SEMI_SYNC)).undo_statements
    assert waiting[0] == "SET GLOBAL rpl_semi_sync_source_enabled = ON", "it waits again before it takes writes"


def test_last_change_of_a_server_is_undone_first_and_once() -> None:
    def step(kind: StepKind, state: StepState, *undo: Operation) -> Step:
        return Step(1, kind, P, state=state, undo=undo)

    taken = (
        step(StepKind.BLOCK, StepState.UNKNOWN, SetSemiSync(source=True), SetReadOnly(False)),
        step(StepKind.DEMOTE, StepState.DONE, ResetReplica()),
        step(StepKind.PROMOTE, StepState.SKIPPED, StopReplica()),
        step(StepKind.BLOCK, StepState.DONE, SetSemiSync(source=True), SetReadOnly(False)),
        replace(step(StepKind.FREEZE, StepState.FAILED, StartReplica()), instance=key("a")),
        Step(6, StepKind.VERIFY, P, state=StepState.DONE),
    )
    assert [(each.kind, each.instance, each.operations) for each in restore_steps(taken)] == [
        (StepKind.RESTORE, key("a"), (StartReplica(),)),
        (StepKind.RESTORE, P, (SetSemiSync(source=True), SetReadOnly(False), ResetReplica())),
    ]


def test_dead_primary_that_never_answers_needs_no_undo() -> None:
    assert restore_steps((Step(1, StepKind.FENCE, P, state=StepState.FAILED),)) == ()


OPERATIONS = st.one_of(
    st.builds(SetReadOnly, st.booleans(), st.none() | st.booleans()),
    st.builds(SetSemiSync, st.none() | st.booleans(), st.none() | st.booleans()),
    st.builds(StopReplica, st.sampled_from([*Threads, Threads.BOTH])),
    st.builds(StartReplica, st.sampled_from([*Threads, Threads.BOTH])),
    st.builds(SetDelay, st.just(""), st.sampled_from([timedelta(), timedelta(hours=1)])),
    st.builds(ChangeSource.of, st.just(replica("a").channels[0]), st.sampled_from([P, key("b")])),
)


@given(st.lists(OPERATIONS, max_size=8))
def test_undo_from_the_journal_restores_the_server_after_any_operations(operations: list[Operation]) -> None:
    without_relay_log = ChangeSource.of(replica("a").channels[0], key("c"))
    before = apply_all((SetReadOnly(True), SetSemiSync(False, True), StartReplica(), without_relay_log), replica("a"))
    step = make_step(before, StepKind.CHANGE, operations, reversible=True)
    stored = step_from_proto(step_to_proto(step, journal=True))
    assert stored == step
    assert apply_all((*stored.operations, *stored.undo), before) == before
