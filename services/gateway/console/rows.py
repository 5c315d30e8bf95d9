"""The data of the console about servers, clusters, findings and recoveries, as small JSON values. Pure.

Values that change all the time, such as positions and lags below a second, are omitted. The page requests all other
data about a server when a user opens it.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from functools import cache
from typing import Any

from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import cluster_pb2, consensus_pb2, journal_pb2, primary_pb2, registry_pb2
from primacy.recovery.v1 import change_pb2, health_pb2, recovery_pb2, report_pb2
from primacy.topology.v1 import topology_pb2

from services.shared.narration.loss import count_lost, name_loss, summarize_loss
from services.shared.narration.recoveries import format_outage, name_drain_state, narrate
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.convert import instance_from_proto
from services.shared.topology.instance import PromotionRule

Row = dict[str, Any]


@cache
def _word(kind: Any, number: int, prefix: str) -> str:
    """Return the name of an enum's value in lower case without its prefix; of an unknown one, its number."""
    try:
        return str(kind.Name(number)).removeprefix(prefix).lower()
    except ValueError:
        return str(number)


def _compact(**values: Any) -> Row:
    """Return the values without None, empty texts and empty lists; False is kept."""
    return {name: value for name, value in values.items() if value is not None and value != "" and value != []}


def _milliseconds(moment: Timestamp) -> int | None:
    return moment.ToMilliseconds() or None


def _whole_seconds(duration: timedelta | None) -> int | None:
    return None if duration is None else int(duration.total_seconds())


def instance_row(message: topology_pb2.Instance) -> Row:
    instance = instance_from_proto(message)
    reading, downtime, rule = instance.reading, instance.downtime, instance.promotion_rule
    return _compact(
        cluster=instance.cluster_id,
        alias=instance.alias,
        version=instance.version,
        readOnly=instance.read_only,
        down=reading.error or "it does not respond" if reading.has_failed else None,
        old=reading.outdated or None,
        sources=[_source(channel) for channel in instance.channels_in_use],
        semiSync=_semi_sync(message.semi_sync) if message.HasField("semi_sync") else None,
        dataCenter=instance.data_center,
        region=instance.region,
        environment=instance.environment,
        tags=[f"{tag.name}={tag.value}" if tag.value else tag.name for tag in instance.tags],
        pools=list(instance.pools),
        rule=None if rule is PromotionRule.NEUTRAL else rule.name.lower(),
        coPrimary=instance.co_primary or None,
        groupRole=instance.group and _word(topology_pb2.GroupMemberRole, message.group.role, "GROUP_MEMBER_ROLE_"),
        downtime=None if downtime is None or downtime.is_drain else _absence(message.downtime),
    )


def _absence(order: topology_pb2.Downtime | cluster_pb2.DrainedServer) -> Row:
    return _compact(by=order.owner, reason=order.reason, until=_milliseconds(order.end_time))


def _source(channel: ReplicationChannel) -> Row:
    io, sql = (None, None) if channel.replicating else channel.thread_words
    return _compact(
        at=str(channel.source),
        channel=channel.name,
        lag=_whole_seconds(channel.known_lag),
        excessLag=_whole_seconds(channel.excess_lag) or None,
        delay=_whole_seconds(channel.sql_delay) or None,
        stopped=None if channel.replicating else channel.io_error or channel.sql_error or "replication is stopped",
        io=io,
        sql=sql,
        positions=None if channel.gtid_positioning else True,
    )


def _semi_sync(state: topology_pb2.SemiSync) -> Row:
    return _compact(
        source=state.source_enabled or None,
        works=state.source_status if state.source_enabled else None,
        needs=state.wait_for_replica_count if state.source_enabled else None,
        has=state.clients if state.source_enabled else None,
        replica=state.replica_enabled or None,
    )


def cluster_row(cluster: topology_pb2.Cluster) -> Row:
    return _compact(
        alias=cluster.alias,
        domain=cluster.domain,
        primary=cluster.primary or None,
        group=cluster.group_name,
    )


def primary_row(primary: primary_pb2.Primary) -> Row:
    return _compact(at=primary.endpoint, epoch=primary.epoch, since=_milliseconds(primary.publish_time))


def findings_row(findings: Iterable[analysis_pb2.Finding]) -> list[Row]:
    return [_finding(finding) for finding in findings if finding.kind != analysis_pb2.FINDING_KIND_NO_PROBLEM]


def _finding(finding: analysis_pb2.Finding) -> Row:
    return _compact(
        cluster=finding.cluster_id,
        kind=_word(analysis_pb2.FindingKind, finding.kind, "FINDING_KIND_"),
        code=finding.orchestrator_code,
        severity=_word(analysis_pb2.Severity, finding.severity, "SEVERITY_"),
        text=finding.description,
        advice=MessageToDict(finding.advice) or None,
        channel=finding.channel,
        since=_milliseconds(finding.detect_time),
        quiet=finding.pending or finding.skippable or None,
        recovery=finding.actionable or None,
    )


def blocker_row(blocked: recovery_pb2.BlockedFinding) -> Row:
    return _compact(
        cluster=blocked.cluster_id,
        code=blocked.orchestrator_code,
        blocker=_word(recovery_pb2.Blocker, blocked.blocker, "BLOCKER_"),
        reason=blocked.reason,
        advice=MessageToDict(blocked.advice) or None,
        since=_milliseconds(blocked.since_time),
        until=_milliseconds(blocked.until_time),
        by=blocked.by,
    )


def recovery_row(record: journal_pb2.RecoveryRecord) -> Row:
    recovery = recovery_pb2.Recovery.FromString(record.data)
    recovery.instance = record.failed_instance or recovery.instance
    change, narrative = recovery.change, narrate(recovery)
    return _compact(
        cluster=record.cluster_id,
        alias=recovery.cluster_alias,
        kind=_word(recovery_pb2.RecoveryKind, recovery.kind, "RECOVERY_KIND_"),
        state="running" if record.open else _word(recovery_pb2.Recovery.State, recovery.state, "STATE_"),
        failed=recovery.instance,
        successor=recovery.successor or None,
        change=_word(change_pb2.ChangeKind, change.kind, "CHANGE_KIND_") if recovery.HasField("change") else None,
        procedure=narrative.procedure,
        summary=narrative.summary,
        promoted=narrative.promoted or None,
        by=recovery.started_by,
        error=recovery.error,
        loss=loss_row(recovery.loss, narrative),
        acknowledged=record.HasField("acknowledgement") or None,
        start=_milliseconds(record.register_time) or _milliseconds(recovery.start_time),
        end=_milliseconds(record.close_time) or _milliseconds(recovery.end_time),
        outage=recovery.outage.ToMilliseconds() if recovery.HasField("outage") else None,
        outageEnd=_milliseconds(recovery.outage_end_time),
        outageText=narrative.outage,
        outageOpen=recovery.outage_open or None,
    )


def loss_row(loss: recovery_pb2.Loss, narrative: recovery_pb2.Narrative) -> Row | None:
    """Return what a recovery may have lost; None if it has lost nothing."""
    if not narrative.may_have_lost and not narrative.found_loss:
        return None
    title = summarize_loss(loss, is_found=narrative.found_loss)
    return _compact(title=title, text=narrative.loss, count=narrative.max_lost_transactions or None)


def verdict_row(fleet: health_pb2.FleetHealth) -> Row:
    return _compact(
        state=_word(health_pb2.Verdict, fleet.verdict, "VERDICT_"),
        summary=fleet.summary,
        peersResponding=dict(sorted(fleet.peers_responding.items())) or None,
        conditions=[_condition(condition) for condition in fleet.conditions],
    )


def health_row(cluster: health_pb2.ClusterHealth) -> Row:
    drained = (server for server in cluster.planned_work.drained if server.endpoint != cluster.primary)
    return _compact(
        state=_word(health_pb2.Verdict, cluster.verdict, "VERDICT_"),
        name=cluster.name,
        labels=[f"{name}={value}" for name, value in sorted(cluster.labels.items())],
        story=MessageToDict(cluster.story) or None,
        cause=_word(analysis_pb2.Condition.Type, cluster.cause, "TYPE_") if cluster.cause else None,
        conditions=[_condition(condition) for condition in cluster.conditions],
        rehearsal=_dry_run_row(cluster.rehearsal) if cluster.HasField("rehearsal") else None,
        agents={server: MessageToDict(report) for server, report in sorted(cluster.agents.items())} or None,
        agentsSummary=cluster.agents_summary,
        roles=_roles(cluster) or None,
        replicas={replica.endpoint: _verdict(replica) for replica in cluster.replicas} or None,
        lastPromotion=MessageToDict(cluster.last_promotion) or None,
        drained={server.endpoint: _absence(server) | {"kind": name_drain_state(server)} for server in drained} or None,
        drill=MessageToDict(cluster.planned_work.drill) or None,
        verifications=list(map(MessageToDict, cluster.planned_work.verifications)) or None,
    )


def _dry_run_row(rehearsal: health_pb2.Rehearsal) -> Row:
    loss = rehearsal.loss
    return _compact(
        successor=rehearsal.successor, loss=name_loss(loss), proof=loss.proof, isLossless=count_lost(loss) == 0
    )


def _verdict(replica: health_pb2.ReplicaVerdict) -> Row:
    grade = _word(health_pb2.ReplicaVerdict.Grade, replica.grade, "GRADE_").replace("_", " ")
    return _compact(grade=grade, reasons="; ".join(reason.text for reason in replica.reasons))


def _roles(cluster: health_pb2.ClusterHealth) -> Row:
    """Return the roles that the replication tree does not show, by endpoint."""
    roles = {member.endpoint: _word(topology_pb2.Role, member.role, "ROLE_") for member in cluster.members}
    roles |= {
        member.endpoint: "co-primary" for member in cluster.members if member.server_uuid == cluster.partner != ""
    }
    return {endpoint: role for endpoint, role in roles.items() if role not in ("primary", "replica")}


def _condition(condition: analysis_pb2.Condition) -> Row:
    return _compact(
        type=_word(analysis_pb2.Condition.Type, condition.type, "TYPE_"),
        status=_word(analysis_pb2.Condition.Status, condition.status, "STATUS_"),
        severity=_word(analysis_pb2.Severity, condition.severity, "SEVERITY_") if condition.severity else None,
        reason=condition.reason,
        evidence=condition.evidence,
        advice=MessageToDict(condition.advice) or None,
        since=_milliseconds(condition.transition_time),
        accepted=condition.accepted,
        pending=condition.pending or None,
    )


def report_row(report: report_pb2.GetReportResponse) -> Row:
    """Return the report on a period: first the clusters with losses, then those with the longest outages."""

    def severity(cluster: report_pb2.ClusterReport) -> tuple[bool, int, int]:
        without_writes, unprotected = cluster.without_writes, cluster.unprotected
        return bool(cluster.lossy_recovery_ids), without_writes.ToMilliseconds(), unprotected.ToMilliseconds()

    return _compact(
        clusters=list(map(_cluster_report, sorted(report.clusters, key=severity, reverse=True))),
        end=_milliseconds(report.period.end_time),
        journalBegin=_milliseconds(report.journal_begin_time),
        silentNodes=list(report.silent_nodes),
    )


def _cluster_report(cluster: report_pb2.ClusterReport) -> Row:
    is_observed = cluster.HasField("without_writes")
    times = (cluster.without_writes, cluster.one_copy, cluster.unprotected)
    return _compact(
        id=cluster.cluster_id,
        name=cluster.name,
        failovers=cluster.failover_count,
        switchovers=cluster.switchover_count,
        lossyRecoveries=list(cluster.lossy_recovery_ids),
        maxLost=cluster.max_lost_transactions if cluster.HasField("max_lost_transactions") else None,
        times=[_total(time.ToTimedelta()) if is_observed else "?" for time in times],
        unobserved=_total(cluster.unobserved.ToTimedelta()),
    )


def _total(time: timedelta) -> str:
    """Return a sum of times; a single outage reads as it does on its record."""
    if time < timedelta(hours=2):
        return format_outage(time) if time else "0"
    return f"{time / timedelta(hours=1):.0f} h" if time.days < 2 else f"{time / timedelta(days=1):.0f} d"


def group_row(status: consensus_pb2.GetStatusResponse, settings: Sequence[registry_pb2.Setting]) -> Row:
    """Return this node, and whether automatic recoveries are off."""
    switch = next(
        (setting.written for setting in settings if setting.name == "recoveries" and setting.value == "off"), None
    )
    return _compact(
        node=status.member.name,
        off=None
        if switch is None
        else _compact(by=switch.owner, reason=switch.reason, since=_milliseconds(switch.write_time)),
    )
