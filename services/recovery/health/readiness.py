"""`FailoverReady`: whether a failed primary would be replaced automatically now. Pure."""

from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from copy import copy, deepcopy, replace
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition
from primacy.recovery.v1.node_report_pb2 import NodeReport

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.operations import EnableEvent, dialect_of, render_sql
from services.recovery.core.model.plan import LOST_BECAUSE, Loss, LossState, Plan
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.outcome import ReplicaSet
from services.recovery.core.procedures.candidates.worst_case import (
    Weakness,
    WeaknessKind,
    level_positions,
    search_weaknesses,
)
from services.recovery.core.procedures.durability.startup_options import is_ended_by_restart
from services.recovery.core.procedures.engine.dry_run import plan_in_stages
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.recovery.core.rules.advice.durability import advise_relocation_for_semi_sync
from services.recovery.core.rules.advice.refusal import advise_refused_dry_run, why_refused
from services.recovery.core.rules.decision.registry_gates import Closed
from services.recovery.core.safety.other_groups import END_OTHER_GROUP, OtherGroup
from services.recovery.health.encryption import check_encryption, check_keys_of_primary
from services.recovery.health.group import report_not_ready
from services.recovery.health.replicas import check_for_ready_replica, find_server_problems, find_shared_ids
from services.recovery.health.starts import check_starts
from services.recovery.health.verdict import combine_problems
from services.shared.advice.advice import Advice, RunSql, WaitUntil, by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.advice.login import own_login_remedy
from services.shared.advice.replication import advise_grants
from services.shared.registry.items import Scope
from services.shared.registry.policy import LossRule, Mode, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading_update import with_age
from services.shared.topology.server import GroupMemberState
from services.shared.wording import and_more

_OVERDUE: Final = "drain-overdue"
_MAX_EVENTS: Final = 20
"""The advice enables at most this many events at a time."""
RECOVERY_BLOCKED: Final = "recovery-blocked"
NOT_CHECKED_YET: Final = report_not_ready(
    "not-rehearsed",
    "the cluster or its policy has just changed, so primacy is checking again whether a failover would work",
    Advice.of(WaitUntil("that check has ended, which takes a few seconds")),
    unknown=True,
)
PRIVILEGES_MISSING: Final = "privileges-missing"
_NOT_PUBLISHED: Final = report_not_ready(
    "no-primary",
    "primacy has not identified the cluster's primary yet",
    "make exactly one server writable, with a running replica",
)
_EXPECTED_BLOCKERS: Final = frozenset({
    BlockerKind.NOT_LEADER, BlockerKind.RECOVERY_OPEN,  # Part of every recovery.
    BlockerKind.DOWNTIME, BlockerKind.PAUSED, BlockerKind.POLICY,  # Decisions of an operator.
})  # fmt: skip
_REASONS: Final = {
    WeaknessKind.REFUSED: (
        "failover-refused",
        "make {server} fit for promotion; `primacy preflight {primary}` shows what it needs",
    ),
    WeaknessKind.COMMITS_WAIT: ("commits-would-wait", "add a semi-sync replica"),
    WeaknessKind.REPLICA_LOST: (
        "replica-would-be-lost",
        "correct that on the replica, or silence this warning with a downtime; "
        "`primacy preflight {primary}` prints the statements",
    ),
}
"""The reason and the advice for each weakness that breaks a promise."""


@dataclass(frozen=True, slots=True)
class WorstCases:
    """The worst-case part of a dry run, which does not depend on the current replication positions.

    Attributes:
        inputs: The inputs that can change without a new version of the cluster. The result is reused while they are
            equal.
        silence: Why a primary that hangs or is cut off would not be replaced, or None if it would be.
    """

    inputs: object
    weaknesses: Sequence[Weakness]
    silence: Condition | None


@dataclass(frozen=True, slots=True)
class DryRun:
    """The result of a failover dry run.

    Attributes:
        plan: The failover after a crash, or None if no replica would be promoted.
        refusal: Why a crashed or hung primary would not be replaced, or None if both would be.
    """

    plan: Plan | None
    refusal: Condition | None = None
    worst: WorstCases | None = None


def dry_run_failover(situation: Situation, earlier: DryRun | None = None) -> Generator[None, None, DryRun]:
    """Run the automatic failover of a primary against a model of the servers, and examine its worst cases.

    It yields between its stages. The time of each is in proportion to the number of servers.

    Args:
        earlier: The last dry run, if only times and positions have changed since.
    """
    # A real failover reads the servers again, so the age of readings must not count here; `Monitored` reports it.
    renewed = [with_age(server, outdated=False) for server in situation.servers if server.reading.outdated]
    if renewed:
        situation = situation.with_readings(renewed)
    situation = level_positions(situation)
    reading, primary = situation.primary.reading, situation.failed
    now = reading.last_seen_time if situation.primary.responds and reading.last_seen_time else situation.now
    situation = replace(situation, kind=choose_kind_if_dead(situation), now=now, automatic=True)

    crash = yield from plan_in_stages(situation)
    if crash.successor is None:
        evidence = f"a failover would be refused, because {why_refused(crash)}"
        return DryRun(
            None, report_not_ready("failover-refused", evidence, advise_refused_dry_run(situation, crash), primary)
        )
    worst = yield from _examine_worst_cases(situation, crash, earlier.worst if earlier else None)
    loss = crash.loss
    # The plan covers only the present positions. If a worst case loses a write, a loss is not ruled out.
    for weakness in worst.weaknesses if loss.state is LossState.PROVEN_NONE else ():
        if weakness.kind is WeaknessKind.WRITE_LOST:
            loss = Loss(LossState.UNKNOWN, proof=weakness.text)
    return DryRun(replace(crash, steps=(), loss=loss), worst.silence, worst)  # Thousands of results are kept.


def _examine_worst_cases(
    situation: Situation, crash: Plan, earlier: WorstCases | None
) -> Generator[None, None, WorstCases]:
    replica_set = ReplicaSet.of(situation)
    inputs = (
        (crash.successor, crash.lost_replicas, crash.loss.state, replica_set.failed.semi_sync.clients),
        {candidate.instance: candidate.refusal for candidate in crash.candidates},
        [
            (replica.purged_gtid_set, replica.fails_writes, replica_set.is_slow(replica))
            for replica in replica_set.replicas
        ],
    )
    if earlier is not None and earlier.inputs == inputs:
        return earlier
    weaknesses = []
    for weakness in search_weaknesses(replica_set) if situation.kind is RecoveryKind.DEAD_PRIMARY else ():
        if weakness is None:
            yield
        else:
            weaknesses.append(weakness)
    return WorstCases(inputs, weaknesses, (yield from _check_hung_primary(situation)))


def _check_hung_primary(situation: Situation) -> Generator[None, None, Condition | None]:
    if situation.policy.loss_rule is LossRule.AVAILABILITY_FIRST:  # It differs from a crash only in the loss.
        return None
    silence = yield from plan_in_stages(situation, until_writable=True, hangs=True)
    if silence.successor is not None:
        return None
    evidence = f"a primary that hangs or is cut off would not be replaced, because {why_refused(silence)}"
    advice = "set the policy's durability to strict, require a fencing hook, or change loss_rule to allow data loss"
    return report_not_ready("silent-primary-refused", evidence, advice, situation.failed)


def _report_weaknesses(cluster: Cluster, failover: Plan, weak_points: Iterable[Weakness]) -> Iterator[Condition]:
    for kind, server, text in weak_points:
        if kind in _REASONS and not (kind is WeaknessKind.REPLICA_LOST and server in failover.lost_replicas):
            reason, work = _REASONS[kind]
            if kind is WeaknessKind.COMMITS_WAIT and not cluster.policy.may_degrade:
                work += ", or set the policy's `--degrade-after`, which lets commits continue without one"
            advice = by_hand(work.format(primary=failover.failed, server=server))
            if kind is WeaknessKind.COMMITS_WAIT:
                advice = advise_relocation_for_semi_sync(cluster, failover) | advice
            yield report_not_ready(reason, text, advice, server)


def _find_lost_replicas(failover: Plan, members: Sequence[Instance]) -> Iterator[Condition]:
    """Yield the replicas that work now but would be left behind by a failover. Other conditions report broken ones."""
    reasons = {candidate.instance: candidate.reason for candidate in failover.candidates}
    for replica in members:
        is_excused = replica.downtime or replica.reading.has_failed
        if replica.key in failover.lost_replicas and replica.replicating and not is_excused:
            why = reasons.get(replica.key, "").rpartition(LOST_BECAUSE)[2]
            evidence = f"a failover to {failover.successor} would leave {replica.key} without a source ({why})"
            reason, advice = _REASONS[WeaknessKind.REPLICA_LOST]
            yield report_not_ready(reason, evidence, advice.format(primary=failover.failed), replica.key)


def assess_failover_readiness(
    cluster: Cluster,
    primary: Instance | None,
    policy: Policy,
    refusals: Iterable[Condition],
    dry_run: DryRun | None,
) -> Condition:
    """Return the condition `FailoverReady` of a cluster.

    Args:
        policy: The policy of the primary.
        refusals: The problems that a dry run cannot find, such as closed gates, failed logins or a lost quorum.
        dry_run: None if the cluster has no valid dry run.
    """
    members, problems, proof = cluster.servers, list(refusals), ""
    if policy.other_group:  # `report_other_group` has the cause of that mode.
        problems = [problem for problem in problems if problem.reason != BlockerKind.POLICY.value]
    accepted = _why_failover_is_off(primary, policy)
    shared_ids = list(find_shared_ids(members, primary)) if primary is not None else []
    if primary is not None and primary.is_group_member:
        proof = "its Galera cluster or replication group replaces a failed member by itself"
        problems = list(_find_group_problems(members))
    elif len(members) == 1:
        problems = [report_not_ready("no-replica", f"{members[0].key} has no replica", "add a replica", members[0].key)]
        accepted = accepted or "it is a standalone server"
    elif cluster.record is None or primary is None:
        problems.append(_NOT_PUBLISHED)
    elif dry_run is None or dry_run.plan is None or dry_run.refusal is not None:
        problems.append((dry_run and dry_run.refusal) or NOT_CHECKED_YET)
    else:
        if not shared_ids:  # It causes these, and has the remedy.
            problems += _report_weaknesses(cluster, dry_run.plan, dry_run.worst.weaknesses if dry_run.worst else ())
            problems += _find_lost_replicas(dry_run.plan, members)
        problems += check_for_ready_replica(cluster, primary)
        lost = ", ".join(map(str, dry_run.plan.lost_replicas))
        proof = f"a simulated failover promotes {dry_run.plan.successor}" + (
            f"; {lost} could not replicate from it" if lost else ""
        )
    if primary is not None:
        problems[:0] = check_keys_of_primary(cluster, primary)
        problems += (*shared_ids, *find_server_problems(cluster, primary), *check_starts(cluster, primary))
    problems += check_encryption(cluster)
    for server in members:  # A drain takes a candidate or an acknowledging replica away, as its operator knows.
        if server.downtime is not None and server.downtime.is_drain:
            problems = [_excuse_by_drain(cause, server.key, server.downtime.owner) for cause in problems]
    condition = combine_problems(Condition.TYPE_FAILOVER_READY, problems, proof)
    if problems and accepted and condition.severity != SEVERITY_CRITICAL:  # That is an outage now.
        condition.accepted = accepted
    return condition


def _excuse_by_drain(cause: Condition, drained: InstanceKey, owner: str) -> Condition:
    """Return a problem as accepted if a drain explains it: it comes from the dry run, or concerns the drained server.

    A critical problem and an overdue drain are never accepted.
    """
    dry_run_reasons = (NOT_CHECKED_YET.reason, "no-ready-replica", *(reason for reason, _ in _REASONS.values()))
    if cause.severity == SEVERITY_CRITICAL or (cause.reason not in dry_run_reasons and cause.instance != str(drained)):
        return cause
    excused = copy(cause)
    excused.accepted = "" if cause.reason == _OVERDUE else f"{drained} is drained by {owner}"
    return excused


def find_overdue_drains(work: PlannedWork, now: datetime) -> Iterator[Condition]:
    """Yield the drains that have outlasted their downtime. A forgotten drain must not hide a missing replica."""
    for server in work.drained:
        if now >= server.end_time:
            evidence = f"{server.endpoint} is still drained by {server.owner} ({server.reason}), longer than planned"
            yield report_not_ready(_OVERDUE, evidence, Advice.of(advised.undrain(server.endpoint)), server.endpoint)


def _why_failover_is_off(primary: Instance | None, policy: Policy) -> str:
    """Return how an operator has excluded a primary from automatic failovers, or "" if it is not excluded."""
    if policy.mode is not Mode.ACT and not policy.other_group:
        return f"the policy's mode is {policy.mode.value}"
    if primary is not None and primary.downtime is not None:
        return f"downtime by {primary.downtime.owner}"
    return ""


def _find_group_problems(members: Sequence[Instance]) -> Iterator[Condition]:
    """Yield a problem unless a majority of a Galera cluster or replication group would remain after a failure."""
    groups = [server.group for server in members if server.group is not None and not server.reading.has_failed]
    online = sum(group.state is GroupMemberState.ONLINE for group in groups)
    if online < 3:
        evidence = (
            f"its Galera cluster or replication group has {online} online members, "
            "and needs three to keep a majority after a failure"
        )
        yield report_not_ready("group-without-spare", evidence, "start or add a member")


def find_gate_problems(blocked: Iterable[BlockedFinding], gates: Iterable[Closed]) -> Iterator[Condition]:
    """Yield the recoveries that are blocked now, then the gates that would block a failover."""
    for finding in blocked:
        if finding.blocker not in _EXPECTED_BLOCKERS:
            evidence = f"{finding.instance} is not recovered yet, because {finding.reason}"
            yield report_not_ready(RECOVERY_BLOCKED, evidence, finding.advice, finding.instance)
    for gate in gates:
        yield report_not_ready(gate.blocker.value.replace("_", "-"), gate.reason, gate.advice)


def find_rebuild_hook_problems(check_failure: str) -> Iterator[Condition]:
    if check_failure:
        advice = "correct what the hook's check reports; the check runs again each minute"
        yield report_not_ready("hook-check-failed", f"a rebuild would fail: {check_failure}", advice)


def find_fence_problems(policy: Policy, nodes_without_hook: Sequence[str]) -> Iterator[Condition]:
    if policy.fence_required and nodes_without_hook:
        nodes = f"{'node' if len(nodes_without_hook) == 1 else 'nodes'} {', '.join(nodes_without_hook)}"
        evidence = f"the policy requires fencing, but no fencing hook is configured on {nodes}"
        yield report_not_ready(
            "no-fencing-hook", evidence, "configure [[hooks.fence]] on every node, or stop requiring fencing"
        )


def find_login_problems(reports: Sequence[NodeReport], cluster_ids: Collection[str]) -> dict[str, Condition]:
    """Return a problem for each cluster unless every node has logged in there: any node may lead at the failure.

    A failed login takes precedence over a missing check. Among several nodes, the first in `reports` wins, which is why
    both loops run in reverse.
    """
    problems: dict[str, Condition] = {}
    for report in reversed(reports):
        if not (unchecked_ids := set(cluster_ids).difference(report.checked_cluster_ids)):
            continue
        evidence = f"{report.node} has not yet checked the MySQL account that it needs for failovers in this cluster"
        advice = Advice.of(WaitUntil(f"{report.node} has checked the account"))
        advice |= by_hand("check that this node monitors the cluster").when("this persists")
        unchecked = report_not_ready("login-unchecked", evidence, advice, unknown=True)
        problems |= dict.fromkeys(unchecked_ids, unchecked)
    for report in reversed(reports):
        problems.update(report.login_problems)
    return problems


def add_restart_advice(condition: Condition, cluster: Cluster, name: str) -> Condition:
    """Return `FailoverReady` with a roll as the advice wherever a restart with the agent's option file would help."""
    if not cluster.option_files:
        return condition
    condition = deepcopy(condition)
    for cause in (condition, *condition.further_causes):
        if is_ended_by_restart(cause.reason, cluster):
            advice = advise_rolling_restart(name)
            cause.advice.CopyFrom(advice_to_proto(advice))
    return condition


def report_failed_login(
    node: str, server: InstanceKey, error: str, file: Path | None, number: int | None = None
) -> Condition:
    """Return the problem of a failed login. `number` is the MySQL error number, if there is one."""
    advice = (
        f"check the password in {file or 'mysql.password_file'} on {node}, and primacy's recovery account on {server}"
    )
    if number is not None:
        advice = own_login_remedy(number, server) or advice
    return report_not_ready(
        "login-failed", f"the recovery service on {node} cannot log in to {server}: {error}", advice, server
    )


def report_wrong_password(node: str, server: InstanceKey, user: str, file: Path) -> Condition:
    evidence = f"the account {user} on {server} has a different password from the one in {file} on {node}"
    return report_not_ready(
        "password-wrong", evidence, f"put the current password of {user} into the password file on {node}", server
    )


def report_other_group(other: OtherGroup) -> Condition:
    evidence = f"another primacy group acts on this cluster (the session of {other}), so this group only observes it"
    return report_not_ready("other-group", evidence, END_OTHER_GROUP)


def report_changed_key(node: str, server: InstanceKey) -> Condition:
    evidence = (
        f"{node} does not send the MySQL password to {server}, "
        "because the server's public key differs from the one saved earlier"
    )
    advice = Advice.of(advised.delete_server_key(server), when="the server was rebuilt or got a new key")
    return report_not_ready("key-changed", evidence, advice, server)


def report_downgrade(node: str, server: InstanceKey) -> Condition:
    evidence = f"{node} sends no statement to {server}, because that server no longer offers TLS"
    restore = by_hand(f"set ssl_cert and ssl_key on {server} again, and restart it")
    accept = Advice.of(advised.delete_server_key(server), when="the server is meant to have no certificate")
    return report_not_ready("tls-withdrawn", evidence, restore | accept, server)


def report_missing_privileges(
    server: Instance, primary: Instance | None, privileges: Sequence[str], grants: tuple[str, ...]
) -> Condition:
    evidence = f"primacy's recovery account lacks {', '.join(privileges)} on {server.key}"
    return report_not_ready(PRIVILEGES_MISSING, evidence, advise_grants(server, primary, grants), server.key)


def report_events_would_stop(primary: Instance, cluster_name: str, event: str, grant: str) -> Condition:
    evidence = (
        f"scheduled events such as {event} would not run on a new primary: "
        "primacy's account lacks the privilege to enable them"
    )
    by_operator = advised.set_policy(Scope(primary.cluster_id), cluster_name, move_events=False)
    advice = Advice.of(RunSql(primary.key, (grant,))) | Advice.of(by_operator, when="you enable them yourself")
    return report_not_ready("events-would-stop", evidence, advice, primary.key)


def report_scheduler_off(replica: Instance, cluster_name: str, event: str) -> Condition:
    evidence = f"scheduled events such as {event} would not run on {replica.key}, because its event_scheduler is off"
    by_operator = advised.set_policy(Scope(replica.cluster_id), cluster_name, move_events=False)
    advice = by_hand(f"set event_scheduler = ON on {replica.key}, with SET GLOBAL and in its option file")
    advice |= Advice.of(by_operator, when="you enable the events yourself")
    return report_not_ready("events-would-stop", evidence, advice, replica.key)


def report_stopped_events(primary: Instance, events: Sequence[EnableEvent]) -> Condition:
    first, more = events[0], and_more(len(events) - 1)
    evidence = (
        f"scheduled events do not run on the primary {primary.key}, because they are still SLAVESIDE_DISABLED: "
        f"{first.database}.{first.name}"
    )
    enable = RunSql(primary.key, render_sql(events[:_MAX_EVENTS], dialect_of(primary)))
    advice = Advice.of(enable, when="these events are meant to run")
    advice |= by_hand("disable or drop that event on the primary").when("an event is not meant to run")
    return report_not_ready("events-stopped", evidence + more, advice, primary.key)


def report_unusable_upstream_password(node: str, problem: str, advice: str) -> Condition:
    evidence = f"replication from an external source might not resume on a new primary: on {node}, {problem}"
    return report_not_ready("upstream-password", evidence, f"on {node}, {advice}")


def report_missing_replication_account(node: str, server: InstanceKey) -> Condition:
    return report_not_ready(
        "no-replication-account",
        f"after a failover, {server} would be unable to log in to the new primary: "
        f"its channel stores no account (START REPLICA USER=…), and {node} has no replication account configured",
        "set mysql.replication_user and its password file, or store the account in the channel",
        server,
    )
