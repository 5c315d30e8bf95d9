"""Derives health problems from the disks and the binary logs of a cluster's servers. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.core.model import advised
from services.recovery.core.model.binary_logs import LogUsage
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.procedures.changes.purge import ON_FULL_DISK
from services.recovery.core.procedures.changes.purge_policy import LOW_PERCENT, NEARLY_FULL_PERCENT
from services.recovery.health.agents import Reports
from services.recovery.health.group import report_not_ready
from services.recovery.health.verdict import list_causes
from services.shared.advice.advice import NO_ADVICE, Advice, FreeDisk, RunSql, StartServer, by_hand
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.registry.policy import Policy
from services.shared.runtime.config.values import size_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def find_disk_problems(
    server: Instance, report: AgentReport, usage: LogUsage | None, policy: Policy
) -> Iterator[Condition]:
    """Yield a warning if a server's disk is nearly full, or if its binary logs are about to fill it.

    At most one warning is yielded, the first of these that applies: the fullest disk is short of space, the logs that
    no purge is about to remove exceed `max_log_size`, or the policy purges logs but has no size to go by.

    Args:
        report: The report of the server's agent; an empty message if it has no agent.
        usage: None if its binary logs have not been listed.
    """
    key, free = server.key, {} if report.silent else report.free_percent
    percent, directory = min(((percent, name) for name, percent in free.items()), default=(100, ""))
    free_bytes = report.size_bytes.get(directory, 0) * percent // 100
    # The logs that stay on the disk unless an operator acts.
    stuck_bytes = 0 if usage is None else usage.kept_bytes + (0 if usage.is_purged else usage.purgeable_bytes)
    if percent < NEARLY_FULL_PERCENT or (percent < LOW_PERCENT and 0 < free_bytes <= stuck_bytes):
        evidence = f"{key} has {percent} % of its disk free in {directory}"
        advice = by_hand(f"free space in {directory} on {key.host}")
        if usage is None:
            advice = advice if percent else by_hand(f"free space in {directory} on {key.host}; {ON_FULL_DISK}")
        # Deleting all old logs would add at most a quarter to the free space.
        elif 4 * (usage.purgeable_bytes + usage.kept_bytes) <= free_bytes:
            evidence += f", and a purge would not help: its binary logs take only {size_text(usage.total_bytes)}"
        else:
            evidence += f", and its binary logs take {size_text(usage.total_bytes)}{_describe_kept_logs(usage)}"
            advice = _advise_purge(key, usage) | advice
        yield report_not_ready("disk-nearly-full", evidence, advice, key)
    elif usage is not None and policy.max_log_size and stuck_bytes > policy.max_log_size:
        sizes = f"{size_text(usage.total_bytes)}, more than {size_text(policy.max_log_size)}"
        advice = _advise_purge(key, usage) | by_hand(
            "let the server that needs these logs catch up, or raise max-log-size"
        )
        yield report_not_ready(
            "binary-logs-too-large", f"the binary logs of {key} take {sizes}{_describe_kept_logs(usage)}", advice, key
        )
    elif (
        policy.purges_logs and server.has_binary_log and not (policy.max_log_size or report.size_bytes or report.silent)
    ):
        evidence = f"the binary logs of {key} are never purged, because no agent reports the size of its disk"
        advice = by_hand(f"run an agent of this version on {key.host}, or set max-log-size in the policy")
        yield report_not_ready("binary-logs-unwatched", evidence, advice, key)


def _describe_kept_logs(usage: LogUsage) -> str:
    kept = f"; {size_text(usage.kept_bytes)} are kept for {usage.kept_for}" if usage.kept_for else ""
    return kept + (f"; primacy does not purge, because {usage.obstacle}" if usage.obstacle else "")


def _advise_purge(server: InstanceKey, usage: LogUsage) -> Advice:
    """Return the command that purges safely, unless it would free little or is known to fail."""
    if usage.is_purged or usage.obstacle or 4 * usage.purgeable_bytes <= usage.kept_bytes:
        return NO_ADVICE
    return Advice.of(
        advised.purge_logs(server).that(f"frees {size_text(usage.purgeable_bytes)} of binary logs that no server needs")
    )


def find_missing_purge_grants(
    members: Sequence[Instance], usages: Mapping[InstanceKey, LogUsage]
) -> Iterator[Condition]:
    """Yield one warning if the policy purges logs of a member on which recovery's account may not do that.

    The grant is advised on the primary, because it would be an errant transaction on a replica.
    """
    lacking = [server.key for server in members if server.key in usages and usages[server.key].missing_grants]
    if not lacking:
        return
    key = min(lacking)
    grants = usages[key].missing_grants
    evidence = f"the binary logs of {key} are never purged, because primacy's recovery account lacks the privilege"
    primary = next((server for server in members if server.leads), None)
    advice = Advice.of(RunSql(primary.key, grants)) if primary else by_hand(f"run `{'; '.join(grants)}` on the primary")
    yield report_not_ready("purge-not-permitted", evidence, advice, key)


def find_given_up_members(cluster: Cluster) -> Iterator[Condition]:
    """Yield a warning for each absent member that needs binary logs which were purged."""
    for member in cluster.others:
        if member.record.is_given_up and member.is_absent:
            evidence = (
                f"{member.key} may need a rebuild: binary logs that it needs were purged to keep a disk from filling"
            )
            advice = by_hand(f"start {member.key}; it needs a rebuild if the primary lacks these logs too")
            yield report_not_ready("server-given-up", evidence, advice, member.key)


def add_full_disk_advice(
    conditions: Sequence[Condition], reports: Reports, servers: Sequence[Instance]
) -> list[Condition]:
    """Return the conditions with the advice to free space, wherever a full disk explains the problem.

    A mysqld with a full disk runs but does not respond or acknowledge, so analysis suspects the network or the process.
    """
    full = _find_full_disks(reports, servers)
    if not full:
        return list(conditions)
    conditions = deepcopy(conditions)
    for cause in list_causes(conditions):
        is_write_outage = cause.type == Condition.TYPE_WRITABLE
        if culprits := [key for key in full if is_write_outage or str(key) == cause.instance]:
            disks = ", ".join(f"{key} in {full[key]}" for key in culprits)
            cause.evidence += f"; the disk is full on {disks}"
            options = advice_from_proto(cause.advice).options
            others = (option for option in options if not any(_is_start_of(step, full) for step in option.steps))
            cause.advice.CopyFrom(advice_to_proto(Advice((*Advice.of(*map(FreeDisk, culprits)).options, *others))))
    return list(conditions)


def _find_full_disks(reports: Reports, servers: Sequence[Instance]) -> dict[InstanceKey, str]:
    """Return a full directory for each running server that shows symptoms, such as waiting commits.

    Agents report whole percents. On a large disk, 0 % may still be enough space, so that figure alone proves nothing.
    """
    has_waits = any(server.commit_wait for server in servers)
    suspects = (server.key for server in servers if has_waits or server.reading.has_failed or not server.steady)
    return {
        key: directory
        for key in suspects
        if key in reports and reports[key].running and not reports[key].silent
        for directory, percent in sorted(reports[key].free_percent.items())
        if not percent
    }


def _is_start_of(step: object, servers: Mapping[InstanceKey, str]) -> bool:
    return isinstance(step, StartServer) and step.instance in servers
