"""Advice for one purpose, such as a rebuild, that is tried before it is given. Pure.

A request comes first only if its dry run or its check passes on the last readings. Otherwise the steps that remove its
obstacles come before it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.decision import declarations
from services.recovery.core.decision.decision import DecisionInput, Row
from services.recovery.core.decision.gates import closed_gates
from services.recovery.core.decision.registry_gates import allowing_changes
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.plan import LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.rebuild import commits_prevent_copy, needs_hook
from services.recovery.core.procedures.rejoin import why_data_differs, why_not_attach
from services.recovery.core.procedures.upstream import why_upstream_stays
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.servers.positions import salvage
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    AdviceStep,
    ByHand,
    Request,
    RunSql,
    StartServer,
    StopClients,
    Upgrade,
    WaitUntil,
    by_hand,
)
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.channel import ReplicationChannel, UpstreamState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor
from services.shared.topology.upstreams import channel_of, described, why_immovable

_CHANNEL: Final = "its channel, with its account"
_SILENT: Final = (FailureKind.UNREACHABLE, FailureKind.TIMEOUT, FailureKind.LOST)


def is_down(server: Instance) -> bool:
    """Return whether the last probe of a server has failed in a way that a start can end, unlike a refused login."""
    return not server.reading.last_check_valid and server.reading.failure_kind in _SILENT


def obstacle(reason: str) -> ByHand:
    """Return the step for a refusal for which no other is known."""
    return ByHand(f"remove the obstacle ({reason})")


def forgetting(server: InstanceKey, when: str = "it is permanently gone") -> Advice:
    return Advice.of(advised.forget(server), when=when)


def cluster_name(known: DecisionInput) -> str:
    listed = known.cluster.snapshot.clusters.get(known.cluster.cluster_id)
    return (listed.alias if listed is not None else "") or known.cluster.cluster_id


def policy_change(known: DecisionInput, **values: object) -> Request:
    cluster = known.cluster
    return advised.set_policy(Scope(cluster.cluster_id), cluster.snapshot.scope_argument(cluster.cluster_id), **values)


def without_durability(known: DecisionInput) -> Request:
    return policy_change(known, durability=Durability.ASYNC).that(gives_up="the protection of new writes")


def allowed(known: DecisionInput, server: InstanceKey, advice: Advice) -> Advice:
    """Return advice that changes a server, after the change of mode without which every such request is refused."""
    policy = known.policy_of(server)
    if policy.mode is Mode.ACT:
        return advice
    finding = Finding(known.cluster.cluster_id, "", server, "", "", actionable=False)
    (option,) = allowing_changes(policy.scope_of("mode"), known.gate_context(finding).registry).options
    return advice.after(*option.steps)


def gate_before(known: DecisionInput, kind: RecoveryKind, server: InstanceKey) -> Advice:
    """Return how to open the first lasting gate of an automatic procedure; none if all are open."""
    context = known.gate_context(finding := known.action(Row.REPORTED, kind, server, "").finding)
    if context.registry.recoveries_off is not None:
        return Advice.of(advised.enable_recoveries())
    lasting = (BlockerKind.POLICY, BlockerKind.PAUSED, BlockerKind.DOWNTIME, BlockerKind.LAST_ATTEMPT_FAILED)
    return next((gate.advice for gate in closed_gates(finding, context) if gate.blocker in lasting), NO_ADVICE)


# Topology changes.


def why_refused(known: DecisionInput, request: ChangeRequest) -> str:
    """Return why a topology change would be refused; empty if it would not."""
    return plan_change(ChangeContext(known.cluster, request)).refusal_reason


def change(known: DecisionInput, checked: ChangeRequest, request: Request) -> Advice:
    """Return the request for a topology change, which its planner gets as `checked`."""
    obstacles = [obstacle(reason)] if (reason := why_refused(known, checked)) else []
    return allowed(known, checked.instance, Advice.of(*obstacles, request))


def writes(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a cluster gets a writer while its primary is read-only: that one if it may, else a replica."""
    opening = ChangeRequest(ChangeKind.SET_READ_ONLY, primary, read_only=False)
    request, server = advised.read_only(primary, on=False), instance_of(known.cluster.snapshot, primary)
    if why_refused(known, opening):
        if promotion := failover(known, primary):
            return promotion
        alone = known.cluster.with_readings([replace(server, channels=(), co_primary=False)])
        if server.co_primary and not why_refused(replace(known, cluster=alone), opening):
            separation = Advice.of(advised.reset_replication(primary).that("ends the pair", gives_up=_CHANNEL), request)
            return by_hand(f"switch read_only off on {primary} by SQL") | allowed(known, primary, separation)
    return change(known, opening, request)


# Promotions.


def failover(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return a forced failover; nothing if it would be refused."""
    plan = known.rehearse(RecoveryKind.FORCED_FAILOVER, primary)
    if plan.successor is None:
        return NO_ADVICE
    loss = "" if plan.loss.state is LossState.PROVEN_NONE else "what no replica has"
    return allowed(known, primary, Advice.of(advised.failover(primary).that("promotes a replica", gives_up=loss)))


def recovery(known: DecisionInput, finding: Finding, request: Request) -> Advice:
    """Return the request that starts the recovery of a finding; nothing if it would be refused."""
    if finding.recovery is None or known.rehearse(finding.recovery, finding.instance).successor is None:
        return NO_ADVICE
    return allowed(known, finding.instance, Advice.of(request))


def switchover(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return a switchover to the best replica; nothing if it would be refused."""
    if known.rehearse(RecoveryKind.SWITCHOVER, primary).successor is None:
        return NO_ADVICE
    return allowed(known, primary, Advice.of(advised.switchover(primary).that("replaces it while it still responds")))


def adoption(known: DecisionInput, member: Member) -> Advice:
    """Return how a member becomes or stays the primary; nothing if that would be refused even without its channel."""
    server = member.instance
    if server is None:
        return NO_ADVICE
    steps: list[AdviceStep] = [advised.adopt(member.key)]
    if not _may_adopt(known, server):
        if not _may_adopt(known, replace(server, channels=())):
            return NO_ADVICE
        steps.insert(0, advised.reset_replication(member.key).that(gives_up=_CHANNEL))
    is_reopened = member.role is Role.PRIMARY and member.has_restarted
    if member.is_read_only and not (is_reopened or known.cluster.is_closed):
        steps.append(advised.read_only(member.key, on=False).that("opens it"))
    return Advice.of(*steps)


def _may_adopt(known: DecisionInput, server: Instance) -> bool:
    assert known.cluster.record is not None
    try:
        declarations.adoption(known.cluster.record, known.cluster.servers, server)
    except DeclarationRefused:
        return False
    return True


# Returns below the primary.


def attachment(known: DecisionInput, key: InstanceKey) -> Advice:
    """Return how a server becomes a replica of the primary: with its own data if it can, else with a copy."""
    server = instance_of(known.cluster.snapshot, key)
    if server.allows_anonymous or known.cluster.primary is None:
        return _by_hand_only(server)
    if acceptance := _acceptance_of_imports(known, server):
        return acceptance
    primary = instance_of(known.cluster.snapshot, known.primary.key)
    difference = why_data_differs(server, primary, known.situation(key)) if known.cluster.is_in_place(primary) else None
    if difference is not None and difference[0] is PlanRefusal.SUCCESSOR_LAGGING:
        imported = Advice.of(WaitUntil(f"{primary.key} has imported as much"), advised.rejoin(key))
        return imported | rebuild(known, key).when("the import has ended")
    record = known.cluster.record_at(key)
    if difference is not None or (record is not None and record.needs_rebuild):
        return rebuild(known, key)

    plan = known.rehearse(RecoveryKind.REJOIN, key, primary.key)
    steps = _preparations(known, server, primary, plan)
    if not steps and record is not None and record.failed_kind is RecoveryKind.REJOIN:
        steps = [ByHand("remove the cause of its failed rejoin")]
    return allowed(known, key, Advice.of(*steps, advised.rejoin(key)))


def rebuild(known: DecisionInput, key: InstanceKey) -> Advice:
    """Return how the data of a server is replaced with a copy."""
    server = instance_of(known.cluster.snapshot, key)
    if server.allows_anonymous or known.cluster.primary is None:
        return _by_hand_only(server)
    if acceptance := _acceptance_of_imports(known, server):
        return acceptance
    primary, role = instance_of(known.cluster.snapshot, known.primary.key), known.cluster.role_of(key)
    effect = "copies it again" if role is Role.COPYING else "exports what the primary lacks, and replaces its data"
    advice = Advice.of(advised.rebuild(key).that(effect))
    # No export finds rows whose GTIDs the primary has, too.
    needs_backup = role is not Role.COPYING and (known.cluster.is_forked(server) or server.setback is not None)
    if needs_backup:
        advice = Advice.of(advised.rebuild(key).that("replaces its data", gives_up="the rows that differ"))

    plan = known.rehearse(RecoveryKind.REBUILD, key, primary.key)
    is_delayed_by_commits = plan.successor is None and commits_prevent_copy(server, primary, known.situation(key))
    if is_delayed_by_commits:
        durability = known.cluster.policy.durability
        restore = [policy_change(known, durability=durability)] if durability not in (None, Durability.ASYNC) else []
        further_replica = advice.after(ByHand("start or add a replica that acknowledges"))
        advice = advice.after(without_durability(known)).then(*restore) | further_replica
    is_by_hook = plan.refusal is PlanRefusal.NO_DONOR and _only_hook_copies(known, server, primary)
    if is_by_hook:
        advice = advice.after(policy_change(known, rebuild_by_hook=True).that("copies across versions"))
    steps = _preparations(known, server, primary, plan, is_explained=is_delayed_by_commits or is_by_hook)
    clients = [StopClients(key)] if _is_written_after_copy(server, known) else []
    backup = [ByHand(f"back up {key}")] if needs_backup else []
    return allowed(known, key, advice.after(*clients, *_start(server), *backup, *steps))


def _acceptance_of_imports(known: DecisionInput, server: Instance) -> Advice:
    """Return what comes before the rejoin or the rebuild of a server with an import that was only found; else nothing.

    No request follows it: primacy may then attach the server by itself, and no dry run gets past that channel.
    """
    for upstream in known.cluster.upstreams:
        channel = channel_of(server, upstream) if upstream.state is UpstreamState.FOUND else None
        if channel is not None:
            effect = f"continues the import on the primary, so that {server.key} can become a replica"
            return continuation(known, server, channel, effect)
    return NO_ADVICE


def continuation(known: DecisionInput, server: Instance, channel: ReplicationChannel, effect: str) -> Advice:
    """Return how an import that has stayed on a former primary moves to the present one, or else ends."""
    why = why_immovable(channel, server, known.cluster.servers)
    corrections = [ByHand(f"correct {described(channel)} on {server.key}, because {why}")] if why else []
    accept = advised.accept_upstream(cluster_name(known), channel.name).that(effect)
    return Advice.of(*corrections, accept) | Advice.of(advised.remove_upstream(cluster_name(known), channel.name))


def _only_hook_copies(known: DecisionInput, server: Instance, primary: Instance) -> bool:
    """Return whether the `rebuild` hook is the way for a server that no upgrade of its own gives a donor."""
    situation = known.situation(server.key)
    return known.has_rebuild_hook and not upgrade(known, server) and needs_hook(server, primary, situation)


def _is_written_after_copy(server: Instance, known: DecisionInput) -> bool:
    """Return whether clients are likely to write despite `read_only`. A copy restarts MariaDB, which ends its fence."""
    if server.read_only and server.takes_writes:
        return True
    record = known.cluster.record_at(server.key)
    if record is None or server.flavor is not Flavor.MARIADB:
        return False
    is_suspected = record.role in (Role.COPYING, Role.CLAIMED, Role.RIVAL) or record.failed_kind is RecoveryKind.REBUILD
    return record.has_privileged_clients or is_suspected


def _by_hand_only(server: Instance) -> Advice:
    """Return the advice for a server that neither a rejoin nor a rebuild can compare with a primary."""
    cause = "without gtid_mode = ON it cannot be compared" if server.allows_anonymous else "no primary is published"
    restore = by_hand(f"{cause}: save what only it has, restore a backup of the primary there and attach it by hand")
    return restore | Advice.of(advised.forget(server.key))


def _preparations(
    known: DecisionInput, server: Instance, primary: Instance, plan: Plan, *, is_explained: bool = False
) -> list[AdviceStep]:
    """Return the steps before a rejoin or a rebuild with this dry run.

    Args:
        is_explained: The caller has a step against its refusal.
    """
    steps: list[AdviceStep] = []
    if plan.successor is None:
        steps = [*_start(server), *upgrade(known, server), *_against_refusal(known, server, primary)]
        steps = steps or ([] if is_explained else [obstacle(plan.refusal_reason)])
    return [*steps, *_account(known, server, plan.kind)]


def _start(server: Instance) -> list[StartServer]:
    return [StartServer.of(server, with_data=True)] if is_down(server) else []


def _against_refusal(known: DecisionInput, server: Instance, primary: Instance) -> Iterator[AdviceStep]:
    if server.key in primary.sources:
        yield advised.reset_replication(primary.key).that("ends the pair", gives_up=_CHANNEL)
    if known.cluster.is_forked(primary) and primary.setback is not None:
        yield advised.acknowledge_setback(primary.key)
    for source in server.sources:
        if why_only_copy(server, source, [primary]):
            yield RunSql(server.key, salvage(server, source), "apply its relay log")


def upgrade(known: DecisionInput, server: Instance) -> list[Upgrade]:
    """Return the step for a server that is too old to follow the primary; none for any other."""
    primary = known.cluster.primary.instance if known.cluster.primary is not None else None
    wanted = primary.version_numbers if primary is not None else ()
    if known.cluster.policy.lower_replica_version_allowed or not () < server.version_numbers < wanted:
        return []
    return [Upgrade(server.key, ".".join(map(str, wanted)))]


def needs_account(server: Instance, kind: RecoveryKind) -> bool:
    """Return whether a procedure creates a channel on MariaDB, which never shows the password of another."""
    keeps_channel = kind is RecoveryKind.REJOIN and bool(server.channels)
    return server.flavor is Flavor.MARIADB and not keeps_channel


def _account(known: DecisionInput, server: Instance, kind: RecoveryKind) -> list[ByHand]:
    """Return the step for a missing replication account, which no dry run notices."""
    if known.has_replication_account or not needs_account(server, kind):
        return []
    return [ByHand("set mysql.replication_user and its password file on every node, and restart the nodes")]


def will_rejoin(known: DecisionInput, server: Instance) -> bool:
    """Return whether primacy would rejoin a replaced server that is down, once it runs.

    Its last transactions are not known until then, so it may need a rebuild instead.
    """
    if not known.policy_of(server.key).rejoin_automatically or _account(known, server, RecoveryKind.REJOIN):
        return False
    primary, situation = instance_of(known.cluster.snapshot, known.primary.key), known.situation(server.key)
    returned = replace(server, reading=replace(server.reading, last_check_valid=True), read_only=True, upstreams=())
    is_refused = why_upstream_stays(server, situation) or why_not_attach(returned, primary, situation)
    return not (is_refused or gate_before(known, RecoveryKind.REJOIN, server.key))


def restart(known: DecisionInput, server: Instance) -> Advice:
    """Return how a replaced server that is down becomes a replica."""
    start, rejoin = Advice.of(StartServer.of(server, with_data=True)), advised.rejoin(server.key)
    if server.allows_anonymous:
        return start
    if will_rejoin(known, server):
        return start | Advice.of(rejoin, when="it does not rejoin by itself")
    return start.after(*upgrade(known, server)).then(*_account(known, server, RecoveryKind.REJOIN), rejoin)
