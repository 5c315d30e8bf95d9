"""Advice that returns a server below the primary: a rejoin with its own data, or a rebuild with a copy. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from services.recovery.core.advice import dry_runs
from services.recovery.core.advice.upstream import acceptance_of_imports
from services.recovery.core.cluster.situation import as_read_before_primary, instance_of
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model import advised
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.rebuild import (
    commits_prevent_copy,
    may_use_agents,
    needs_backup,
    needs_hook,
    uses_clone_plugin,
    why_no_agent_copy,
)
from services.recovery.core.procedures.rejoin import why_data_differs, why_not_attach
from services.recovery.core.procedures.upstream import why_upstream_stays
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.servers.commit_times import why_cannot_match
from services.recovery.core.servers.positions import channel_from, salvage
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    AdviceStep,
    ByHand,
    Cost,
    RunSql,
    StartServer,
    StopClients,
    Upgrade,
    WaitUntil,
    back_up,
    by_hand,
)
from services.shared.advice.replication import NEW_UUID, stopped_thread_remedy
from services.shared.registry.policy import Durability
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import Flavor

WORKING_PRIMARY: Final = WaitUntil("the cluster has a working primary")
_MAX_STARTS: Final = 3
_SILENT: Final = (FailureKind.UNREACHABLE, FailureKind.TIMEOUT, FailureKind.LOST)


def attachment(known: DecisionInput, key: InstanceKey) -> Advice:
    """Return how a server becomes a replica of the primary: with its own data if it can, else with a copy."""
    server = instance_of(known.cluster.snapshot, key)
    if known.cluster.primary is None or (server.allows_anonymous and not _can_match(known, server)):
        return _by_hand_only(server)
    if key == known.primary.key:
        return NO_ADVICE
    if acceptance := acceptance_of_imports(known, server):
        return acceptance
    primary = instance_of(known.cluster.snapshot, known.primary.key)
    difference = why_data_differs(server, primary, known.situation(key)) if known.cluster.is_in_place(primary) else None
    if difference is not None and difference[0] is PlanRefusal.SUCCESSOR_LAGGING:
        imported = Advice.of(WaitUntil(f"{primary.key} has imported as much"), advised.rejoin(key))
        return imported | rebuild(known, key).when("the import has ended")
    record = known.cluster.record_at(key)
    if difference is not None or (record is not None and record.needs_rebuild):
        return rebuild(known, key)

    plan = known.dry_run(RecoveryKind.REJOIN, key, primary.key)
    steps = _preparations(known, server, primary, plan)
    if steps is None:
        return _instead(known, server, primary, plan)
    if not steps and record is not None and record.failed_kind is RecoveryKind.REJOIN:
        steps = [ByHand(f"correct the error that stopped the last rejoin of {key}")]
    return dry_runs.allowed(known, key, Advice.of(*steps, advised.rejoin(key)))


def _can_match(known: DecisionInput, server: Instance) -> bool:
    primary = instance_of(known.cluster.snapshot, known.primary.key)
    return not why_cannot_match(server, primary, known.cluster.group_version)


def rebuild(known: DecisionInput, key: InstanceKey) -> Advice:
    """Return how the data of a server is replaced with a copy."""
    server = instance_of(known.cluster.snapshot, key)
    if server.allows_anonymous or known.cluster.primary is None:
        return _by_hand_only(server)
    if key == known.primary.key:
        return NO_ADVICE
    if acceptance := acceptance_of_imports(known, server):
        return acceptance
    primary, role = instance_of(known.cluster.snapshot, known.primary.key), known.cluster.role_of(key)
    effect = "copies it again" if role is Role.COPYING else "exports any errant transactions, and replaces its data"
    advice = Advice.of(advised.rebuild(key).that(effect))
    may_lose_rows = needs_backup(server, known.cluster) or (role is not Role.COPYING and server.setback is not None)
    if may_lose_rows:
        advice = Advice.of(advised.rebuild(key).that("replaces its data", gives_up="the rows that differ"))

    plan, copy = known.dry_run(RecoveryKind.REBUILD, key, primary.key), advice
    is_delayed_by_commits = plan.successor is None and commits_prevent_copy(server, primary, known.situation(key))
    if is_delayed_by_commits:
        durability = dry_runs.present_durability(known)
        restore = [] if durability is Durability.ASYNC else [dry_runs.policy_change(known, durability=durability)]
        further_replica = advice.after(ByHand("add a semi-sync replica")).when("you have a spare server")
        lowered = advice.after(dry_runs.without_durability(known)).then(*restore)
        degradation = dry_runs.degradation(known)
        advice = (advice.after(*degradation.steps) if degradation else lowered) | further_replica
    is_by_hook = plan.refusal is PlanRefusal.NO_DONOR and _only_hook_copies(known, server, primary)
    if is_by_hook:
        advice = advice.after(dry_runs.policy_change(known, rebuild_by_hook=True).that("copies across versions"))
    steps = _preparations(known, server, primary, plan, is_explained=is_delayed_by_commits or is_by_hook)
    if steps is None:
        advice = copy = _instead(known, server, primary, plan)
    else:
        clients = [StopClients(key)] if _is_written_after_copy(server, known) else []
        backup = [back_up(key)] if may_lose_rows else []
        preparations: list[AdviceStep] = [*clients, *_start(server), *backup, *steps]
        advice, copy = (dry_runs.allowed(known, key, way.after(*preparations)) for way in (advice, copy))
    if is_delayed_by_commits and copy:
        # Another replica can acknowledge commits during the copy, so that no protection is given up.
        return start_of_members(known).then(WaitUntil("it replicates"), *copy.steps) | advice
    return advice


def _only_hook_copies(known: DecisionInput, server: Instance, primary: Instance) -> bool:
    """Return whether the `rebuild` hook is the way for a server that no upgrade of its own gives a donor."""
    situation = known.situation(server.key)
    return known.has_rebuild_hook and not _upgrade(known, server) and needs_hook(server, primary, situation)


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
    cause = "without gtid_mode = ON it cannot be compared" if server.allows_anonymous else "the primary is not known"
    restore = f"save any data that only it has, restore a backup of the primary there and attach it by hand ({cause})"
    return Advice.of(ByHand(restore, cost=Cost.TIME)) | Advice.of(advised.forget(server.key))


def _preparations(
    known: DecisionInput, server: Instance, primary: Instance, plan: Plan, *, is_explained: bool = False
) -> list[AdviceStep] | None:
    """Return the steps before a rejoin or a rebuild with this dry run; None: no step is known to end its refusal.

    A transient refusal adds a wait, so that the advice stays the same when the refusal ends.

    Args:
        is_explained: The caller has a step against its refusal.
    """
    steps: list[AdviceStep] = []
    if plan.successor is None:
        steps = [*_start(server), *_upgrade(known, server), *_against_refusal(known, server, primary)]
        if plan.kind is RecoveryKind.REBUILD and _lacks_hook(known, server):
            if (obstacle := why_no_agent_copy(server, primary, known.situation(server.key))) is None:
                return None
            steps += [ByHand(f"enable the copy: {obstacle}")] if obstacle and not _is_down(server) else []
        is_serving = known.cluster.is_serving(primary)
        is_transient = not (is_serving or _is_in_use(server, plan))
        if not (steps or is_explained or is_transient):
            return None
        if not is_serving:
            steps.append(WORKING_PRIMARY)
    return [*steps, *_account(known, server, plan.kind)]


def _is_in_use(server: Instance, plan: Plan) -> bool:
    """Return whether a server has a place in the topology, so that it needs neither a rejoin nor a rebuild."""
    is_primary = server.leads and plan.refusal is PlanRefusal.VETO
    return is_primary or server.group is not None or plan.refusal is PlanRefusal.NOTHING_TO_DO


def _lacks_hook(known: DecisionInput, server: Instance) -> bool:
    return not (known.has_rebuild_hook or uses_clone_plugin(dialect_of(server), known.cluster.policy))


def _instead(known: DecisionInput, server: Instance, primary: Instance, plan: Plan) -> Advice:
    """Return the work by hand that takes the place of a refused rejoin or rebuild; nothing if there is none."""
    key = server.key
    if _is_in_use(server, plan):
        return NO_ADVICE
    if server.shares_uuid and server.server_uuid == primary.server_uuid:
        return by_hand(NEW_UUID.format(server=key))
    if plan.refusal is PlanRefusal.NOWHERE_TO_RELOCATE:
        return by_hand(f"give {key} the version and the settings that a replica of {primary.key} needs")
    if plan.kind is RecoveryKind.REJOIN:
        return NO_ADVICE
    restore = ByHand(f"restore a backup of {primary.key} on {key}, and start its replication by SQL", cost=Cost.TIME)
    wait = [] if known.cluster.is_serving(primary) else [WORKING_PRIMARY]
    advice = Advice.of(*_start(server), *wait, back_up(key), restore)
    if not _lacks_hook(known, server) or why_no_agent_copy(server, primary, known.situation(key)) is not None:
        return advice
    agents = " or agents that allow copies" if may_use_agents(server, known.cluster.policy) else ""
    setup = ByHand(f"configure a `rebuild` hook{agents}, with which primacy can copy it", cost=Cost.TIME)
    return advice | Advice.of(setup)


def _start(server: Instance) -> list[StartServer]:
    return [StartServer.of(server, with_data=True)] if _is_down(server) else []


def _against_refusal(known: DecisionInput, server: Instance, primary: Instance) -> Iterator[AdviceStep]:
    if server.key in primary.sources:
        yield advised.reset_replication(primary.key).that(
            "ends the co-primary pair", gives_up=dry_runs.CHANNEL, cost=Cost.TIME
        )
    if not known.cluster.is_comparable(primary) and primary.setback is not None:
        yield advised.acknowledge_setback(primary.key)
    replica = instance_of(as_read_before_primary(known.cluster, server.key).snapshot, server.key)
    for source in server.sources:
        if why_only_copy(replica, source, [primary]):
            channel = channel_from(server, source)
            if channel is not None and channel.sql_errno:  # Else the wait for its applier would never end.
                yield ByHand(stopped_thread_remedy(server.key, channel))
            yield RunSql(server.key, salvage(server, source), "apply its relay log")


def _upgrade(known: DecisionInput, server: Instance) -> list[Upgrade]:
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


# Servers that are down.


def start_of_members(known: DecisionInput) -> Advice:
    """Return an option for each of a few members that are down and could replicate again, former primaries last."""
    usable = filter(None, (member.instance for member in known.cluster.others if not member.record.needs_rebuild))
    down = [server for server in usable if server.reading.has_failed]
    advice = NO_ADVICE
    for server in sorted(down, key=lambda server: is_replaced_and_down(server, known))[:_MAX_STARTS]:
        is_replaced = is_replaced_and_down(server, known)
        advice |= restart(known, server).recommended if is_replaced else Advice.of(StartServer.of(server))
    return advice


def _is_down(server: Instance) -> bool:
    """Return whether the last probe of a server has failed in a way that a start can end, unlike a refused login."""
    return not server.reading.last_check_valid and server.reading.failure_kind in _SILENT


def is_replaced_and_down(server: Instance, known: DecisionInput) -> bool:
    return _is_down(server) and not server.sources and known.cluster.role_of(server.key) in REPLACED


def rejoining(known: DecisionInput) -> list[InstanceKey]:
    """Return the replaced servers that are down, and that primacy would rejoin once they run."""
    down = (server for server in known.cluster.servers if is_replaced_and_down(server, known))
    return [server.key for server in down if _will_rejoin(known, server)]


def _will_rejoin(known: DecisionInput, server: Instance) -> bool:
    """Return whether primacy would rejoin a replaced server that is down, once it runs.

    Its last transactions are not known until then, so it may need a rebuild instead.
    """
    if not known.policy_of(server.key).rejoin_automatically or _account(known, server, RecoveryKind.REJOIN):
        return False
    primary, situation = instance_of(known.cluster.snapshot, known.primary.key), known.situation(server.key)
    returned = replace(server, reading=replace(server.reading, last_check_valid=True), read_only=True, upstreams=())
    is_refused = why_upstream_stays(server, situation) or why_not_attach(returned, primary, situation)
    return not (is_refused or dry_runs.gate_before(known, RecoveryKind.REJOIN, server.key))


def restart(known: DecisionInput, server: Instance) -> Advice:
    """Return how a replaced server that is down becomes a replica."""
    start, rejoin = Advice.of(StartServer.of(server, with_data=True)), advised.rejoin(server.key)
    if server.allows_anonymous or _will_rejoin(known, server):
        return start
    return start.after(*_upgrade(known, server)).then(*_account(known, server, RecoveryKind.REJOIN), rejoin)
