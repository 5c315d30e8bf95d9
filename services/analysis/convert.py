"""Converts findings and topology events to and from proto messages. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta

from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.analysis.v1 import verdict_pb2
from primacy.discovery.v1 import discovery_pb2

from services.analysis.core.analyst import TopologyEvent
from services.analysis.core.changelog import FindingChange
from services.analysis.core.checks.model import Account, ClusterReading, PreflightReading
from services.analysis.core.description import Explanation, advice_for, is_pending, severity_of
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import NOTICES, RULE_KINDS, Emergency, Notice, RecoveryClass, Severity, consequence_of
from services.analysis.core.model import (
    Finding,
    FindingChanges,
    PeerMessage,
    PeerVote,
    Reported,
    TopologyDelta,
    TopologyProgress,
    VoteChanges,
    kind_to_proto,
)
from services.analysis.core.replica import InstanceType, ReplicaCounts
from services.analysis.core.view import ClusterContext, ClusterView
from services.shared.advice.convert import advice_to_proto
from services.shared.mapping import duration_from_proto, duration_to_proto, enum_mapping, mapping, time_to_proto
from services.shared.mysql.auth_plugins import AuthPlugin
from services.shared.mysql.inspection import AUTH_PLUGINS, EXEMPT
from services.shared.registry.observers import Observer, ObserverStanding
from services.shared.runtime.rpc.requests import fields_from_request
from services.shared.topology.convert import (
    cluster_from_proto,
    instance_from_proto,
    instance_to_proto,
    key_from_proto,
    key_to_proto,
    reading_update_from_proto,
    snapshot_from_proto,
)
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

_delta_from_proto = mapping(TopologyDelta, discovery_pb2.TopologyDelta)[1]
_counts_to_proto = mapping(ReplicaCounts, pb.ReplicaCounts)[0]
_severity_to_proto, severity_from_proto = enum_mapping(Severity, pb.Severity.DESCRIPTOR)
_rule_kind_from_proto = {kind_to_proto(kind): kind for kind in RULE_KINDS}.get
_type_to_proto = enum_mapping(InstanceType, pb.InstanceType.DESCRIPTOR)[0]
_emergency_to_proto = enum_mapping(Emergency, pb.Emergency.DESCRIPTOR)[0]
_recovery_to_proto = enum_mapping(RecoveryClass, pb.RecoveryClass.DESCRIPTOR)[0]
_standing_to_proto = enum_mapping(ObserverStanding, pb.ObserverVerdict.Standing.DESCRIPTOR)[0]


def event_from_proto(message: discovery_pb2.WatchTopologyResponse) -> TopologyEvent | None:
    """Return the event in a message from discovery; None for an unknown kind."""
    match message.WhichOneof("event"):
        case "snapshot":
            return snapshot_from_proto(message.snapshot)
        case "delta":
            return _delta_from_proto(message.delta)
        case "progress":
            known = message.progress.HasField("staleness")
            return TopologyProgress(
                duration_from_proto(message.progress.staleness) if known else None,
                tuple(reading_update_from_proto(update) for update in message.progress.readings),
            )
        case _:
            return None


def inspection_from_proto(
    message: discovery_pb2.InspectResponse, context: ClusterContext
) -> tuple[ClusterReading, ClusterView]:
    """Return the input of a preflight."""
    servers = tuple(
        PreflightReading(
            instance_from_proto(server.instance),
            variables=server.variables or None,
            origins=server.origins,
            persisted=server.persisted,
            probes=Account(server.probes.name, tuple(server.probes.grants) or None),
            recoveries=Account(server.recoveries.name, tuple(server.recoveries.grants) or None),
            keyless_tables=tuple(server.keyless_tables),
            exempt_accounts=None if EXEMPT in server.gaps else tuple(server.exempt_accounts),
            auth_plugins=None
            if AUTH_PLUGINS in server.gaps
            else tuple(
                AuthPlugin(plugin.name, plugin.active, plugin.account_count, plugin.accounts)
                for plugin in server.auth_plugins
            ),
            gaps=server.gaps,
        )
        for server in message.servers
    )
    cluster = cluster_from_proto(message.cluster)
    members = (*(server.instance for server in servers), *map(instance_from_proto, message.unread))
    reading = ClusterReading(
        cluster.primary, servers, message.replication_user, context.may_degrade, context.log_retention
    )
    return reading, ClusterView(cluster, members, context)


def subject_from_proto(request: pb.ExplainRequest | pb.ListChangesRequest) -> InstanceKey | str | None:
    """Return the subject of the request: an instance, a cluster name, or None if the request names neither."""
    given = fields_from_request(request)
    return given.get("instance") or given.get("cluster") or None


def change_to_proto(change: FindingChange) -> pb.FindingChange:
    return pb.FindingChange(
        number=change.number,
        instance=str(change.instance),
        cluster_id=change.cluster_id,
        before=kind_to_proto(change.before),
        after=kind_to_proto(change.after),
        orchestrator_before=_code(change.before),
        orchestrator_after=_code(change.after),
        change_time=time_to_proto(change.time),
        lasted=duration_to_proto(change.lasted),
    )


def _code(kind: FindingKind) -> str:
    return kind.orchestrator_code if kind not in NOTICES else ""


def reported_to_proto(reported: Reported, now: datetime) -> pb.Finding:
    """Return a finding or notice as a message; `now` determines whether it is already an alarm."""
    message = finding_to_proto(reported) if isinstance(reported, Finding) else _notice_to_proto(reported)
    message.severity = _severity_to_proto(severity_of(reported))
    message.pending = is_pending(reported, now)
    return message


def _notice_to_proto(notice: Notice) -> pb.Finding:
    return pb.Finding(
        cluster_id=notice.cluster_id,
        cluster_alias=notice.cluster_alias,
        instance=str(notice.instance),
        kind=kind_to_proto(notice.kind),
        description=notice.seen,
        advice=advice_to_proto(notice.advice),
        channel=notice.channel,
        gtid_set=notice.gtid_set,
        downtimed=notice.downtimed,
        skippable=notice.downtimed,
        detect_time=time_to_proto(notice.detect_time),
    )


def finding_to_proto(finding: Finding) -> pb.Finding:
    return pb.Finding(
        cluster_id=finding.cluster_id,
        cluster_alias=finding.cluster_alias,
        instance=key_to_proto(finding.instance),
        kind=kind_to_proto(finding.kind),
        orchestrator_code=finding.kind.orchestrator_code,
        actionable=finding.actionable,
        description=finding.description,
        counts=_counts_to_proto(finding.counts),
        detect_time=time_to_proto(finding.detect_time),
        server_uuid=finding.server_uuid,
        replicas=[str(key) for key in finding.replicas],
        evidence_time=time_to_proto(finding.evidence_time),
        downtimed=finding.downtimed,
        orchestrator_warnings=[warning.orchestrator_name for warning in finding.warnings],
        instance_type=_type_to_proto(finding.instance_type),
        replicas_downtimed=finding.replicas_downtimed,
        skippable=finding.skippable,
        connection_test_time=time_to_proto(finding.connection_test_time),
        last_contact_time=time_to_proto(finding.last_contact_time),
        conclusive=finding.conclusive,
        sources=[str(key) for key in finding.sources],
        emergencies=[_emergency_to_proto(action) for action in consequence_of(finding.kind).emergency],
        recovery=_recovery_to_proto(consequence_of(finding.kind).recovery),
        registered=consequence_of(finding.kind).registered,
        observers=[_observer_to_proto(observer) for observer in finding.observation.observers],
        observers_waiting=finding.observation.waiting,
        recent_change_count=finding.recent_changes,
        advice=advice_to_proto(advice_for(finding.kind, finding)),
    )


def _observer_to_proto(observer: Observer) -> pb.ObserverVerdict:
    return pb.ObserverVerdict(
        node=observer.node,
        standing=_standing_to_proto(observer.standing),
        kind=kind_to_proto(FindingKind(observer.code)) if observer.code else pb.FINDING_KIND_UNSPECIFIED,
        orchestrator_code=observer.code,
        since_time=time_to_proto(observer.since),
    )


def votes_to_proto(
    node: str, changes: VoteChanges | None, staleness: timedelta | None
) -> verdict_pb2.WatchVerdictsResponse:
    """Return votes as a message; None becomes a keep-alive message."""
    delta = changes or VoteChanges()
    return verdict_pb2.WatchVerdictsResponse(
        node=node,
        changed=[_vote_to_proto(vote) for vote in delta.changed],
        ended=[str(key) for key in delta.ended],
        staleness=duration_to_proto(staleness),
    )


def _vote_to_proto(vote: PeerVote) -> pb.Verdict:
    kind, held = kind_to_proto(vote.kind), duration_to_proto(vote.held)
    return pb.Verdict(instance=str(vote.instance), kind=kind, held=held)


def peer_message_from_proto(message: verdict_pb2.WatchVerdictsResponse) -> PeerMessage:
    """Return the votes in a message from another node; unknown kinds are left out."""
    known = [(vote, _rule_kind_from_proto(vote.kind)) for vote in message.changed]
    votes = (
        PeerVote(key_from_proto(vote.instance), kind, duration_from_proto(vote.held)) for vote, kind in known if kind
    )
    unknown = (key_from_proto(vote.instance) for vote, kind in known if kind is None)
    ended = (*(key_from_proto(endpoint) for endpoint in message.ended), *unknown)
    staleness = duration_from_proto(message.staleness) if message.HasField("staleness") else None
    return PeerMessage(message.node, VoteChanges(tuple(votes), ended), staleness)


def list_to_proto(
    findings: Sequence[Reported],
    next_token: str,
    staleness: timedelta | None,
    now: datetime,
    lost: Iterable[pb.LostDataCenter],
    explained: Mapping[InstanceKey, str],
) -> pb.ListFindingsResponse:
    """Return one page as a message.

    Args:
        lost: The lost data centres; only for the first page.
        explained: The lost data centre that explains the findings of an instance.
    """
    messages = [reported_to_proto(finding, now) for finding in findings]
    for message, finding in zip(messages, findings, strict=True):
        message.lost_data_center = explained.get(finding.instance, "")
    return pb.ListFindingsResponse(
        findings=messages,
        next_page_token=next_token,
        staleness=duration_to_proto(staleness),
        lost_data_centers=lost,
    )


def changes_to_proto(
    changes: FindingChanges | None, revision: int, staleness: timedelta | None, now: datetime
) -> pb.WatchFindingsResponse:
    """Return changes as a message; None becomes a progress message with the given revision."""
    age = duration_to_proto(staleness)
    if changes is None:
        return pb.WatchFindingsResponse(revision=revision, progress=True, staleness=age)
    return pb.WatchFindingsResponse(
        revision=changes.revision,
        changed=[reported_to_proto(finding, now) for finding in changes.changed],
        ended=[str(key) for key in changes.ended],
        staleness=age,
        clusters=changes.clusters,
    )


def explanation_to_proto(explanation: Explanation, now: datetime) -> pb.Explanation:
    return pb.Explanation(
        instance=key_to_proto(explanation.finding.instance),
        finding=reported_to_proto(explanation.finding, now),
        rules=explanation.rules,
        suppressions=explanation.suppressions,
        witnesses=explanation.witnesses,
        subject=instance_to_proto(explanation.subject),
        facts=None if explanation.seen is None else _facts_to_proto(explanation.seen, explanation.downtime_remaining),
        cluster_domain=explanation.cluster_domain,
        others=[reported_to_proto(notice, now) for notice in explanation.notices],
    )


def _facts_to_proto(seen: InstanceFacts, downtime_remaining: timedelta | None) -> pb.Facts:
    return pb.Facts(
        primary=seen.primary,
        co_primary=seen.co_primary,
        group_member=seen.group_member,
        binlog_server=seen.binlog_server,
        cannot_reach_source=seen.cannot_reach_source,
        smallest_replica_gtid_mode=seen.gtids.smallest_mode,
        largest_replica_gtid_mode=seen.gtids.largest_mode,
        gtid_kinds=sorted(kind.value for kind in seen.gtids.kinds),
        errant_gtid_set=seen.gtids.errant,
        errant_at=key_to_proto(seen.gtids.errant_at),
        pseudo_gtid=seen.pseudo_gtid,
        standstill=duration_to_proto(seen.standstill),
        stale_position=seen.stale_position,
        silent_replicas=[str(key) for key in seen.silent],
        downtime_remaining=duration_to_proto(downtime_remaining),
    )


def remove_evidence(finding: pb.Finding) -> None:
    """Reduce a finding to `FINDING_VIEW_BASIC`."""
    finding.ClearField("counts")
    del finding.replicas[:], finding.sources[:], finding.emergencies[:]
    del finding.observers[:], finding.orchestrator_warnings[:]
