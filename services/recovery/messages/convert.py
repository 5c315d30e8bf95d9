"""Values of recovery <-> proto messages, both directions, also of consensus and analysis. Pure.

The journal stores the same messages as bytes, so later versions must be able to read them. Long texts are shortened:
a record has 256 KB.
"""

from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from datetime import timedelta
from functools import lru_cache, reduce
from operator import or_
from types import GenericAlias
from typing import Any, Final

import msgspec
from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import cluster_pb2, consensus_pb2, journal_pb2, lease_pb2, primary_pb2, registry_pb2
from primacy.recovery.v1 import cluster_pb2 as declarations_pb2
from primacy.recovery.v1 import health_pb2, policy_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.controller.policy import EffectiveState
from services.recovery.core.model.change import ChangePlan
from services.recovery.core.model.finding import BlockedFinding, ConsensusLeader, Finding, GateState
from services.recovery.core.model.operations import Operation, Operations, Wait, render_sql
from services.recovery.core.model.plan import (
    AcknowledgedTransactions,
    CandidateVerdict,
    ExtraTransactions,
    Loss,
    Plan,
    PromotionCandidate,
    RivalTransactions,
)
from services.recovery.core.model.planned_work import PlannedWork, Roll
from services.recovery.core.model.recovery import (
    Acknowledgement,
    InterruptedStep,
    JournalRecord,
    Recovery,
    StoredInterruption,
)
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, StopCause
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.catalogue import get_command_class
from services.recovery.core.model.verification import Verification
from services.recovery.core.procedures.changes.procedure import find_last_attempt, has_no_effect
from services.recovery.core.procedures.engine.lease import LeaseState
from services.recovery.core.procedures.engine.machine import is_cancellable
from services.recovery.core.rules.decision.attempts import Attempt
from services.recovery.core.rules.decision.standbys import Standby
from services.recovery.core.safety.loss_rule import is_unacknowledged
from services.shared.advice.convert import advice_from_proto
from services.shared.group.convert import closure_from_proto, effect_from_proto, effect_kind_to_proto, pause_from_proto
from services.shared.group.record import MAX_POSITION
from services.shared.mapping import (
    Pair,
    convert_with,
    duration_from_proto,
    duration_to_proto,
    enum_mapping,
    mapping,
    time_from_proto,
    time_to_proto,
)
from services.shared.mysql.dialect import Dialect
from services.shared.narration.plans import describe_change, describe_goal_reached, describe_plan
from services.shared.narration.recoveries import format_outage, narrate
from services.shared.registry.observers import Observation, Observer, ObserverStanding
from services.shared.registry.policy import policy_to_proto
from services.shared.topology.channel import Upstream
from services.shared.topology.convert import key_from_proto, upstream_from_proto, upstream_to_proto
from services.shared.topology.findings import FindingKind
from services.shared.topology.gtid import MAX_TEXT, abbreviated
from services.shared.topology.key import InstanceKey

_MAX_SET: Final = 40_000
"""Maximum length of a GTID set in a loss. A journal record has 256 KB and up to four of these sets."""
_MAX_OF_CANDIDATES: Final = 20_000
"""Maximum length of each text of all candidates together, for the same reason: a cluster can have hundreds."""

kind_to_proto, kind_from_proto = enum_mapping(RecoveryKind, pb.RecoveryKind.DESCRIPTOR)
state_from_proto = enum_mapping(RecoveryState, pb.Recovery.State.DESCRIPTOR)[1]
_step_kind = enum_mapping(StepKind, pb.StepKind.DESCRIPTOR)[1]
_step_state = enum_mapping(StepState, pb.Step.State.DESCRIPTOR, StepState.UNKNOWN)[1]
_CHANGE_STATES: Final = {
    RecoveryState.RUNNING: pb.TopologyChange.STATE_RUNNING,
    RecoveryState.SUCCEEDED: pb.TopologyChange.STATE_SUCCEEDED,
    RecoveryState.SUCCEEDED_WITH_LOSSES: pb.TopologyChange.STATE_PARTLY,
}
"""The states of a change; one in which no lane succeeded is undone or failed."""

_step_to_proto, _step_from_proto = mapping(
    Step,
    pb.Step,
    names={"planned": "planned_step", **dict.fromkeys(("hold", "operations", "undo", "dialect"), "")},
    without=("statements", "undo_statements", "wait", "operations"),
)


def _union_of_subclasses(base: type) -> Any:
    return reduce(or_, map(_union_of_subclasses, base.__subclasses__()), base)


StoredOperation: Any = _union_of_subclasses(Operation)
_Stored: Any = GenericAlias(tuple, (StoredOperation, ...))
_OPERATIONS: Final = msgspec.msgpack.Decoder(tuple[Dialect, _Stored, _Stored])


def _shortened(value: Any, longest: int, *names: str) -> Any:
    long_ones = {name: abbreviated(text, longest) for name in names if len(text := getattr(value, name)) > longest}
    return replace(value, **long_ones) if long_ones else value


def step_to_proto(step: Step, *, journal: bool = False) -> pb.Step:
    """Return a step as message: with its statements for the API, with its operations for the journal."""
    message = _step_to_proto(_shortened(step, MAX_TEXT, "outcome", "error"))
    if journal:
        message.operations = msgspec.msgpack.encode((step.dialect, step.operations, step.undo))
    else:
        message.statements.extend(_shown_statements(step.operations, step.dialect))
        message.undo_statements.extend(_shown_statements(step.undo, step.dialect))
        message.wait = " and ".join(wait.goal for wait in step.get_operations(Wait))
    return message


def _shown_statements(operations: Operations, dialect: Dialect) -> tuple[str, ...]:
    """Return SQL for people. A stored step that cannot be written must not hide its recovery, or a list of them."""
    try:
        return render_sql(operations, dialect)
    except ValueError as error:
        return (f"-- cannot be written as SQL: {error}",)


def step_from_proto(message: pb.Step, hold: timedelta | None = None) -> Step:
    """Return a step as value; an unknown state counts as unknown.

    Raises:
        KeyError: It has a kind or an operation of a later version.
    """
    if _step_kind(message.kind) is None:
        raise KeyError(message.kind)
    shared = {"hold": _shared(hold), "outcome": _shared(message.outcome), "purpose": _shared(message.purpose)}
    if encoded := message.operations:
        decode = _known_operations if len(encoded) <= _MAX_KNOWN_STEP else _OPERATIONS.decode
        try:
            shared["dialect"], shared["operations"], shared["undo"] = decode(encoded)
        except msgspec.DecodeError as error:
            raise KeyError(str(error)) from None
    return replace(_step_from_proto(message), state=_step_state(message.state), **shared)


@lru_cache(maxsize=512)
def _shared(value: Any) -> Any:
    """Return an equal value that is in memory already. The recoveries of a cluster repeat most of their steps."""
    return value


_known_operations: Final = lru_cache(maxsize=512)(_OPERATIONS.decode)


convert_with(Step, step_to_proto, step_from_proto)


def _map_with_sets(
    value: type[Any],
    message: type[Message],
    *sets: str,
    parts: Sequence[str] = (),
    names: Mapping[str, str] | None = None,
) -> Pair:
    """Map a type with these GTID sets. In messages, long ones are shortened, and then count as unknown.

    Args:
        parts: Sets that repeat a part of another one, and so get less room.
    """
    to_proto, from_proto = mapping(value, message, names=names)

    def to_short_proto(original: Any) -> Message:
        return to_proto(_shortened(_shortened(original, _MAX_SET, *sets), MAX_TEXT, *parts))

    convert_with(value, to_short_proto, from_proto)
    return to_short_proto, from_proto


_acknowledged_to_proto, _acknowledged_from_proto = _map_with_sets(AcknowledgedTransactions, pb.Acknowledged, "gtid_set")
_map_with_sets(RivalTransactions, pb.RivalTransactions, parts=["gtid_set"])
loss_to_proto = _map_with_sets(Loss, pb.Loss, "gtid_set", parts=["primary_gtid_set"], names={"transaction_count": ""})[
    0
]
_errant_to_proto, _errant_from_proto = _map_with_sets(
    ExtraTransactions, pb.ExtraTransactions, "never_acknowledged", "possibly_acknowledged", "unknown"
)
_change_plan_to_proto = mapping(
    ChangePlan, pb.TopologyChange, names={"target": "source"}, without=("recovery_id", "state", "error", "impact")
)[0]
_plan_to_proto = mapping(Plan, pb.Plan, names={"failed": "instance", "followers": ""}, without=("impact",))[0]
mapping(GateState, pb.PassedGate, names={"advice": ""})
mapping(Acknowledgement, policy_pb2.Acknowledgement, names={"time": "acknowledge_time"})
_recovery_to_proto, _recovery_from_proto = mapping(
    Recovery,
    pb.Recovery,
    names={"failed": "instance", "failed_server_uuid": "server_uuid", "expected_version": "", "is_routine": ""},
    without=("narrative",),
)
mapping(GateState, pb.GateState)  # From here on, for blocked findings.
FINDING_KINDS: Final = {
    number: FindingKind.__members__.get(name.removeprefix("FINDING_KIND_"), FindingKind.UNKNOWN)
    for name, number in analysis_pb2.FindingKind.items()
}
blocked_to_proto = mapping(BlockedFinding, pb.BlockedFinding)[0]
attempt_to_proto = mapping(Attempt, pb.Attempt)[0]


def keys_to_proto(keys: Iterable[InstanceKey]) -> list[str]:
    return [str(key) for key in keys]


def with_short_texts(candidates: Sequence[PromotionCandidate]) -> tuple[PromotionCandidate, ...]:
    """Return promotion candidates with shortened texts: the more candidates there are, the shorter."""
    longest = min(MAX_TEXT, _MAX_OF_CANDIDATES // max(len(candidates), 1))
    return tuple(
        _shortened(candidate, longest, "reason", "received_gtid_set", "missing_gtid_set") for candidate in candidates
    )


def rehearsal_to_proto(plan: Plan) -> health_pb2.Rehearsal:
    """Return the summary of a planned failover, without the positions that change with every write."""
    message = _plan_to_proto(replace(plan, candidates=(), steps=()))
    message.loss.ClearField("acknowledged")
    return health_pb2.Rehearsal(
        successor=message.successor,
        promotable_replicas=sum(candidate.verdict is not CandidateVerdict.REFUSED for candidate in plan.candidates),
        loss=message.loss,
    )


def plan_to_proto(plan: Plan) -> pb.Plan:
    message = _plan_to_proto(replace(plan, candidates=with_short_texts(plan.candidates)))
    message.impact.CopyFrom(
        describe_plan(
            message, is_cancellable=is_cancellable(plan.kind), loses_only_unacknowledged=is_unacknowledged(plan.loss)
        )
    )
    return message


def change_plan_to_proto(plan: ChangePlan) -> pb.TopologyChange:
    """Return a planned change as message. For clients, a goal that is reached already is no refusal."""
    if plan.is_goal_reached:
        message = _change_plan_to_proto(replace(plan, refusal=None, refusal_reason=""))
        message.impact.CopyFrom(describe_goal_reached(plan.refusal_reason))
    else:
        message = _change_plan_to_proto(plan)
        message.impact.CopyFrom(describe_change(message))
    return message


def recovery_to_proto(recovery: Recovery, *, with_steps: bool = True) -> pb.Recovery:
    """Return a recovery as message; without steps for the journal, which stores steps and interruptions separately."""
    short = replace(recovery, candidates=with_short_texts(recovery.candidates), error=abbreviated(recovery.error))
    if not with_steps:
        message = _recovery_to_proto(replace(short, steps=(), stops=(), acknowledgement=None))
        if recovery.change is not None:
            del message.change.steps[:]
            message.change.steps.extend(step_to_proto(step, journal=True) for step in recovery.change.steps)
        return message
    message = _recovery_to_proto(short)
    if recovery.change is not None:
        message.change.CopyFrom(change_to_proto(recovery))
    message.narrative.CopyFrom(narrate(message))
    return message


def recovery_in_view(recovery: Recovery, view: int) -> pb.Recovery:
    """Return a recovery as message in a `RecoveryView`; any other than the full one is the basic one."""
    if view == pb.RECOVERY_VIEW_FULL:
        return recovery_to_proto(recovery)
    # The state of a change follows from all steps, and the narrative from two kinds.
    steps = tuple(step for step in recovery.steps if recovery.change or step.kind in (StepKind.KILL, StepKind.ROUTE))
    message = recovery_to_proto(replace(recovery, steps=steps, candidates=(), gates=(), policy=(), phases=()))
    del message.steps[:]
    if recovery.change:
        del message.change.steps[:]
    return message


def narrative_of(recovery: Recovery) -> pb.Narrative:
    return recovery_in_view(recovery, pb.RECOVERY_VIEW_BASIC).narrative


def recovery_from_proto(
    message: pb.Recovery, steps: tuple[Step, ...] = (), stops: tuple[StoredInterruption, ...] = ()
) -> Recovery:
    """Return a recovery as value, with its separately stored steps and interruptions.

    Raises:
        KeyError: Its kind, or that of a planned change, is from a later version.
    """
    if kind_from_proto(message.kind) is None:
        raise KeyError(message.kind)
    state = state_from_proto(message.state) or RecoveryState.FAILED
    return replace(_recovery_from_proto(message), state=state, steps=steps, stops=stops)


def change_to_proto(recovery: Recovery) -> pb.TopologyChange:
    plan, steps = recovery.change, recovery.steps
    assert plan is not None
    latest = (replace(find_last_attempt(steps, step) or step, number=step.number) for step in plan.steps)
    message = _change_plan_to_proto(replace(plan, steps=tuple(latest)))
    message.recovery_id = recovery.recovery_id
    unsuccessful = message.STATE_UNDONE if has_no_effect(plan.steps, steps) else message.STATE_FAILED
    message.state = _CHANGE_STATES.get(recovery.state, unsuccessful)
    message.error = recovery.error
    return message


def _source(stored: registry_pb2.Policy) -> policy_pb2.PolicySource:
    scope = stored.WhichOneof("scope") or "fleet"
    return policy_pb2.PolicySource(written=stored.written, **{str(scope): getattr(stored, scope)})


def standing_to_proto(standing: EffectiveState) -> policy_pb2.GetPolicyResponse:
    """Return the effective policy of a scope as message, with the global switch and the circuit breaker."""
    switch, breaker = standing.switch, standing.circuit_breaker
    return policy_pb2.GetPolicyResponse(
        effective=policy_to_proto(standing.policy),
        sources={name: _source(stored) for name, stored in standing.policy.sources.items()},
        recoveries_on=switch is None,
        recoveries_off_by=None if switch is None else switch.written,
        brake=policy_pb2.FleetBrake(
            count=breaker.count,
            period=duration_to_proto(breaker.period),
            paused_until_time=time_to_proto(standing.paused_until),
        ),
    )


_MAX_STATEMENT: Final = 1_000
"""Maximum length of a statement in the journal."""
_PHASES: Final = {
    StepState.PLANNED: journal_pb2.StepRecord.PHASE_INTENT,
    StepState.RUNNING: journal_pb2.StepRecord.PHASE_INTENT,
    StepState.DONE: journal_pb2.StepRecord.PHASE_DONE,
    StepState.SKIPPED: journal_pb2.StepRecord.PHASE_DONE,
    StepState.FAILED: journal_pb2.StepRecord.PHASE_FAILED,
    StepState.UNKNOWN: journal_pb2.StepRecord.PHASE_UNKNOWN,
}


_interruption_from_proto = mapping(StoredInterruption, journal_pb2.Stop)[1]
_acknowledgement_from_proto = mapping(Acknowledgement, journal_pb2.Acknowledgement, without=("log_index",))[1]
_primary_from_proto = mapping(
    ClusterRecord,
    primary_pb2.Primary,
    names=dict.fromkeys(journal_pb2.ClusterRecord.DESCRIPTOR.fields_by_name, ""),
    without=("published_alias", "host", "port", "subclusters", "writes_closed"),
)[1]
_OPAQUE: Final = ("failed_kind", "acknowledged", "errant", "stop_cause")
"""The fields of a member that consensus stores without knowing their types."""
_member_to_proto, _member_from_proto = mapping(
    MemberRecord, cluster_pb2.ClusterMember, names=dict.fromkeys(_OPAQUE, ""), without=_OPAQUE
)
_KINDS_BY_NAME: Final = {kind.value: kind for kind in RecoveryKind}
_STOP_CAUSES: Final = {"": None, **{cause.value: cause for cause in StopCause}}
roll_to_proto = mapping(Roll, cluster_pb2.Roll)[0]
verification_to_proto = mapping(Verification, cluster_pb2.Verification)[0]
planned_work_to_proto, _planned_work_from_proto = mapping(PlannedWork, cluster_pb2.PlannedWork)


def step_record_to_proto(step: Step) -> journal_pb2.StepRecord:
    return journal_pb2.StepRecord(
        number=step.number,
        phase=_PHASES[step.state],
        hold=duration_to_proto(step.hold),
        data=step_to_proto(step, journal=True).SerializeToString(),
        instance="" if step.instance is None else str(step.instance),
        effects=list(map(effect_kind_to_proto, get_command_class(step).list_effects(step))),
    )


def record_from_proto(message: journal_pb2.RecoveryRecord) -> JournalRecord:
    recovery = pb.Recovery.FromString(message.data)
    recovery.fencing_token = message.fencing_token
    stored_recovery = recovery_from_proto(
        recovery,
        tuple(_step_from_record(step) for step in message.steps),
        tuple(_interruption_from_proto(stop) for stop in message.stops),
    )
    return JournalRecord(
        recovery=replace(stored_recovery, acknowledgement=_acknowledgement(message)),
        open=message.open,
        fencing_token=message.fencing_token,
        log_index=message.log_index,
        register_time=time_from_proto(message.register_time) if message.HasField("register_time") else None,
        close_time=time_from_proto(message.close_time) if message.HasField("close_time") else None,
    )


def _acknowledgement(message: journal_pb2.RecoveryRecord) -> Acknowledgement | None:
    return _acknowledgement_from_proto(message.acknowledgement) if message.HasField("acknowledgement") else None


def stop_to_proto(stop: InterruptedStep) -> journal_pb2.Stop:
    """Return an interruption as the journal's message; a long statement is shortened."""
    return journal_pb2.Stop(
        fencing_token=stop.fencing_token,
        step=stop.step,
        statement=stop.statement.strip()[:_MAX_STATEMENT].rstrip(),
        outcome_known=stop.outcome_known,
        stop_time=time_to_proto(stop.stop_time),
    )


def _step_from_record(message: journal_pb2.StepRecord) -> Step:
    hold = duration_from_proto(message.hold) if message.HasField("hold") else None
    return (_known_step if len(message.data) <= _MAX_KNOWN_STEP else _step_from_bytes)(message.data, hold)


def _step_from_bytes(encoded: bytes, hold: timedelta | None) -> Step:
    return step_from_proto(pb.Step.FromString(encoded), hold)


_MAX_KNOWN_STEP: Final = 4096
_known_step: Final = lru_cache(maxsize=256)(_step_from_bytes)
"""Each entry of the journal brings all steps of its recovery again, to all nodes."""


_STANDINGS: Final = {
    analysis_pb2.ObserverVerdict.STANDING_AGREES: ObserverStanding.AGREES,
    analysis_pb2.ObserverVerdict.STANDING_DIFFERS: ObserverStanding.DIFFERS,
    analysis_pb2.ObserverVerdict.STANDING_BLIND: ObserverStanding.BLIND,
    analysis_pb2.ObserverVerdict.STANDING_SILENT: ObserverStanding.SILENT,
}


def primary_from_proto(message: journal_pb2.ClusterRecord) -> ClusterRecord:
    return _primary_from_proto(
        message.primary,
        version=message.version,
        members=tuple(map(member_from_proto, message.members)),
        effects=tuple(map(effect_from_proto, message.effects)),
        pause=pause_from_proto(message.pause) if message.HasField("pause") else None,
        closure=closure_from_proto(message.closure) if message.HasField("closure") else None,
        degrade_time=time_from_proto(message.degrade_time) if message.HasField("degrade_time") else None,
        partner=message.partner,
        merged_into=message.merged_into,
        upstreams=tuple(map(upstream_from_proto, message.upstreams)),
        planned_work=_planned_work_from_proto(message.planned_work),
        forgotten=frozenset(server.server_uuid for server in message.forgotten),
    )


def member_from_proto(message: cluster_pb2.ClusterMember) -> MemberRecord:
    acknowledged, errant = message.acknowledged, message.errant
    return _member_from_proto(
        message,
        failed_kind=_KINDS_BY_NAME.get(message.failed_kind),
        stop_cause=_STOP_CAUSES.get(message.stop_cause, StopCause.PERMANENT),
        acknowledged=_acknowledged_from_proto(pb.Acknowledged.FromString(acknowledged)) if acknowledged else None,
        errant=_errant_from_proto(pb.ExtraTransactions.FromString(errant)) if errant else None,
    )


standby_to_proto = mapping(Standby, declarations_pb2.Standby)[0]


def upstreams_to_proto(upstreams: Iterable[Upstream] | None) -> journal_pb2.UpstreamList | None:
    """Return the new upstreams of a record; None, which leaves them unchanged, becomes an absent field."""
    return None if upstreams is None else journal_pb2.UpstreamList(upstreams=map(upstream_to_proto, upstreams))


def promotion_to_proto(primary: ClusterRecord, record: JournalRecord | None) -> health_pb2.Promotion:
    """Return the promotion of a primary; `record` is that of its recovery, None = the journal no longer has it."""
    promotion = health_pb2.Promotion(recovery_id=primary.recovery_id, publish_time=time_to_proto(primary.publish_time))
    if record is not None:
        promotion.kind = kind_to_proto(record.recovery.kind)
        if (outage := record.recovery.outage) is not None:
            promotion.outage.FromTimedelta(outage)
            promotion.outage_text = format_outage(outage)
    return promotion


def _public_member(member: MemberRecord) -> cluster_pb2.ClusterMember:
    message = _member_to_proto(member)
    message.stop_cause = member.stop_cause.value if member.stop_cause is not None else ""
    return message


def roles_to_proto(members: Iterable[MemberRecord]) -> list[cluster_pb2.ClusterMember]:
    """Return members for clients, without the fields that only the decision needs."""
    return [_public_member(replace(member, process=0, position="")) for member in members]


def members_to_proto(members: Iterable[MemberRecord]) -> list[cluster_pb2.ClusterMember]:
    """Return members as messages. A position that is too long becomes unknown, so that the role is still stored."""
    messages = []
    for member in members:
        message = _public_member(member if len(member.position) <= MAX_POSITION else replace(member, position=""))
        message.failed_kind = member.failed_kind.value if member.failed_kind is not None else ""
        if member.acknowledged is not None:
            message.acknowledged = _acknowledged_to_proto(member.acknowledged).SerializeToString()
        if member.errant is not None:
            message.errant = _errant_to_proto(member.errant).SerializeToString()
        messages.append(message)
    return messages


def leadership_from_proto(message: consensus_pb2.WatchLeaderResponse) -> ConsensusLeader:
    leader = message.leader if message.HasField("leader") else consensus_pb2.Member()
    return ConsensusLeader(
        leader.name,
        leader.recovery_endpoint,
        message.leads_with_lease,
        message.term,
        message.store_server_uuid,
        message.backend_server_uuid,
    )


def lease_from_proto(token: int, message: lease_pb2.LeaseValidity) -> LeaseState:
    return LeaseState(token, message.lease_seq, message.valid_until_boottime_ns, message.boot_id)


def finding_from_proto(message: analysis_pb2.Finding) -> Finding:
    return Finding(
        cluster_id=message.cluster_id,
        cluster_alias=message.cluster_alias,
        instance=key_from_proto(message.instance),
        kind=FINDING_KINDS.get(message.kind, FindingKind.UNKNOWN),
        actionable=message.actionable,
        server_uuid=message.server_uuid,
        description=message.description,
        downtimed=message.downtimed,
        detect_time=time_from_proto(message.detect_time) if message.HasField("detect_time") else None,
        evidence_time=time_from_proto(message.evidence_time) if message.HasField("evidence_time") else None,
        calls_for_recovery=message.actionable or message.registered or bool(message.recovery),
        observation=Observation([_observer(observer) for observer in message.observers], message.observers_waiting),
        advice=advice_from_proto(message.advice),
        co_primary=message.instance_type == analysis_pb2.INSTANCE_TYPE_CO_PRIMARY,
        connection_test_time=time_from_proto(message.connection_test_time)
        if message.HasField("connection_test_time")
        else None,
        last_contact_time=time_from_proto(message.last_contact_time) if message.HasField("last_contact_time") else None,
        conclusive=message.conclusive,
    )


def judged_in(message: analysis_pb2.WatchFindingsResponse) -> tuple[list[Finding], set[InstanceKey]]:
    """Return the findings of the decision table, and the instances that no longer have a finding.

    All findings of an instance are sent together. Findings without an orchestrator name are not part of the decision
    table: they are for operators, never start a recovery, and never replace a finding that does.
    """
    judged = [finding_from_proto(finding) for finding in message.changed if finding.orchestrator_code]
    changed = {key_from_proto(finding.instance) for finding in message.changed}
    ended = {key_from_proto(key) for key in message.ended}
    return judged, ended | (changed - {finding.instance for finding in judged})


def _observer(message: analysis_pb2.ObserverVerdict) -> Observer:
    since = time_from_proto(message.since_time) if message.HasField("since_time") else None
    standing = _STANDINGS.get(message.standing, ObserverStanding.SILENT)
    return Observer(message.node, standing, message.orchestrator_code, since)
