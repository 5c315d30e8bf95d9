"""The tools of a procedure: the recovery's record, the readings of its servers, and ways to run steps. Pure.

A new leader does not replay a procedure. It reads the servers, and calls the procedure from the top. The procedure
skips the steps that the record shows as done, and any other step is safe to repeat.

A procedure can announce the steps that it expects to run next. Their intents are then written together with the current
journal entry, which saves a commit while applications wait. An announced step that the procedure neither yields next
nor announces again is recorded as skipped.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from services.recovery.core.model.change import ChangePlan
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import detect_restart_drift
from services.recovery.core.model.cluster.situation import Situation, as_absent_primary, as_unreachable, instance_of
from services.recovery.core.model.hooks import Hook, HookCall, HookFacts, HookPoint
from services.recovery.core.model.operations import (
    RelaxFlushing,
    RestoreFlushing,
)
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.recovery import AUTOMATIC, NO_OPTIONS, PhaseTiming, Recovery
from services.recovery.core.model.servers.positions import with_relay_log_applied
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.catalogue import as_command, get_command_class
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.model.steps.publish import PublishResult
from services.recovery.core.model.steps.repoint import BacklogResult
from services.recovery.core.model.steps.rescue import RescueResult
from services.recovery.core.safety.guards import was_promoted
from services.shared.group.record import SavedFlushing
from services.shared.registry.policy import Mode
from services.shared.topology.drift import Drifts
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_restarted, with_longest_uptime
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class Together:
    """Steps that run in parallel. The procedure gets their results in the same order, when all have ended.

    Attributes:
        steps: A step that needs arguments is given as its command.
        then: The steps to announce. Each must be of a kind that has a hold.
        can_do_without: Returns whether the procedure can go on without the servers that have failed meanwhile.
    """

    steps: Sequence[Step | Command]
    then: Sequence[Step] = ()
    can_do_without: Callable[[], bool] | None = None


type Procedure[T] = Generator[Together, Sequence[StepResult], T]


def execute(step: Step | Command, then: Sequence[Step] = ()) -> Procedure[StepResult]:
    """Run one step and return its result. `then` has the steps to announce."""
    (result,) = yield Together([step], then)
    return result


class Abort(Exception):
    """Raised if a procedure cannot continue or is cancelled. If the procedure does not catch it, the recovery fails."""

    def __init__(self, reason: str, refusal: PlanRefusal | None = None) -> None:
        super().__init__(reason)
        self.refusal = refusal


class Run:
    """The state of one recovery on one leader.

    Attributes:
        cluster: The cluster as it was when this leader began the recovery. `situation()` returns it with newer
            readings.
        snapshot: The topology as discovery sees it now.
        now: The time of the event that is being handled.
        apply_timeout: Longest time without progress of an applier, or the limit of the request.
        readings: The servers as this recovery has read them. They take precedence over the snapshot.
        read_times: When each server was read. A server is missing if a step has changed it since.
        has_agent: This is a failover, and an agent responded on the failed host when this leader began it.
        hooks: The hooks that the request has not skipped.
        first_replicas: The failed server's replicas at the start of the recovery, before they get another source.
        fence: The newest result of a fence of the failed server.
        first_fences: The first successful fence of each server.
        rescue: See `Situation`.
        receiving: The replicas that had not received their backlog when their re-point ended.
        route_time: See `RouteResult`.
        served_times: The servers that could commit when this leader resumed the recovery, each with that time.
        frozen: The situation in which this leader has chosen the successor of a failover; see `safety/guards.py`.
        plan: The newest decision of the procedure, or why it was refused.
        abort: Why the procedure gave up.
        announced: The intents of the announced steps.
        given_up: The members that the current purge of binary logs gives up.
    """

    def __init__(self, recovery: Recovery, cluster: Cluster) -> None:
        self.recovery = recovery
        self.options = recovery.options or NO_OPTIONS
        self.cluster = cluster.for_successor(self.options.successor, automatic=recovery.started_by == AUTOMATIC)
        self.policy = self.cluster.policy
        self.apply_timeout = self.options.catch_up_timeout or cluster.means.apply_timeout
        self.snapshot = TopologySnapshot()
        self.now = self.phase_time = datetime.min.replace(tzinfo=UTC)
        self.readings: dict[InstanceKey, Instance] = {}
        self.read_times: dict[InstanceKey, datetime] = {}
        self.route_time: datetime | None = None
        self.served_times: dict[InstanceKey, datetime] = {}
        self.has_agent = recovery.kind.begins_with_freeze and cluster.means.has_agent(recovery.failed)
        self.hooks = cluster.means.get_hooks(self.options)
        self.first_replicas: tuple[InstanceKey, ...] = ()
        self._subject_policy = cluster.policy_of(recovery.failed)
        self._finding = cluster.findings.get(recovery.failed)
        """Kept for the hooks, because the finding ends with the failure."""
        self.fence: StepResult | None = None
        self.first_fences: dict[InstanceKey, FenceResult] = {}
        self.rescue: RescueResult | None = None
        self.receiving: set[InstanceKey] = set()
        self.frozen: Situation | None = None
        self.plan: Plan | None = None
        self.abort: Abort | None = None
        self.announced: Sequence[Step] = ()
        self.given_up = recovery.change.given_up if recovery.change else ()
        self._made_writable: set[InstanceKey] = set()
        self._ended: set[InstanceKey] = set()
        self._merged: tuple[TopologySnapshot, Cluster] | None = None
        """The cache of `situation`: a snapshot, and the cluster with `readings` merged into that snapshot."""
        self._unwritten: dict[int, Step] = {}

    # The servers.

    def server(self, key: InstanceKey) -> Instance:
        """Return this recovery's last reading of a server, else discovery's. An unknown server has empty fields."""
        return self.readings.get(key) or instance_of(self.snapshot, key)

    def servers(self, keys: Iterable[InstanceKey]) -> tuple[Instance, ...]:
        return tuple(map(self.server, keys))

    @property
    def subject(self) -> Instance:
        """The server that the recovery is about, such as the one to fence, rejoin or rebuild."""
        return self.server(self.recovery.failed)

    @property
    def old_primary(self) -> Instance:
        """The subject of a failover or a switchover."""
        return self.subject

    @property
    def successor(self) -> Instance:
        assert self.recovery.successor is not None
        return self.server(self.recovery.successor)

    def is_other_server(self, server: Instance) -> bool:
        """Return whether a server has the address of the failed primary, but other data.

        For example, the host was reinstalled. The position of such a server proves nothing about the loss, and its
        transactions must not be fetched.
        """
        recovery = self.recovery
        if server.key != recovery.failed or not recovery.kind.begins_with_freeze:
            return False
        has_other_history = server.responds and not self.cluster.is_comparable(server)
        are_uuids_known = bool(server.server_uuid and recovery.failed_server_uuid)
        is_another = are_uuids_known and server.server_uuid != recovery.failed_server_uuid
        return is_another or (has_other_history and recovery.kind.counts_as_promotion)

    def was_promoted(self, server: Instance) -> bool:
        return was_promoted(server, self.recovery, self.now)

    def situation(self, **overrides: Any) -> Situation:
        """Return the input for planners and guards. Keyword arguments set further fields of `Situation`."""
        recovery = self.recovery
        defaults: dict[str, Any] = {
            "target": self.options.successor,
            "options": self.options,
            "automatic": recovery.started_by == AUTOMATIC,
            "fence": self.fence,
            "rescue": self.rescue,
            "ended": frozenset(self._ended),
            "maybe_promoted": recovery.maybe_promoted,
            "steps": recovery.steps,
            "made_writable": frozenset(self._made_writable),
            "registered_uuid": recovery.failed_server_uuid,
        }
        if self._merged is None or self._merged[0] is not self.snapshot:  # A merge copies the index of the fleet.
            merged_snapshot = self.snapshot.with_instances(self.readings.values()) if self.readings else self.snapshot
            self._merged = self.snapshot, replace(self.cluster, snapshot=merged_snapshot)
        return Situation(self._merged[1], recovery.failed, self.now, recovery.kind, **(defaults | overrides))

    def continue_with(self, cluster: Cluster) -> None:
        """Replace the cluster, after this recovery has stored a part of it."""
        self.cluster, self._merged = cluster, None

    def add_drift(self, server: Instance, drifts: Drifts) -> None:
        """Note that a server has drift. The intent of its catch-up or promotion stores that in the cluster record."""
        if drifts:
            self.cluster, self._merged = self.cluster.with_drift(server, drifts), None

    def save_flushing(self, key: InstanceKey, saved: SavedFlushing | None) -> None:
        """Note the flush settings to restore on a member, or None if it is not relaxed.

        The step that changes the settings stores them in the cluster record.
        """
        if self.cluster.record is None or (member := self.cluster.record_at(key)) is None:
            return
        changed_member = replace(
            member.with_drift(*detect_restart_drift(member, self.server(key))), saved_flushing=saved
        )
        members = [changed_member if other is member else other for other in self.cluster.record.members]
        self.cluster, self._merged = self.cluster.with_members(members), None

    def include_purge(self, purge: ChangePlan) -> Step:
        """Return the step of a purge for this recovery, with the reason, and note the members that it gives up."""
        self.given_up = purge.given_up
        if self.cluster.record is not None:  # Later steps store the records of their servers again.
            given_up = [self.cluster.record_at(key) for key in purge.given_up]
            members = [
                replace(member, is_given_up=True) if member in given_up else member
                for member in self.cluster.record.members
            ]
            self.cluster, self._merged = self.cluster.with_members(members), None
        (step,) = purge.steps
        return replace(step, number=0, purpose=f"{step.purpose}: {purge.reason or f'requested by {purge.owner}'}")

    def observe(self, server: Instance) -> None:
        """Store a new reading of a server.

        Also note if the server has become writable without a restart or a promotion by this recovery.
        """
        if self.is_other_server(server):
            server = as_absent_primary(server, self.recovery.failed_server_uuid)
        previous_reading, promote = self.server(server.key), self.recovery.last_step(StepKind.PROMOTE, server.key)
        if (
            previous_reading.read_only
            and server.read_only is False
            and promote is None
            and not has_restarted(previous_reading, server)
        ):
            self._made_writable.add(server.key)
        server = with_longest_uptime(instance_of(self.snapshot, server.key), server)
        self.readings[server.key], self.read_times[server.key] = server, self.now
        self._merged = None
        if server.responds:
            self._ended.discard(server.key)

    def note_result(self, step: Step, result: StepResult) -> None:
        """Update what this recovery knows about a server from the result of a step.

        The server's reading is replaced by the first of these that applies:

        - the reading in the result, except that of a promotion;
        - an unreachable reading, if the server did not respond, a probe gave no reading, or the result is unknown;
        - the old reading with the effect of a completed APPLY or MAKE_READ_ONLY.

        Otherwise the old reading stays, but loses its time, so that the guards read the server again.
        """
        if step.instance is not None and result.state is StepState.FAILED and step.get_operations(RelaxFlushing):
            self.save_flushing(step.instance, None)
            self.record(replace(step, undo=()))  # A refusal of the undo would end a rollback early.
        if isinstance(result, PublishResult):
            self.update(epoch=result.epoch)
        if step.instance is None or isinstance(result, GuardResult):
            return
        server = self.server(step.instance)
        if result.gone:
            self._ended.add(server.key)
        if step.kind in (StepKind.FENCE, StepKind.BLOCK) and server.key == self.recovery.failed:
            self.fence, self.rescue = result, None  # The server may have run again since its log was rescued.
            # Another server has the address, so the failed primary's process has ended.
            if result.done and result.reading is not None and self.is_other_server(result.reading):
                self.fence = StepResult(result.number, result.state, result.outcome, gone=True)
        if isinstance(result, FenceResult) and result.done:
            self.first_fences.setdefault(server.key, result)
        if isinstance(result, RescueResult):
            self.rescue = result
        if isinstance(result, BacklogResult):
            self.receiving.add(server.key)
        # The steps after a promotion copy the channel that the new primary had before.
        if result.reading is not None and step.kind is not StepKind.PROMOTE:
            self.observe(result.reading)
        elif get_command_class(step).probes or result.dead or result.state is StepState.UNKNOWN:
            self.observe(as_unreachable(server, result.error or result.outcome))
        elif step.kind is StepKind.APPLY and result.done:
            # Not `observe`, because this is no newer than the last reading.
            self.readings[server.key] = with_relay_log_applied(server)
            self._merged = None
        elif step.kind is StepKind.MAKE_READ_ONLY and result.done:
            self.observe(step.apply(server))
        else:
            self.read_times.pop(server.key, None)
        if result.done and result.reading is not None and step.get_operations(RestoreFlushing):
            self.save_flushing(server.key, None)

    # The hooks.

    def list_hook_calls(self, point: HookPoint) -> tuple[HookCall, ...]:
        """Return the calls of hooks that run inside another step, such as fencing hooks."""
        if point is HookPoint.FENCE and not self._subject_policy.fence_required:
            return ()
        return tuple(map(self.build_hook_call, self.hooks.at(point)))

    def build_hook_call(self, hook: Hook, attempt: int = 1) -> HookCall:
        recovery, snapshot, policy = self.recovery, self.snapshot, self._subject_policy
        cluster = snapshot.clusters.get(recovery.cluster_id)
        has_successor = recovery.state is RecoveryState.RUNNING or recovery.state.succeeded
        successor = (recovery.successor or recovery.requested_successor) if has_successor else None
        primary = cluster.primary if cluster is not None and recovery.kind.about_replica else recovery.failed
        facts = HookFacts(
            replace(recovery, successor=successor),
            cluster_name=str(primary or ""),
            cluster_domain=cluster.domain if cluster is not None else "",
            description="" if self._finding is None else self._finding.description,
            replicas=self.first_replicas or tuple(candidate.instance for candidate in recovery.candidates),
            downtimed=instance_of(snapshot, recovery.failed).downtime is not None,
            automatic=policy.mode is Mode.ACT,
            repairs_intermediates=policy.mode is Mode.ADVISE and policy.repair_intermediates,
            successor_alias=instance_of(snapshot, successor).alias if successor else "",
        )
        return HookCall(hook, facts, hook.idempotency_key(recovery.recovery_id), attempt)

    # The record.

    def update(self, **changes: Any) -> None:
        """Change fields of the recovery's record."""
        self.recovery = replace(self.recovery, **changes)

    def record(self, step: Step) -> Step:
        """Append a step without a number, or replace the step with the same number.

        The next journal entry includes it.
        """
        steps = self.recovery.steps
        if step.number:
            self.update(steps=tuple([step if recorded.number == step.number else recorded for recorded in steps]))
        else:
            step = replace(step, number=steps[-1].number + 1 if steps else 1)
            self.update(steps=(*steps, step))
        self._unwritten[step.number] = step
        return step

    def take_unwritten(self) -> tuple[Step, ...]:
        """Return the steps that have changed since the last call, by number."""
        unwritten, self._unwritten = self._unwritten, {}
        return tuple(unwritten[number] for number in sorted(unwritten))

    @property
    def has_unwritten_intent(self) -> bool:
        return any(step.state is StepState.RUNNING for step in self._unwritten.values())

    def is_written(self, step: Step) -> bool:
        return step.number not in self._unwritten

    def take_announced(self, steps: Sequence[Step]) -> list[Step | None]:
        """Return the announced intent of each step, or None if it has none. Record all other intents as skipped."""
        announced, self.announced = {(step.kind, step.instance): step for step in self.announced}, ()
        intents = [announced.pop((step.kind, step.instance), None) for step in steps]
        for step in announced.values():
            self.record(replace(step, state=StepState.SKIPPED, outcome="the step before it was not completed"))
        return [intent and self._renew_hold(intent) for intent in intents]

    def _renew_hold(self, intent: Step) -> Step:
        """Return an intent, recorded again with a new start time if more than half of its hold has passed."""
        assert intent.start_time is not None
        assert intent.hold is not None
        is_recent = self.now - intent.start_time <= intent.hold / 2
        return intent if is_recent else self.record(replace(intent, start_time=self.now))

    def is_done(self, kind: StepKind, instance: InstanceKey | None = None) -> bool:
        return self.recovery.is_done(kind, instance)

    def accept(self, plan: Plan) -> Plan:
        """Store a plan with its candidates, and return it.

        Raises:
            Abort: The plan is a refusal.
        """
        self.plan = plan
        self.update(candidates=plan.candidates)
        if plan.successor is None:
            self.record(
                Step(0, StepKind.CHOOSE, state=StepState.FAILED, start_time=self.now, error=plan.refusal_reason)
            )
            raise Abort(plan.refusal_reason, plan.refusal)
        return plan

    def record_choice(self, chosen: InstanceKey | None, reason: str) -> None:
        step = Step(0, StepKind.CHOOSE, chosen, state=StepState.DONE, start_time=self.now, elapsed=timedelta())
        self.record(replace(step, outcome=reason))
        self.end_phase("plan")

    def end_phase(self, phase: str) -> None:
        """Record the duration of a phase. The durations of a repeated phase are added up."""
        elapsed_by_phase = {timing.phase: timing.elapsed for timing in self.recovery.phases}
        elapsed_by_phase[phase] = elapsed_by_phase.get(phase, timedelta()) + (self.now - self.phase_time)
        self.phase_time = self.now
        self.update(phases=tuple(PhaseTiming(name, elapsed) for name, elapsed in elapsed_by_phase.items()))

    def end(self, state: RecoveryState, error: str = "") -> None:
        self.update(state=state, end_time=self.now, error=error)


def execute_or_abort(step: Step | Command) -> Procedure[StepResult]:
    """Run a step like `execute`, and raise `Abort` unless it succeeds."""
    command = as_command(step)
    result = yield from execute(command)
    if not result.done:
        refusal = result.refusal if isinstance(result, GuardResult) else None
        raise Abort(f"the step {command.kind.value} failed on {command.step.instance}: {result.error}", refusal)
    return result


def record_log_readers(run: Run) -> None:
    """Record the clients that read a server's binary log, unless they all are replicas of the cluster."""
    readers = run.subject.log_readers
    if not readers or run.recovery.log_readers:
        return
    members = run.snapshot.members(run.recovery.cluster_id)
    replication_users = {channel.settings.user for member in members for channel in member.channels if channel.settings}
    other_readers = tuple(reader for reader in readers if reader.rpartition("@")[0] not in replication_users)
    # A cluster has fewer replicas than members. With more readers on the replication accounts, one of them is not a
    # replica of the cluster.
    shares_account = len(readers) - len(other_readers) >= len(members)
    run.update(log_readers=readers if shares_account else other_readers)
