"""The dry run: drives the procedure of a recovery, guards included, against a model of the servers. Pure.

In the model, every step succeeds if its server responds, and has the effect that its operations declare. See
`Command.assume`.
"""

from collections import deque
from collections.abc import Generator, Iterator
from copy import replace
from uuid import UUID

from services.recovery.core.model.cluster.situation import Situation, as_unreachable, instance_of
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.step import RecoveryKind, StepState, number_steps
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.engine.planning import plan_recovery, with_target
from services.recovery.core.safety.no_avoidable_loss import find_abandoned
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey


def plan(situation: Situation, *, until_writable: bool = False, hangs: bool = False) -> Plan:
    """Return what a recovery would do now, or why it would be refused.

    Args:
        until_writable: Return as soon as a promotion has passed the guards, because no later step can refuse it.
        hangs: Assume that a live primary hangs or is cut off. By default, it is assumed to have crashed.
    """
    stages = plan_in_stages(situation, until_writable=until_writable, hangs=hangs)
    try:
        while True:
            next(stages)
    except StopIteration as end:
        planned: Plan = end.value
        return planned


def plan_in_stages(
    situation: Situation, *, until_writable: bool = False, hangs: bool = False
) -> Generator[None, None, Plan]:
    """Make `plan`, and yield before each batch of steps. For a large cluster, a caller lets other work run there."""
    if situation.kind is RecoveryKind.TOPOLOGY_CHANGE:
        reason = "topology changes are planned by TopologyService"
        return refuse_plan(situation, (), PlanRefusal.NOTHING_TO_DO, reason)
    model = _ServerModel(situation, hangs=hangs)
    snapshot, now = situation.snapshot.with_instances(model.changed.values()), situation.now
    machine = RecoveryMachine(_build_recovery(situation), situation.cluster)
    # The whole host may crash, with its agent.
    machine.run.has_agent = machine.run.has_agent and not (model.crashes or _is_still_shutting_down(situation))
    commands = deque(machine.start(snapshot, now).commands)
    while commands:
        command = commands.popleft()
        machine.observe(
            [model.server(server.key) for server in machine.find_servers_to_read(command.step)], snapshot, now
        )
        result = machine.check_guards(command.step) or command.assume(model)
        if until_writable and command.promotes and result.done and machine.run.plan is not None:
            return machine.run.plan
        actions = machine.handle_result(result, snapshot, now)
        if actions and actions.commands:
            commands.extend(actions.commands)
            yield

    run, recovery = machine.run, machine.recovery
    if not recovery.state.succeeded:
        candidates = recovery.candidates or (
            plan_recovery(situation).candidates if situation.kind.concerns_replicas else ()
        )
        reason = str(run.abort or recovery.error)
        return refuse_plan(situation, candidates, (run.abort and run.abort.refusal) or PlanRefusal.VETO, reason)
    # Present the steps as planned. A skipped step is listed only if it leaves statements for the operator.
    steps = number_steps(
        replace(step, state=StepState.PLANNED, start_time=None, elapsed=None, hold=None, error="")
        for step in recovery.steps
        if step.state is not StepState.SKIPPED or step.remaining_statements
    )
    decision = run.plan or situation.plan(None, (), recovery.loss or Loss(LossState.UNKNOWN))
    if run.rescue is not None:
        proof = f"none if the agent of {situation.failed} can read its binary log, which this plan assumes"
        decision = replace(decision, loss=Loss(LossState.UNKNOWN, proof=proof))
    if situation.kind is RecoveryKind.REBUILD and recovery.loss is not None:  # What its export would find.
        decision = replace(decision, loss=recovery.loss)
    return replace(decision, steps=steps)


def _is_still_shutting_down(situation: Situation) -> bool:
    """Return whether a primary refuses clients for its shutdown, and still serves replicas.

    Its agent can neither fence it nor read its binary log yet. A failover that relied on the agent would stop the IO
    threads, which then cannot reconnect, before the heartbeat that proves that they have received everything.
    """
    replicas = responding(situation.direct_replicas)
    return situation.primary.reading.shutting_down and any(
        replica.receives_from(situation.failed) for replica in replicas
    )


def _build_recovery(situation: Situation) -> Recovery:
    recovery = Recovery(
        str(UUID(int=0)),
        situation.kind,
        situation.cluster_id,
        situation.failed,
        failed_server_uuid=situation.failed_uuid,
        started_by=AUTOMATIC if situation.automatic else "dry run",
        start_time=situation.now,
        options=situation.options,
    )
    return with_target(recovery, situation.target, situation.cluster)


class _ServerModel:
    """The servers of a dry run, as values. Implements `DryRun`.

    Attributes:
        crashes: True if the dry run is a failover of a primary that still works, so its failure must be assumed.
        changed: The servers that differ from the snapshot in this model.
    """

    def __init__(self, situation: Situation, *, hangs: bool) -> None:
        self._hangs = hangs
        self._situation = situation
        cluster, primary = situation.cluster, situation.primary
        # If another server contends for the role, a failover does replace a running primary whose writes are closed.
        is_alive = primary.takes_writes or (cluster.is_serving(primary) and not cluster.contenders)
        self.crashes = situation.kind.counts_as_promotion and is_alive and not primary.stalled
        self.changed = {server.key: server for server in _align_readings(situation, crashes=self.crashes)}

    def server(self, key: InstanceKey) -> Instance:
        return self.changed.get(key) or instance_of(self._situation.snapshot, key)

    def update(self, server: Instance) -> Instance:
        self.changed[server.key] = server
        return server

    def has_crashed(self, key: InstanceKey) -> bool:
        return self.crashes and not self._hangs and key == self._situation.failed

    @property
    def fence_required(self) -> bool:
        return self._situation.policy.fence_required


def _align_readings(situation: Situation, *, crashes: bool) -> Iterator[Instance]:
    """Yield readings that are corrected as if all servers of a busy cluster had been read at the same moment.

    Example: db1, the primary, is read at GTID 100. Its replica db2 is read a moment later, at 102. Without a
    correction, db2 would seem to have two errant transactions.

    Args:
        crashes: The dry run assumes that the primary crashes now.
    """
    primary, primary_gtids = situation.primary, situation.primary.executed_gtids
    is_replaced = situation.kind.begins_with_freeze or situation.kind is RecoveryKind.SWITCHOVER
    if not is_replaced or not (crashes or primary.takes_writes) or not primary_gtids.is_known:
        return
    # A live primary gets the transactions that it only seems to lack, as in the example.
    if not crashes:
        abandoned_gtids = find_abandoned(situation, primary, with_imports=True).values()
        yield replace(primary, executed_gtid_set=str(primary_gtids.including(*abandoned_gtids)))
        return
    # If no replica had received a transaction when it was read, that transaction was either not acknowledged, or has
    # arrived since. So it does not count as lost.
    in_flight = primary_gtids
    for member in situation.servers:
        if primary.key in member.sources:
            in_flight = in_flight.without(get_received(member, primary.key))
        elif member.sources and member.key != primary.key:  # An indirect replica cannot be ahead of its source.
            channels = tuple(replace(channel, received_gtid_set="") for channel in member.channels)
            yield replace(member, executed_gtid_set="", channels=channels)
    yield as_unreachable(
        replace(primary, executed_gtid_set=str(primary_gtids - in_flight)), "it is assumed to have crashed"
    )
