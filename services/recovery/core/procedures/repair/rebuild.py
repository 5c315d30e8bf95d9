"""Replaces the data of a server with a copy. Pure.

    prepare -> fence -> export errant transactions -> detach -> copy -> compare tables -> attach

The planner decides whether a rebuild is allowed, which server is the donor, and what makes the copy: the clone plugin,
the agents, or a `rebuild` hook. The `subject` of the COPY step names the agents or the hook, and is empty for a clone.

Semi-sync can block a rebuild. Example: db2 is the only replica of db1, whose commits wait without a timeout. While db2
is copied, no commit completes, and the copy waits for those commits. So the plan degrades the cluster if the policy
allows that. Otherwise it suspends the writes of db1 if they hang already, or it refuses.
"""

from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import get_rewound_gtids
from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.operations import InstallPlugin, dialect_of
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.servers.copies import BY_AGENTS, why_agents_cannot_copy
from services.recovery.core.model.servers.inventory import Inventory, why_not_cloned
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import degrade_step
from services.recovery.core.model.steps.rebuild import CompareCommand, ExportCommand, InventoryResult, clone_operations
from services.recovery.core.model.steps.suspend import suspend_step
from services.recovery.core.model.steps.verify import verify_step
from services.recovery.core.procedures.candidates.refusals import RefusedPlan, refuse_plan
from services.recovery.core.procedures.durability.degradation import may_degrade
from services.recovery.core.procedures.durability.reconcile import must_reconcile_before_copy
from services.recovery.core.procedures.durability.semi_sync import has_other_acknowledger, plan_semi_sync_before_writes
from services.recovery.core.procedures.repair.fence import fence_and_compare, fence_subject
from services.recovery.core.procedures.repair.rejoin import attach_subject, why_not_attach
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute, execute_or_abort, record_log_readers
from services.recovery.core.safety.unacknowledged import is_unacknowledged_surplus
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.extra_transactions import (
    Comparison,
    Has,
    Same,
    Unknown,
    compare,
    lost_own,
    never_sent,
    written_as_replica,
)
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.drift import drift_text
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.unlogged import why_unlogged

_SHORT_WAIT: Final = timedelta(minutes=1)
_WITHOUT_REPLICA: Final = "set `--degrade-after` in a strict policy, or lower the durability until the rebuild ends"
_FIRST_CLONE: Final = (8, 0, 17)
_CLONES_WITHIN_SERIES: Final = (8, 0, 37)
"""Older versions clone only from exactly the same version."""


def rebuild_server(run: Run) -> Procedure[None]:
    """Replace the data of a server with a copy, and attach it. Nothing is deleted before the export has succeeded."""
    record_log_readers(run)
    server = run.recovery.failed
    try:
        inventory = None if run.is_done(StepKind.COPY) else (yield from _export_and_copy(run))
        yield from fence_subject(run)
        yield from _compare_copy(run, inventory)
        yield from execute_or_abort(verify_step(run.recovery.successor))
        # A backup may end with a writer that the primary no longer knows, so only a proven difference counts.
        comparison = _find_errant_transactions(run)
        if (
            errant := comparison.transactions
            if isinstance(comparison, Has)
            else written_as_replica(run.subject, run.successor)
        ):
            remedy = f"if privileged clients write to {server}, stop them first"
            raise Abort(f"after the copy it has {errant}, which {run.successor.key} lacks; {remedy}")
        yield from attach_subject(run)
    except Abort as abort:
        if run.recovery.begun_copy is None:
            raise
        if run.recovery.begun_copy.subject and not run.recovery.cancelled_by.startswith(PREEMPTED_BY):
            yield from _detach_uncompared_copy(run)
        raise Abort(f"{abort}; {_describe_data_after_abort(run)}a further rebuild copies it again") from None


def _describe_data_after_abort(run: Run) -> str:
    """Return what an unfinished rebuild has left, as the start of a clause.

    A clone can complete although it is cancelled. The server then restarts, and may replicate with the donor's channel.
    """
    copy = run.recovery.begun_copy
    may_resume = bool(run.recovery.cancelled_by) and copy is not None and not copy.subject
    if run.is_done(StepKind.COPY):
        return "the clone was complete by then; unless the server replicates again, " if may_resume else ""
    if may_resume:
        return "the clone may still have completed; unless the server replicates again, its data may be gone: "
    return "its data may be gone: "


def _plan_from_run(run: Run) -> Plan:
    primary = run.recovery.successor
    return plan_rebuild(run.situation(target=primary))


def _export_and_copy(run: Run) -> Procedure[Inventory | None]:
    """Export the errant transactions, and copy the donor. Return the donor's tables, or None in a dry run."""
    if _plan_from_run(run).refusal is PlanRefusal.QUARANTINED:  # Its relay log may be newer than the primary's reading.
        yield from execute_or_abort(verify_step(run.recovery.successor))
    *preparations, copy = run.accept(_plan_from_run(run)).steps
    inventory_result = yield from execute_or_abort(Step(0, StepKind.INVENTORY, copy.source))
    inventory = inventory_result.inventory if isinstance(inventory_result, InventoryResult) else None
    if inventory is not None and not copy.subject and (reason := why_not_cloned(inventory.engines)):
        run.accept(refuse_plan(run.situation(), (), PlanRefusal.NOT_SUPPORTED, reason))
    for step in (step for step in preparations if step.kind is StepKind.PREPARE):
        yield from execute_or_abort(step)

    # The record keeps the comparison from before a former leader's copy, which may have deleted the transactions.
    yield from fence_subject(run) if run.recovery.last_step(StepKind.COPY) else fence_and_compare(run)
    exported_errant, exported_gtids = _find_errant_transactions(run), run.subject.executed_gtid_set
    is_limited = run.options.only_unacknowledged and not run.recovery.last_step(StepKind.COPY)
    if is_limited and not is_unacknowledged_surplus(exported_errant, run.cluster.record_at(run.recovery.failed)):
        raise Abort("it has further errant transactions, which clients may have seen committed")
    if run.subject.cluster_id == run.successor.cluster_id:  # Any other server was checked to be blank.
        is_comparable = run.cluster.is_comparable(run.subject) and run.cluster.is_comparable(run.successor)
        export = ExportCommand(Step(0, StepKind.EXPORT, run.recovery.failed), is_comparable=is_comparable)
        if record := run.cluster.record_at(run.recovery.failed):
            export = replace(export, rewound=get_rewound_gtids(record), rewind_id=record.rewind_id)
        yield from execute_or_abort(export)

    for step in (step for step in preparations if step.kind is StepKind.CONFIGURE):
        yield from execute_or_abort(step)
    yield from _detach_subject(run)
    yield from fence_subject(run)
    yield from execute_or_abort(verify_step(run.recovery.successor))
    errant = _find_errant_transactions(run)
    # If the servers cannot be compared, any new transaction may be errant, and missing from the export.
    has_moved = isinstance(errant, Unknown) and run.subject.executed_gtid_set != exported_gtids
    if has_moved or (isinstance(errant, Has) and errant != exported_errant):
        raise Abort("its errant transactions have changed during the export; a further rebuild repeats it")
    for step in (step for step in preparations if step.kind is StepKind.SUSPEND):
        if (result := (yield from execute(step))).state not in (StepState.DONE, StepState.SKIPPED):
            raise Abort(f"the writes of {step.instance} were not suspended: {result.error}")
    yield from execute_or_abort(copy)
    return inventory


def _compare_copy(run: Run, inventory: Inventory | None) -> Procedure[None]:
    """Check the tables of a fenced copy. First remove any channel from the donor, so that a faulty copy cannot run."""
    copy = run.recovery.begun_copy
    assert copy is not None
    if run.is_done(StepKind.COMPARE):
        return
    if run.subject.channels:
        yield from _detach_subject(run)
        yield from fence_subject(run)
    step = Step(0, StepKind.COMPARE, run.recovery.failed, source=copy.source)
    yield from execute_or_abort(CompareCommand(step, is_clone=not copy.subject, donor=inventory))


def _detach_subject(run: Run) -> Procedure[None]:
    """Remove the server's channels, so that it is no failover candidate and acknowledges no commits."""
    if operations := sequences.remove_channels(run.subject):
        yield from execute_or_abort(make_step(run.subject, StepKind.DETACH, operations))


def _detach_uncompared_copy(run: Run) -> Procedure[None]:
    """Try to remove a channel that a failed hook has started. Otherwise the server would count as repaired."""
    if run.recovery.last_step(StepKind.COMPARE) is None:
        with suppress(Abort):
            yield from fence_subject(run)
            yield from _detach_subject(run)


def _find_errant_transactions(run: Run) -> Comparison:
    """Return the transactions that the rebuilt server has and the primary lacks.

    The primary's own GTIDs do not count, because MySQL sends a commit to replicas before it lists it as executed.
    """
    match compare(run.situation().as_writer(run.subject), run.successor):
        case Has(MysqlGtidSet() as transactions):
            return Has(errant) if (errant := transactions.without_uuids([run.successor.server_uuid])) else Same()
        case comparison:
            return comparison


def plan_rebuild(situation: Situation) -> Plan:
    """Plan the steps that prepare the servers, followed by the copy. The situation's target is the primary."""
    if situation.target is None:
        reason = f"the primary for {situation.failed} is not known; for a blank server, name a cluster with --cluster"
        return refuse_plan(situation, (), PlanRefusal.PRIMARY_NOT_FOUND, reason)
    server, primary = situation.subject, instance_of(situation.snapshot, situation.target)
    if refusal := _why_server_is_needed(server, primary, situation) or why_not_attach(server, primary, situation):
        return refuse_plan(situation, (), *refusal)
    if situation.automatic and needs_backup(server, situation.cluster):
        drift = drift_text(situation.cluster.drift_of(server), server.key)
        return refuse_plan(situation, (), PlanRefusal.VETO, f"{drift}, and no export finds the rows that differ")
    if (
        situation.automatic
        and (server.log_filters or server.has_closed_log)
        and situation.cluster.was_primary(server.server_uuid)
    ):
        return refuse_plan(situation, (), PlanRefusal.VETO, f"{why_unlogged(server)}, and no export finds them")
    if situation.automatic and must_reconcile_before_copy(replace(situation, failed=primary.key), server.key):
        return refuse_plan(situation, (), PlanRefusal.VETO, f"the durability of {primary.key} is reconciled first")

    # The copy is made by the clone plugin if it applies, else by agents, else by the hook.
    uses_clone = uses_clone_plugin(dialect_of(server), situation.policy)
    agent_donors = _list_agent_donors(server, primary, situation)
    if not (uses_clone or agent_donors or situation.cluster.means.rebuild_hook):
        if obstacle := why_no_agent_copy(server, primary, situation):
            return refuse_plan(situation, (), PlanRefusal.NOT_SUPPORTED, f"{server.key} cannot be copied: {obstacle}")
        agents_hint = " or agents that allow copies" if may_use_agents(server, situation.policy) else ""
        reason = (
            f"the copy to {server.key} needs a `rebuild` hook{agents_hint}, see docs/how-to/repair.md; or restore"
            f" it from a backup after an export of its errant transactions, and then rejoin it"
        )
        return refuse_plan(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
    donors = agent_donors or _list_donors(server, primary, situation)
    if (donor := next((donor for donor in donors if not uses_clone or _can_clone(server, donor)), None)) is None:
        hook_hint = (
            "set --rebuild-by-hook in its policy" if situation.cluster.means.rebuild_hook else "use a `rebuild` hook"
        )
        if unnamed := next((donor.key for donor in donors if _has_clonable_version(server, donor)), None):
            reason = f"MySQL cannot clone from the IPv6 address {unnamed}: discover that server by name, or {hook_hint}"
            return refuse_plan(situation, (), PlanRefusal.NO_DONOR, reason)
        reason = (
            f"no healthy server has a version from which {server.key} ({server.version}) can be cloned: run that"
            f" version on another replica, or {primary.version} on {server.key}, or {hook_hint}"
        )
        return refuse_plan(situation, (), PlanRefusal.NO_DONOR, reason)

    # If commits hang or would hang during the copy, degrade or suspend the primary; see the module's docstring.
    unblocking_steps = [suspend_step(primary)] if donor is primary and _are_commits_stuck(primary, situation) else []
    if unblocking_steps and (unread := _find_unread_acknowledger(server, primary, situation)):
        reason = f"the probe of {unread} is late, so it is not known whether commits would wait during the copy; retry"
        return refuse_plan(situation, (), PlanRefusal.VETO, reason)
    if _may_degrade_for_copy(primary, situation) and (
        unblocking_steps or _is_required_acknowledger(server, primary, situation)
    ):
        unblocking_steps = [degrade_step(primary)]
    elif unblocking_steps and not _may_suspend_writes(server, primary, situation):
        reason = (
            f"{primary.key} is the only donor, and no copy completes while its commits wait for a replica: start"
            f" another replica, {_WITHOUT_REPLICA}"
        )
        return refuse_plan(situation, (), PlanRefusal.NO_DONOR, reason)

    if uses_clone:
        steps = [
            make_step(server, StepKind.PREPARE, [InstallPlugin("clone")], source=donor.key),
            make_step(donor, StepKind.PREPARE, [InstallPlugin("clone")]),
            *unblocking_steps,
            make_step(server, StepKind.COPY, clone_operations(donor.key), source=donor.key),
        ]
    else:
        copy_method = BY_AGENTS if agent_donors else situation.cluster.means.rebuild_hook
        steps = [
            make_step(server, StepKind.PREPARE, source=donor.key, subject=copy_method),
            *unblocking_steps,
            make_step(server, StepKind.COPY, source=donor.key, subject=copy_method),
        ]
    return situation.plan(primary.key, steps, NO_PROMOTION, followers=(server.key,))


def needs_backup(server: Instance, cluster: Cluster) -> bool:
    """Return whether a copy may destroy rows that only a server has, under GTIDs that the primary has too."""
    return cluster.role_of(server.key) is not Role.COPYING and cluster.handling_of(server).needs_backup


def get_rebuild_sort_key(snapshot: TopologySnapshot, key: InstanceKey) -> tuple[bool, bool]:
    """Return a key that sorts replicas before their source. Otherwise they would follow its copy with old data."""
    is_followed = any(replica.responds for replica in snapshot.direct_replicas(key))
    return not instance_of(snapshot, key).responds, is_followed


def uses_clone_plugin(dialect: Dialect, policy: Policy) -> bool:
    """Return whether the rebuild of a server uses the clone plugin, and not agents or a hook."""
    return not (dialect.mariadb or dialect.version < _FIRST_CLONE or policy.rebuild_by_hook)


def may_use_agents(server: Instance, policy: Policy) -> bool:
    """Return whether the rebuild of a server prefers a copy by agents to a hook."""
    return dialect_of(server).mariadb and not policy.rebuild_by_hook


def _list_agent_donors(server: Instance, primary: Instance, situation: Situation) -> list[Instance]:
    donors = _list_donors(server, primary, situation) if may_use_agents(server, situation.policy) else []
    return [donor for donor in donors if not why_agents_cannot_copy(server, donor, situation.cluster.means.copy_hosts)]


def why_no_agent_copy(server: Instance, primary: Instance, situation: Situation) -> str | None:
    """Return why agents cannot copy any donor to a server. Return "" if they can, and None if agents do not apply."""
    donors, hosts = _list_donors(server, primary, situation), situation.cluster.means.copy_hosts
    # Agents apply if a donor or the server has one. Donors that have one give the more useful reason.
    donors = [donor for donor in donors if hosts(donor.key)] or (donors if hosts(server.key) else [])
    if not donors or not may_use_agents(server, situation.policy):
        return None
    reasons = [why_agents_cannot_copy(server, donor, hosts) for donor in donors]
    return reasons[0] if all(reasons) else ""


def _why_server_is_needed(server: Instance, primary: Instance, situation: Situation) -> RefusedPlan | None:
    """Return why a cluster cannot do without a server and its data."""
    replicas = situation.snapshot.direct_replicas(server.key)
    is_followed = any(replica.is_replicating for replica in replicas)
    if server.key in (primary.key, *primary.sources) or (server.leads and is_followed):
        return PlanRefusal.VETO, f"{server.key} is a primary, and a primary is never rebuilt"
    if server.cluster_id != primary.cluster_id and (replicas or set(server.sources) - {primary.key}):
        return PlanRefusal.VETO, f"{server.key} belongs to another cluster than {primary.key}"
    if _is_required_acknowledger(server, primary, situation) and not _may_degrade_for_copy(primary, situation):
        remedy = f"add a semi-sync replica, {_WITHOUT_REPLICA}"
        if situation.policy.durability is Durability.SEMI_SYNC and len(situation.servers) == 2:
            remedy = f"drain {server.key} first, which ends that wait, and undrain it afterwards"
        return PlanRefusal.VETO, f"commits on {primary.key} would wait for {server.key} during the copy: {remedy}"
    return None


def commits_prevent_copy(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether a rebuild is refused for as long as the commits of the primary wait for replicas."""
    is_only_donor = len(_list_donors(server, primary, situation)) == 1
    is_stuck = (
        is_only_donor and _are_commits_stuck(primary, situation) and not _may_suspend_writes(server, primary, situation)
    )
    return (is_stuck or _is_required_acknowledger(server, primary, situation)) and not _may_degrade_for_copy(
        primary, situation
    )


def _may_degrade_for_copy(primary: Instance, situation: Situation) -> bool:
    """Return whether commits may continue without a replica during the copy. A second writer forbids that."""
    is_contested = any(member.key != situation.failed for member in situation.cluster.contenders)
    return may_degrade(replace(situation, failed=primary.key)) and not is_contested


def _may_suspend_writes(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether the primary may be read-only during the copy, because no write could complete anyway.

    This needs strict durability, because only then does every reopening restore the semi-sync wait. The primary must
    have no upstream, because an import commits despite `read_only`.
    """
    primary_situation = replace(situation, failed=primary.key)
    if not primary.writable or primary.upstreams or not plan_semi_sync_before_writes(primary_situation, primary):
        return False
    return primary.semi_sync.lacks_replicas and not has_other_acknowledger(primary_situation, server.key)


def _is_required_acknowledger(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether the primary waits for acknowledgements, and would have too few of them without this server."""
    acknowledgers = _list_acknowledgers(primary, situation)
    is_required = server.key in acknowledgers and len(acknowledgers) <= primary.semi_sync.wait_count
    return bool(primary.semi_sync.source_enabled) and is_required


def _list_acknowledgers(primary: Instance, situation: Situation) -> list[InstanceKey]:
    """Return the replicas that acknowledge commits. MariaDB reports that status even while it cannot connect."""
    return [
        replica.key
        for replica in situation.snapshot.direct_replicas(primary.key)
        if replica.responds and replica.semi_sync.replica_status
        if replica.receives_from(primary.key)
    ]


def _find_unread_acknowledger(server: Instance, primary: Instance, situation: Situation) -> InstanceKey | None:
    """Return another replica that the primary may still count on, and whose reading has only become old."""
    others = (replica for replica in situation.snapshot.direct_replicas(primary.key) if replica.key != server.key)
    unread = (replica.key for replica in others if replica.reading.outdated and replica.semi_sync.replica_status)
    return None if primary.semi_sync.lacks_replicas else next(unread, None)


def _are_commits_stuck(primary: Instance, situation: Situation) -> bool:
    """Return whether commits wait long for a missing replica. A clone would delete its recipient's data, and hang."""
    semi_sync = primary.semi_sync
    is_strict = bool(semi_sync.source_status) and (semi_sync.timeout is None or semi_sync.timeout > _SHORT_WAIT)
    return is_strict and len(_list_acknowledgers(primary, situation)) < semi_sync.wait_count


def _list_donors(server: Instance, primary: Instance, situation: Situation) -> list[Instance]:
    """Return the healthy replicas with all of the primary's data, near ones first, and then the primary."""
    if situation.options.primary_donor:
        return [primary]
    replicas = [
        replica
        for replica in situation.snapshot.direct_replicas(primary.key)
        if replica.key != server.key and replica.key not in situation.cluster.hands_off
        if replica.is_replicating and len(replica.channels) == 1
        if replica.has_filters is False and not situation.cluster.drift_of(replica)
        if not (replica.errant_gtid_set or replica.configured_delay)
        if replica.downtime is None and replica.logs_what_it_replicates
        if not (lost_own(replica, primary) or never_sent(replica, primary))
        if not _lacks_writes_of(server, replica, primary)
    ]
    return [*sorted(replicas, key=lambda replica: (replica.data_center != server.data_center, replica.key)), primary]


def _lacks_writes_of(server: Instance, donor: Instance, primary: Instance) -> bool:
    """Return whether a donor has yet to apply transactions of a former primary, whose copy would skip them."""
    return bool(lost_own(replace(donor, server_uuid=server.server_uuid, server_id=server.server_id), primary))


def needs_hook(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether a server would be cloned, and no donor has the version and the address for that."""
    donors = _list_donors(server, primary, situation)
    return uses_clone_plugin(dialect_of(server), situation.policy) and not any(
        _can_clone(server, donor) for donor in donors
    )


def _can_clone(server: Instance, donor: Instance) -> bool:
    """Return whether a donor suits CLONE, which accepts no IPv6 address (error 3869), but a name that has one."""
    return ":" not in donor.key.host and _has_clonable_version(server, donor)


def _has_clonable_version(server: Instance, donor: Instance) -> bool:
    older, newer = sorted((dialect_of(server).version, dialect_of(donor).version))
    return older == newer or (older[:2] == newer[:2] and older >= _CLONES_WITHIN_SERIES)
