"""What the record keeps of a procedure that has not reached its end."""

from copy import replace

import pytest

from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.block import block_step
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.demote import demote_step
from services.recovery.core.model.steps.freeze import FreezeCommand, freeze_steps
from services.recovery.core.model.steps.promote import promote_step
from services.recovery.core.procedures.run import Run
from services.recovery.core.rules.decision.notes import build_final_notes, build_publication_notes
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.role import Role
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    P,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
)

UP, A = primary(reading=READ), replica("a")
DEMOTE, BLOCK = (replace(step, state=StepState.DONE) for step in (demote_step(UP, A, ()), block_step(UP)))
FREEZE = Step(0, StepKind.FREEZE, A.key, undo=(StartReplica(),), state=StepState.DONE)
PROMOTE = replace(promote_step(A, UP), state=StepState.UNKNOWN)
RESTORE = Step(0, StepKind.RESTORE, P, state=StepState.DONE)
SWITCHOVER, FAILOVER = RecoveryKind.SWITCHOVER, RecoveryKind.DEAD_PRIMARY

OWED: dict[str, tuple[RecoveryKind, tuple[Step, ...], tuple[bool, Role]]] = {
    "rolled back": (SWITCHOVER, (DEMOTE, BLOCK, RESTORE), (False, Role.REPLICA)),
    "the rollback has failed": (SWITCHOVER, (BLOCK, replace(RESTORE, state=StepState.FAILED)), (True, Role.REPLICA)),
    "it was never tried": (SWITCHOVER, (DEMOTE, BLOCK), (True, Role.REPLICA)),
    "nothing was blocked": (SWITCHOVER, (replace(BLOCK, state=StepState.SKIPPED),), (False, Role.REPLICA)),
    "the channel of its demotion stays": (SWITCHOVER, (DEMOTE,), (True, Role.REPLICA)),
    "a replica stays frozen": (FAILOVER, (FREEZE,), (False, Role.LEFT)),
    "it was restored": (FAILOVER, (FREEZE, replace(RESTORE, instance=A.key)), (False, Role.REPLICA)),
    "the note of a promotion is not replaced": (FAILOVER, (FREEZE, PROMOTE), (False, Role.REPLICA)),
    "another procedure": (RecoveryKind.RECONNECT, (FREEZE,), (False, Role.REPLICA)),
}


@pytest.mark.parametrize(("kind", "steps", "expected"), OWED.values(), ids=OWED)
def test_what_a_rollback_owes(kind: RecoveryKind, steps: tuple[Step, ...], expected: tuple[bool, Role]) -> None:
    record = record_of(UP, A)
    cluster = cluster_of(UP, A, record=record)
    run = Run(Recovery("r", kind, CLUSTER, P, state=RecoveryState.FAILED, steps=steps), cluster)
    run.snapshot = cluster.snapshot

    members = {member.endpoint: member for member in (*record.members, *build_final_notes(record, run))}

    assert (members[P].owes_writes, members[A.key].role) == expected


@pytest.mark.parametrize(
    ("kind", "is_written", "was_known", "expected"),
    [
        (RecoveryKind.FENCE, True, False, True),
        (RecoveryKind.FENCE, False, False, False),
        (RecoveryKind.FENCE, False, True, True),
        (RecoveryKind.REJOIN, False, True, True),
        (RecoveryKind.REBUILD, True, True, False),
    ],
)
def test_privileged_clients_are_recorded_until_a_rebuild(
    kind: RecoveryKind, is_written: bool, was_known: bool, expected: bool
) -> None:
    record = record_of(UP, deposed=A)
    record = replace(record, members=tuple(replace(one, has_privileged_clients=was_known) for one in record.members))
    cluster = cluster_of(UP, replace(A, read_only_write_time=NOW if is_written else None), record=record)
    run = Run(Recovery("r", kind, CLUSTER, A.key, state=RecoveryState.SUCCEEDED), cluster)
    run.snapshot = cluster.snapshot.with_instances([A])  # The fence has ended the writes.

    members = {member.endpoint: member for member in (*record.members, *build_final_notes(record, run))}

    assert members[A.key].has_privileged_clients == expected


COPY = Step(0, StepKind.COPY, A.key, subject="backup", state=StepState.DONE)
PASSED = Step(0, StepKind.COMPARE, A.key, state=StepState.DONE)

COPIES: dict[str, tuple[tuple[Step, ...], tuple[Role, bool]]] = {
    "interrupted": ((replace(COPY, state=StepState.FAILED),), (Role.COPYING, True)),
    "not begun": ((replace(COPY, state=StepState.SKIPPED),), (Role.COPYING, True)),
    "complete": ((COPY,), (Role.COPYING, True)),
    "faulty": ((COPY, replace(PASSED, state=StepState.FAILED)), (Role.COPYING, True)),
    "compared": ((COPY, PASSED), (Role.LEFT, False)),
}


@pytest.mark.parametrize(("steps", "expected"), COPIES.values(), ids=COPIES)
def test_only_a_compared_copy_ends_drift(steps: tuple[Step, ...], expected: tuple[Role, bool]) -> None:
    copied = MemberRecord(A.server_uuid, A.key, Role.COPYING, drift=(Drift(Cause.SKIPPED),))
    record = replace(record_of(UP), members=(*record_of(UP).members, copied))
    cluster = cluster_of(UP, A, record=record)
    recovery = Recovery("r", RecoveryKind.REBUILD, CLUSTER, A.key, state=RecoveryState.FAILED, successor=P, steps=steps)
    run = Run(recovery, cluster)
    run.snapshot = cluster.snapshot

    (note,) = build_final_notes(record, run)

    assert (note.role, bool(note.drift)) == expected


def test_rollback_starts_the_channel_that_a_freeze_has_found() -> None:
    (step,) = freeze_steps([mariadb_replica("a")], P)
    result = StepResult(1, StepState.DONE, operations=(StopReplica(Threads.IO, "main"),))

    assert FreezeCommand(step).finish_step(result, NOW).undo == (StartReplica(Threads.IO, "main"),)


@pytest.mark.parametrize(("process", "is_kept"), [(1_000, True), (2_000, False), (0, False)])
def test_restored_evidence_of_a_read_only_start_ends_with_a_restart(process: int, is_kept: bool) -> None:
    servers = [replace(server, reading=READ, process=process) for server in (mariadb_primary(), mariadb_replica("a"))]
    restored = [
        MemberRecord(server.server_uuid, server.key, Role.REPLICA, process=1_000, starts_read_only=True)
        for server in servers
    ]
    notes = build_publication_notes(None, servers, servers[0], restored=restored)
    assert [(note.starts_read_only, note.process) for note in notes] == [(is_kept, process), (is_kept, 0)]
