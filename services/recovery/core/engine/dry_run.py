"""The dry run: drives the procedure of a recovery, guards included, against a model of the servers. Pure.

In the model, every step on a server that responds succeeds, and has the effect that its operations declare.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from functools import reduce
from uuid import UUID

from services.recovery.core.agents import LogOffer
from services.recovery.core.commands import (
    ApplierCommand,
    ApplierResult,
    BlockResult,
    Command,
    FenceCommand,
    FenceResult,
    PreflightResult,
    PromoteResult,
    RescueResult,
    StepResult,
)
from services.recovery.core.engine.machine import NO_SIDE_EFFECTS, RecoveryMachine, SideEffects
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.recovery import AUTOMATIC, PromotionPosition, Recovery, Terms
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState, numbered
from services.recovery.core.positions import by_position, drained, executed, missing, received, union, without
from services.recovery.core.procedures.planning import decide
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.safety.no_avoidable_loss import abandoned
from services.recovery.core.situation import Situation, instance_of, unreadable
from services.shared.mysql.change_source import LATER
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def plan(
    situation: Situation,
    side_effects: SideEffects = NO_SIDE_EFFECTS,
    *,
    until_writable: bool = False,
    hangs: bool = False,
) -> Plan:
    """Return what a recovery would do now, or why it would be refused.

    Args:
        until_writable: Return the decision as soon as a promotion has passed the guards; nothing later can refuse it.
        hangs: A primary that is alive is assumed to hang or to be cut off, instead of having crashed.
    """
    if situation.kind is RecoveryKind.TOPOLOGY_CHANGE:
        reason = "topology changes are planned by TopologyService, for example with `primacy relocate --plan`"
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, reason)
    model = _Model(situation, hangs=hangs)
    snapshot, now = situation.snapshot.with_instances(model.changed.values()), situation.now
    machine = RecoveryMachine(
        _recovery(situation),
        situation.catch_up_timeout,
        situation.policy,
        side_effects,
        situation.former_primaries,
        has_agent=situation.has_agent and not model.crashes,  # An assumed crash may be that of the whole host.
        recorded_position=situation.recorded_position,
    )
    commands = deque(machine.start(snapshot, now).commands)
    while commands:
        command = commands.popleft()
        machine.observe([model.server(server.key) for server in machine.to_read(command.step)], snapshot, now)
        result = machine.objection(command.step) or model.execute(command)
        if until_writable and isinstance(result, PromoteResult) and machine.run.plan is not None:
            return machine.run.plan
        actions = machine.ended(result, snapshot, now)
        commands.extend(actions.commands if actions else ())

    run, recovery = machine.run, machine.recovery
    if not recovery.state.promoted:
        candidates = recovery.candidates or (decide(situation).candidates if situation.kind.concerns_replicas else ())
        reason = str(run.abort or recovery.error)
        return refused(situation, candidates, (run.abort and run.abort.refusal) or PlanRefusal.VETO, reason)
    steps = numbered(
        replace(step, state=StepState.PLANNED, start_time=None, elapsed=None, hold=None, error="")
        for step in recovery.steps
        if step.state is not StepState.SKIPPED or step.remaining_statements
    )
    decision = run.plan or situation.plan(None, (), recovery.loss or Loss(LossState.UNKNOWN))
    if run.rescue is not None:
        proof = f"none if the agent of {situation.failed} can read its binary log, which this plan assumes"
        decision = replace(decision, loss=Loss(LossState.UNKNOWN, proof=proof))
    return replace(decision, steps=steps)


def _recovery(situation: Situation) -> Recovery:
    is_former = situation.kind.attaches or situation.kind is RecoveryKind.FORMER_PRIMARY
    return Recovery(
        str(UUID(int=0)),
        situation.kind,
        situation.cluster_id,
        situation.failed,
        failed_server_uuid=situation.failed_uuid,
        started_by=AUTOMATIC if situation.automatic else "dry run",
        start_time=situation.now,
        successor=situation.target if is_former else None,
        extra=situation.extra,
        terms=Terms(
            situation.target, situation.any_target, situation.start_replication, primary_donor=situation.primary_donor
        ),
    )


class _Model:
    """The servers as values."""

    def __init__(self, situation: Situation, *, hangs: bool) -> None:
        self._hangs = hangs
        self._situation = situation
        self.crashes = (
            situation.kind.counts_as_promotion and situation.primary.takes_writes and not situation.primary.stalled
        )
        self.changed = {server.key: server for server in _at_one_moment(situation, crashes=self.crashes)}

    def server(self, key: InstanceKey) -> Instance:
        return self.changed.get(key) or instance_of(self._situation.snapshot, key)

    def execute(self, command: Command) -> StepResult:
        step, number, done = command.step, command.step.number, StepState.DONE
        if step.instance is None or step.kind is StepKind.PUBLISH:
            return StepResult(number, done)
        server = self.server(step.instance)
        is_down = server.stalled or not server.reading.last_check_valid
        if isinstance(command, FenceCommand) and command.by_agent and is_down:
            return StepResult(number, done, "its agent confirms that its process has ended, or kills it", gone=True)
        if isinstance(command, FenceCommand) and self._situation.policy.fence_required and is_down:
            return StepResult(
                number, done, "policy requires it: no server is promoted unless this step or a fencing hook succeeds"
            )
        if not server.reading.last_check_valid:
            gone = self.crashes and not self._hangs and server.key == self._situation.failed
            return StepResult(number, StepState.FAILED, error=server.reading.error, dead=True, gone=gone)

        if step.kind is StepKind.FENCE and server.stalled:
            return FenceResult(number, StepState.FAILED, error="it cannot commit", locked_out=True)

        _ = step.statements  # Raises ValueError for a malformed setting, as the execution would.
        server = self.changed[server.key] = step.apply(server)
        match step.kind:
            case StepKind.FENCE:
                return FenceResult(number, done, reading=server)
            case StepKind.PREFLIGHT:
                return PreflightResult(number, done, reading=server, has_account=True)
            case StepKind.RESCUE:
                self.changed[server.key] = drained(server, fetched=self._situation.primary.executed_gtid_set)
                reading = self.changed[server.key]
                return RescueResult(number, done, reading=reading, offer=LogOffer("…"), logged=executed(reading))
            case StepKind.FREEZE | StepKind.VERIFY | StepKind.MAKE_READ_ONLY | StepKind.CONFIGURE | StepKind.END_RESCUE:
                return StepResult(number, done, reading=server)
            case StepKind.BLOCK:
                return BlockResult(number, done, gtid_set=server.executed_gtid_set)
            case StepKind.DRAIN | StepKind.CATCH_UP:
                assert isinstance(command, ApplierCommand)
                self.changed[server.key] = drained(server, fetched=command.target)
                position = PromotionPosition(LATER, LATER) if by_position(server, command.source) else None
                return ApplierResult(number, done, gtid_set=command.target, promotion_position=position)
            case StepKind.COPY:
                primary = self.server(command.successor)
                self.changed[server.key] = replace(
                    server, executed_gtid_set=primary.executed_gtid_set, mariadb_gtid_state=primary.mariadb_gtid_state
                )
                return StepResult(number, done, f"all its data is replaced with a copy of {step.source}")
            case StepKind.PROMOTE:
                return PromoteResult(number, done, reading=server)
            case _:
                return StepResult(number, done, step.outcome)


def _at_one_moment(situation: Situation, *, crashes: bool) -> Iterator[Instance]:
    """Yield corrected readings of a cluster that is written to: its servers were read at different moments.

    Args:
        crashes: The question is what a crash of the primary would lead to now.
    """
    primary, has = situation.primary, executed(situation.primary)
    is_replaced = situation.kind.begins_with_freeze or situation.kind is RecoveryKind.SWITCHOVER
    if not is_replaced or not primary.takes_writes or has is None:
        return
    if not crashes:
        yield replace(
            primary,
            executed_gtid_set=str(reduce(union, abandoned(situation, primary, with_imports=True).values(), has)),
        )
        return
    # What no replica had received when it was read was not acknowledged by one, or has arrived since.
    in_flight = has
    for member in situation.cluster:
        if primary.key in member.sources:
            in_flight = without(in_flight, received(member, primary.key))
        elif member.sources and member.key != primary.key:  # It cannot be ahead of its source.
            channels = tuple(replace(channel, received_gtid_set="") for channel in member.channels)
            yield replace(member, executed_gtid_set="", channels=channels)
    yield unreadable(replace(primary, executed_gtid_set=str(missing(has, in_flight))), "it is assumed to have crashed")
