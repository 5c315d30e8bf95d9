"""Advice that makes a server a replica again: a rejoin keeps its data, and a rebuild replaces it. Pure."""

from collections.abc import Iterator
from copy import replace
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import as_read_before_primary, as_read_bottom_up, instance_of
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import build_salvage_statements
from services.recovery.core.model.servers.replicate_from import find_id_twin
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.upstream import why_upstream_stays
from services.recovery.core.procedures.repair.rebuild import (
    commits_prevent_copy,
    may_use_agents,
    needs_backup,
    needs_hook,
    uses_clone_plugin,
    why_no_agent_copy,
)
from services.recovery.core.procedures.repair.rejoin import why_data_differs, why_not_attach
from services.recovery.core.rules.advice import dry_runs
from services.recovery.core.rules.advice.upstream import advise_accepting_upstream
from services.recovery.core.rules.decision.decision import DecisionInput
from services.recovery.core.safety.relay_logs import why_only_copy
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
from services.shared.advice.replication import NEW_SERVER_ID, NEW_UUID, stopped_thread_remedy
from services.shared.mysql.extra_transactions import Same, compare, lost_own, never_sent, why_cannot_catch_up
from services.shared.registry.policy import Durability
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import REPLACED, Role

WORKING_PRIMARY: Final = WaitUntil("the cluster has a working primary")
_MAX_STARTS: Final = 3
_DOWN_FAILURES: Final = (FailureKind.UNREACHABLE, FailureKind.TIMEOUT, FailureKind.LOST)


def advise_rejoin_or_rebuild(inputs: DecisionInput, key: InstanceKey) -> Advice:
    """Advise a rejoin if the server's data allows that, and otherwise a rebuild."""
    server = instance_of(inputs.cluster.snapshot, key)
    if inputs.cluster.primary is None or (server.allows_anonymous and not _can_match_by_commit_times(inputs, server)):
        return _advise_manual_restore(server)
    if key == inputs.primary.key:
        return NO_ADVICE
    if acceptance := advise_accepting_upstream(inputs, server):
        return acceptance
    primary = instance_of(inputs.cluster.snapshot, inputs.primary.key)
    difference = (
        why_data_differs(server, primary, inputs.situation(key)) if inputs.cluster.is_in_place(primary) else None
    )
    if difference is not None and difference[0] is PlanRefusal.SUCCESSOR_LAGGING:
        imported = Advice.of(
            WaitUntil(f"{primary.key} has caught up with it on the external source's transactions"), advised.rejoin(key)
        )
        return imported | advise_rebuild(inputs, key).when("replication from the external source has ended")
    record = inputs.cluster.record_at(key)
    if record is not None and record.needs_rebuild:
        return advise_rebuild(inputs, key)
    if difference is not None:
        return _advise_keeping_data(inputs, server, primary) | advise_rebuild(inputs, key)

    plan = inputs.dry_run(RecoveryKind.REJOIN, key, primary.key)
    steps = _list_preparations(inputs, server, primary, plan)
    if steps is None:
        return _advise_manual_alternative(inputs, server, primary, plan)
    if not steps and record is not None and record.failed_kind is RecoveryKind.REJOIN:
        steps = [ByHand(f"correct the error that stopped the last rejoin of {key}")]
    return dry_runs.prepend_mode_change(inputs, key, Advice.of(*steps, advised.rejoin(key)))


def _advise_keeping_data(inputs: DecisionInput, server: Instance, primary: Instance) -> Advice:
    """Advise what spares a rebuild if a server only lacks transactions: another source for them, or its own ID."""
    if inputs.cluster.drift_of(server) or not isinstance(compare(server, primary), Same):
        return NO_ADVICE
    if server.has_missed_transactions or never_sent(server, primary):  # It would apply them out of order.
        return NO_ADVICE
    if lost_own(server, primary):  # With the ID of the primary, all of the primary's transactions seem to be its own.
        is_twin = find_id_twin(inputs.cluster.snapshot, server, primary.key) and not server.is_receiving
        new_id = by_hand(NEW_SERVER_ID.format(server=server.key)).then(advised.rejoin(server.key))
        return dry_runs.prepend_mode_change(inputs, server.key, new_id) if is_twin else NO_ADVICE
    if not why_cannot_catch_up(server, primary):
        return NO_ADVICE
    for member in inputs.cluster.with_role(Role.REPLICA):
        source = member.reading
        if source is None or not member.replicates or member.record.drift or never_sent(source, primary):
            continue
        readings = replace(inputs, cluster=as_read_bottom_up(inputs.cluster, server.key, source.key))
        move = advised.relocate(server.key, source.key).that("fetches the purged transactions from there")
        if advice := dry_runs.advise_change(readings, ChangeRequest(ChangeKind.RELOCATE, server.key, source.key), move):
            return advice.then(WaitUntil(f"{server.key} has caught up"), advised.relocate(server.key, primary.key))
    return NO_ADVICE


def _can_match_by_commit_times(inputs: DecisionInput, server: Instance) -> bool:
    primary = instance_of(inputs.cluster.snapshot, inputs.primary.key)
    return not why_cannot_match(server, primary)


def advise_rebuild(inputs: DecisionInput, key: InstanceKey) -> Advice:
    """Advise a rebuild, preceded by the steps that it needs, such as a backup if rows may be lost.

    If its dry run is refused, there are three special cases:

    - The primary's commits wait for a semi-sync replica, or would wait during the copy: start another replica, or else
      let commits continue without one. `plain_rebuild` is the advice without that change, to follow such a start.
    - Only the `rebuild` hook can copy between the two versions: allow that in the policy.
    - No remedy is known: advise manual work, such as restoring a backup.
    """
    server = instance_of(inputs.cluster.snapshot, key)
    if server.allows_anonymous or inputs.cluster.primary is None:
        return _advise_manual_restore(server)
    if key == inputs.primary.key:
        return NO_ADVICE
    if acceptance := advise_accepting_upstream(inputs, server):
        return acceptance
    primary, role = instance_of(inputs.cluster.snapshot, inputs.primary.key), inputs.cluster.role_of(key)
    effect = (
        f"restarts the unfinished copy to {key}"
        if role is Role.COPYING
        else f"exports the transactions that only {key} has, and then replaces its data with a fresh copy"
    )
    advice = Advice.of(advised.rebuild(key).that(effect))
    may_lose_rows = needs_backup(server, inputs.cluster) or (role is not Role.COPYING and server.setback is not None)
    if may_lose_rows:
        advice = Advice.of(
            advised.rebuild(key).that("replaces its data with a fresh copy", gives_up="the rows that differ")
        )

    plan, plain_rebuild = inputs.dry_run(RecoveryKind.REBUILD, key, primary.key), advice
    is_delayed_by_commits = plan.successor is None and commits_prevent_copy(server, primary, inputs.situation(key))
    if is_delayed_by_commits:
        durability = dry_runs.get_current_durability(inputs)
        restore = (
            []
            if durability is Durability.ASYNC
            else [dry_runs.build_policy_request(inputs, durability=durability).that("restores the policy")]
        )
        further_replica = advice.after(ByHand("add a semi-sync replica")).when("you have a spare server")
        lowered = advice.after(dry_runs.build_async_request(inputs)).then(*restore)
        degradation = dry_runs.advise_degradation(inputs)
        advice = (advice.after(*degradation.steps) if degradation else lowered) | further_replica
    is_by_hook = plan.refusal is PlanRefusal.NO_DONOR and _can_only_hook_copy(inputs, server, primary)
    if is_by_hook:
        advice = advice.after(
            dry_runs.build_policy_request(inputs, rebuild_by_hook=True).that(
                "lets the rebuild hook copy the data, because no server can be cloned"
            )
        )
    steps = _list_preparations(inputs, server, primary, plan, is_explained=is_delayed_by_commits or is_by_hook)
    if steps is None:
        advice = plain_rebuild = _advise_manual_alternative(inputs, server, primary, plan)
    else:
        clients = [StopClients(key)] if _is_written_after_copy(server, inputs) else []
        backup = [back_up(key)] if may_lose_rows else []
        preparations: list[AdviceStep] = [*clients, *_list_start_steps(server), *backup, *steps]
        advice, plain_rebuild = (
            dry_runs.prepend_mode_change(inputs, key, variant.after(*preparations))
            for variant in (advice, plain_rebuild)
        )
    if is_delayed_by_commits and plain_rebuild:
        # Another replica can acknowledge commits during the copy, so that no protection is given up.
        return (
            advise_starting_members(inputs).then(WaitUntil("that server replicates again"), *plain_rebuild.steps)
            | advice
        )
    return advice


def _can_only_hook_copy(inputs: DecisionInput, server: Instance, primary: Instance) -> bool:
    """Return whether a server needs the `rebuild` hook, because even an upgrade would give it no donor for a clone."""
    situation = inputs.situation(server.key)
    return (
        bool(inputs.cluster.means.rebuild_hook)
        and not _list_upgrade_steps(inputs, server)
        and needs_hook(server, primary, situation)
    )


def _is_written_after_copy(server: Instance, inputs: DecisionInput) -> bool:
    """Return whether clients are likely to write despite `read_only`. A copy restarts MariaDB, which ends its fence."""
    if server.read_only and server.takes_writes:
        return True
    record = inputs.cluster.record_at(server.key)
    if record is None or not server.traits.lacks_super_read_only:
        return False
    is_suspected = record.role in (Role.COPYING, Role.CLAIMED, Role.RIVAL) or record.failed_kind is RecoveryKind.REBUILD
    return record.has_privileged_clients or is_suspected


def _advise_manual_restore(server: Instance) -> Advice:
    """Advise a restore by hand for a server that primacy cannot compare with a primary."""
    cause = "without gtid_mode = ON it cannot be compared" if server.allows_anonymous else "the primary is not known"
    restore = (
        "save any data that only this server has, "
        f"restore a backup of the primary on it, and start replication by hand ({cause})"
    )
    return Advice.of(ByHand(restore, cost=Cost.TIME)) | Advice.of(advised.forget(server.key))


def _list_preparations(
    inputs: DecisionInput, server: Instance, primary: Instance, plan: Plan, *, is_explained: bool = False
) -> list[AdviceStep] | None:
    """Return the steps before a rejoin or a rebuild, or None if `plan` is refused and no remedy is known.

    A transient refusal only adds a wait, so that the advice stays the same when the refusal ends.

    Args:
        is_explained: True if the caller has already added a remedy for the refusal.
    """
    steps: list[AdviceStep] = []
    if plan.successor is None:
        steps = [
            *_list_start_steps(server),
            *_list_upgrade_steps(inputs, server),
            *_list_refusal_remedies(inputs, server, primary),
        ]
        if plan.kind is RecoveryKind.REBUILD and _lacks_hook(inputs, server):
            if (obstacle := why_no_agent_copy(server, primary, inputs.situation(server.key))) is None:
                return None
            steps += [ByHand(f"make a copy possible: {obstacle}")] if obstacle and not _is_down(server) else []
        is_serving = inputs.cluster.is_serving(primary)
        is_transient = not (is_serving or _is_in_use(server, plan))
        if not (steps or is_explained or is_transient):
            return None
        if not is_serving:
            steps.append(WORKING_PRIMARY)
    return [*steps, *_list_account_steps(inputs, server, plan.kind)]


def _is_in_use(server: Instance, plan: Plan) -> bool:
    """Return whether a server has a place in the topology, so that it needs neither a rejoin nor a rebuild."""
    is_primary = server.leads and plan.refusal is PlanRefusal.VETO
    return is_primary or server.group is not None or plan.refusal is PlanRefusal.NOTHING_TO_DO


def _lacks_hook(inputs: DecisionInput, server: Instance) -> bool:
    return not (inputs.cluster.means.rebuild_hook or uses_clone_plugin(dialect_of(server), inputs.cluster.policy))


def _advise_manual_alternative(inputs: DecisionInput, server: Instance, primary: Instance, plan: Plan) -> Advice:
    """Advise the manual work that replaces a refused rejoin or rebuild."""
    key = server.key
    if _is_in_use(server, plan):
        return NO_ADVICE
    if server.shares_uuid and server.server_uuid == primary.server_uuid:
        return by_hand(NEW_UUID.format(server=key))
    if plan.refusal is PlanRefusal.NOWHERE_TO_RELOCATE and find_id_twin(inputs.cluster.snapshot, server, primary.key):
        request = advised.rejoin if plan.kind is RecoveryKind.REJOIN else advised.rebuild
        return by_hand(NEW_SERVER_ID.format(server=key)).then(request(key))
    if plan.refusal is PlanRefusal.NOWHERE_TO_RELOCATE:
        return by_hand(f"give {key} the version and the settings that a replica of {primary.key} needs")
    if plan.kind is RecoveryKind.REJOIN:
        return NO_ADVICE
    restore = ByHand(f"restore a backup of {primary.key} on {key}, and start its replication by hand", cost=Cost.TIME)
    wait = [] if inputs.cluster.is_serving(primary) else [WORKING_PRIMARY]
    advice = Advice.of(*_list_start_steps(server), *wait, back_up(key), restore)
    if not _lacks_hook(inputs, server) or why_no_agent_copy(server, primary, inputs.situation(key)) is not None:
        return advice
    agents = " or allow the agents to copy data" if may_use_agents(server, inputs.cluster.policy) else ""
    setup = ByHand(
        f"configure a `rebuild` hook{agents}, so that primacy can rebuild it from another server", cost=Cost.TIME
    )
    return advice | Advice.of(setup)


def _list_start_steps(server: Instance) -> list[StartServer]:
    return [StartServer.of(server, with_data=True)] if _is_down(server) else []


def _list_refusal_remedies(inputs: DecisionInput, server: Instance, primary: Instance) -> Iterator[AdviceStep]:
    if server.key in primary.sources:
        yield advised.reset_replication(primary.key).that(
            "ends the co-primary pair", gives_up=dry_runs.CHANNEL_AND_CREDENTIALS, cost=Cost.TIME
        )
    if not inputs.cluster.is_comparable(primary) and primary.setback is not None:
        yield advised.acknowledge_setback(primary.key).that(f"accepts the present data of {primary.key}")
    replica = instance_of(as_read_before_primary(inputs.cluster, server.key).snapshot, server.key)
    for source in server.sources:
        if why_only_copy(replica, source, [primary]):
            channel = server.channel_from(source)
            if channel is not None and channel.sql_errno:  # Else the wait for its applier would never end.
                yield ByHand(stopped_thread_remedy(server.key, channel))
            yield RunSql(server.key, build_salvage_statements(server, source), "apply its relay log")


def _list_upgrade_steps(inputs: DecisionInput, server: Instance) -> list[Upgrade]:
    """Return an upgrade step if the server is too old to replicate from the primary."""
    primary = inputs.cluster.primary.instance if inputs.cluster.primary is not None else None
    wanted = primary.series if primary is not None else ()
    # An unknown version is the empty tuple, and needs no upgrade step.
    if inputs.cluster.policy.lower_replica_version_allowed or not () < server.series < wanted:
        return []
    return [Upgrade(server.key, ".".join(map(str, wanted)))]


def needs_account(server: Instance, kind: RecoveryKind) -> bool:
    """Return whether a procedure needs `mysql.replication_user`: MariaDB never reveals a channel's password."""
    keeps_channel = kind is RecoveryKind.REJOIN and bool(server.channels)
    return server.traits.hides_channel_password and not keeps_channel


def _list_account_steps(inputs: DecisionInput, server: Instance, kind: RecoveryKind) -> list[ByHand]:
    """Return a step for a missing replication account. A dry run does not detect that."""
    if inputs.cluster.means.has_replication_account or not needs_account(server, kind):
        return []
    return [ByHand("set mysql.replication_user and its password file on every node, and restart the nodes")]


# Servers that are down.


def advise_starting_members(inputs: DecisionInput) -> Advice:
    """Advise starting one of the members that are down and could replicate again. Former primaries come last."""
    usable = filter(None, (member.instance for member in inputs.cluster.others if not member.record.needs_rebuild))
    down = [server for server in usable if server.reading.has_failed]
    advice = NO_ADVICE
    for server in sorted(down, key=lambda server: is_replaced_and_down(server, inputs))[:_MAX_STARTS]:
        is_replaced = is_replaced_and_down(server, inputs)
        advice |= (
            advise_former_primary_start(inputs, server).recommended
            if is_replaced
            else Advice.of(StartServer.of(server))
        )
    return advice


def _is_down(server: Instance) -> bool:
    """Return whether the last probe could not reach a server. A refused login does not count."""
    return not server.responds and server.reading.failure_kind in _DOWN_FAILURES


def is_replaced_and_down(server: Instance, inputs: DecisionInput) -> bool:
    return _is_down(server) and not server.sources and inputs.cluster.role_of(server.key) in REPLACED


def list_rejoining_servers(inputs: DecisionInput) -> list[InstanceKey]:
    """Return the former primaries that are down, and that primacy would rejoin once they run."""
    down = (server for server in inputs.cluster.servers if is_replaced_and_down(server, inputs))
    return [server.key for server in down if _will_rejoin(inputs, server)]


def _will_rejoin(inputs: DecisionInput, server: Instance) -> bool:
    """Return whether primacy would rejoin a former primary once it runs again.

    Its last transactions are unknown until then, so it may need a rebuild instead.
    """
    if not inputs.cluster.policy_of(server.key).rejoin_automatically or _list_account_steps(
        inputs, server, RecoveryKind.REJOIN
    ):
        return False
    primary, situation = instance_of(inputs.cluster.snapshot, inputs.primary.key), inputs.situation(server.key)
    returned = replace(server, reading=replace(server.reading, last_check_valid=True), read_only=True, upstreams=())
    is_refused = why_upstream_stays(server, situation) or why_not_attach(returned, primary, situation)
    return not (is_refused or dry_runs.advise_opening_gate(inputs, RecoveryKind.REJOIN, server.key))


def advise_former_primary_start(inputs: DecisionInput, server: Instance) -> Advice:
    """Advise starting a former primary, followed by a rejoin unless that is automatic or the server lacks GTIDs."""
    start, rejoin = Advice.of(StartServer.of(server, with_data=True)), advised.rejoin(server.key)
    if server.allows_anonymous or _will_rejoin(inputs, server):
        return start
    return start.after(*_list_upgrade_steps(inputs, server)).then(
        *_list_account_steps(inputs, server, RecoveryKind.REJOIN), rejoin
    )
