"""Replaces the data of a server with a copy: whether that is allowed, from which donor, and by which means. Pure."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.drift import rewound
from services.recovery.core.cluster.situation import Situation, instance_of
from services.recovery.core.model import sequences
from services.recovery.core.model.operations import InstallPlugin, dialect_of
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.recovery import PREEMPTED_BY
from services.recovery.core.model.step import Step, StepKind, StepState, step_on
from services.recovery.core.procedures.discarded_gtids import record_log_readers
from services.recovery.core.procedures.fence import fence, fence_and_compare, require
from services.recovery.core.procedures.reconcile import outranks_copy
from services.recovery.core.procedures.refusals import RefusedPlan, refused
from services.recovery.core.procedures.rejoin import attach, why_not_attach
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.degradation import may_degrade
from services.recovery.core.safety.durability import before_writes, has_other_acknowledger
from services.recovery.core.safety.loss import is_unacknowledged_surplus
from services.recovery.core.servers.copies import (
    BY_AGENTS,
    why_agents_cannot_copy,
)
from services.recovery.core.servers.inventory import Inventory, why_not_cloned
from services.recovery.core.servers.replicate_from import configured_delay, has_filters
from services.recovery.core.steps.configure import degrade_step
from services.recovery.core.steps.rebuild import (
    CompareCommand,
    ExportCommand,
    InventoryResult,
    clone_operations,
)
from services.recovery.core.steps.suspend import suspend_step
from services.recovery.core.steps.verify import verify_step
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
from services.shared.mysql.gtid import MysqlGtidSet
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot

_SHORT_WAIT: Final = timedelta(minutes=1)
_WITHOUT_REPLICA: Final = "set `--degrade-after` in a strict policy, or lower the durability until the rebuild ends"
_FIRST_CLONE: Final = (8, 0, 17)
_CLONES_WITHIN_SERIES: Final = (8, 0, 37)
"""Older versions clone only from exactly the same version."""


def rebuild(run: Run) -> Procedure[None]:
    """Replace the data of a server with a copy, and attach it. Nothing is deleted before the export has succeeded."""
    record_log_readers(run)
    server = run.recovery.failed
    try:
        inventory = None if run.is_done(StepKind.COPY) else (yield from _export_and_copy(run))
        yield from fence(run)
        yield from _compare_copy(run, inventory)
        yield from require(verify_step(run.recovery.successor))
        # A backup may end with a writer that the primary no longer knows, so only a proven difference counts.
        extra = _errant(run)
        if errant := extra.transactions if isinstance(extra, Has) else written_as_replica(run.subject, run.successor):
            clients = f"if privileged clients write to {server}, stop them first"
            raise Abort(f"after the copy it has {errant}, which {run.successor.key} lacks; {clients}")
        yield from attach(run)
    except Abort as abort:
        if run.recovery.begun_copy is None:
            raise
        if run.recovery.begun_copy.subject and not run.recovery.cancelled_by.startswith(PREEMPTED_BY):
            yield from _detach_uncompared(run)
        state = "" if run.is_done(StepKind.COPY) else "its data may be gone: "
        raise Abort(f"{abort}; {state}a further rebuild copies it again") from None


def _plan_of(run: Run) -> Plan:
    primary = run.recovery.successor
    return plan_rebuild(run.situation(target=primary, rebuild_hook=run.rebuild_hook, copy_hosts=run.copy_hosts))


def _export_and_copy(run: Run) -> Procedure[Inventory | None]:
    """Replace the data, and return the tables that the donor had before; None in a dry run."""
    if _plan_of(run).refusal is PlanRefusal.QUARANTINED:  # Its relay log may be newer than the primary's reading.
        yield from require(verify_step(run.recovery.successor))
    *preparations, copy = run.accept(_plan_of(run)).steps
    listing = yield from require(Step(0, StepKind.INVENTORY, copy.source))
    inventory = listing.inventory if isinstance(listing, InventoryResult) else None
    if inventory is not None and not copy.subject and (reason := why_not_cloned(inventory.engines)):
        run.accept(refused(run.situation(), (), PlanRefusal.NOT_SUPPORTED, reason))
    for step in (step for step in preparations if step.kind is StepKind.PREPARE):
        yield from require(step)

    # The record keeps the comparison from before a former leader's copy, which may have deleted the transactions.
    yield from fence(run) if run.recovery.last_step(StepKind.COPY) else fence_and_compare(run)
    exported, position = _errant(run), run.subject.executed_gtid_set
    is_limited = run.options.only_unacknowledged and not run.recovery.last_step(StepKind.COPY)
    if is_limited and not is_unacknowledged_surplus(exported, run.cluster.record_at(run.recovery.failed)):
        raise Abort("it has further errant transactions, which clients may have seen committed")
    if run.subject.cluster_id == run.successor.cluster_id:  # Any other server was checked to be blank.
        step, record = Step(0, StepKind.EXPORT, run.recovery.failed), run.cluster.record_at(run.recovery.failed)
        yield from require(ExportCommand(step, rewound=rewound(record), rewind_id=record.rewind_id) if record else step)

    for step in (step for step in preparations if step.kind is StepKind.CONFIGURE):
        yield from require(step)
    yield from _detach(run)
    yield from fence(run)
    yield from require(verify_step(run.recovery.successor))
    errant = _errant(run)
    has_moved = isinstance(errant, Unknown) and run.subject.executed_gtid_set != position
    if has_moved or (isinstance(errant, Has) and errant != exported):
        raise Abort("its errant transactions have changed during the export; a further rebuild repeats it")
    for step in (step for step in preparations if step.kind is StepKind.SUSPEND):
        if (result := (yield from execute(step))).state not in (StepState.DONE, StepState.SKIPPED):
            raise Abort(f"the writes of {step.instance} were not suspended: {result.error}")
    yield from require(copy)
    return inventory


def _compare_copy(run: Run, inventory: Inventory | None) -> Procedure[None]:
    """Check the tables of a fenced copy. It may have the channel of its donor, which a faulty one must not keep."""
    copy = run.recovery.begun_copy
    assert copy is not None
    if run.is_done(StepKind.COMPARE):
        return
    if run.subject.channels:
        yield from _detach(run)
        yield from fence(run)
    step = Step(0, StepKind.COMPARE, run.recovery.failed, source=copy.source)
    yield from require(CompareCommand(step, is_clone=not copy.subject, donor=inventory))


def _detach(run: Run) -> Procedure[None]:
    """Remove the channels of the server: it is then no candidate of a failover, and acknowledges nothing."""
    if operations := sequences.remove_channels(run.subject):
        yield from require(step_on(run.subject, StepKind.DETACH, operations))


def _detach_uncompared(run: Run) -> Procedure[None]:
    """Remove a channel that a failed hook has started, if possible: a server that replicates counts as repaired."""
    if run.recovery.last_step(StepKind.COMPARE) is None:
        with suppress(Abort):
            yield from fence(run)
            yield from _detach(run)


def _errant(run: Run) -> Comparison:
    """Return what only the server has; MySQL sends a commit to replicas before it counts as executed."""
    match compare(run.situation().as_writer(run.subject), run.successor):
        case Has(MysqlGtidSet() as transactions):
            return Has(errant) if (errant := transactions.without_uuids([run.successor.server_uuid])) else Same()
        case comparison:
            return comparison


def plan_rebuild(situation: Situation) -> Plan:
    """Return the steps that prepare the servers, followed by the copy; the situation's target is the primary."""
    if situation.target is None:
        reason = f"the primary for {situation.failed} is not known; for a blank server, name a cluster with --cluster"
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_FOUND, reason)
    server, primary = situation.subject, instance_of(situation.snapshot, situation.target)
    if refusal := _why_needed(server, primary, situation) or why_not_attach(server, primary, situation):
        return refused(situation, (), *refusal)
    if situation.automatic and needs_backup(server, situation.cluster):
        drift = drift_text(situation.cluster.drift_of(server), server.key)
        return refused(situation, (), PlanRefusal.VETO, f"{drift}, and no export finds the rows that differ")
    if situation.automatic and outranks_copy(replace(situation, failed=primary.key), server.key):
        return refused(situation, (), PlanRefusal.VETO, f"the durability of {primary.key} is reconciled first")

    clones = is_cloned(dialect_of(server), situation.policy)
    agent_donors = _agent_donors(server, primary, situation)
    if not (clones or agent_donors or situation.rebuild_hook):
        if obstacle := agent_obstacle(server, primary, situation):
            return refused(situation, (), PlanRefusal.NOT_SUPPORTED, f"{server.key} cannot be copied: {obstacle}")
        agents = " or agents that allow copies" if may_use_agents(server, situation.policy) else ""
        reason = (
            f"the copy to {server.key} needs a `rebuild` hook{agents}, see docs/how-to/rebuild.md; or restore it from"
            f" a backup after an export of its errant transactions, and then rejoin it"
        )
        return refused(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
    donors = agent_donors or _donors(server, primary, situation)
    if (donor := next((donor for donor in donors if not clones or _can_clone(server, donor)), None)) is None:
        by_hook = "set --rebuild-by-hook in its policy" if situation.rebuild_hook else "use a `rebuild` hook"
        reason = (
            f"no healthy server has a version from which {server.key} ({server.version}) can be cloned: run that"
            f" version on another replica, or {primary.version} on {server.key}, or {by_hook}"
        )
        return refused(situation, (), PlanRefusal.NO_DONOR, reason)

    unblocking = [suspend_step(primary)] if donor is primary and _commits_wait(primary, situation) else []
    if _may_degrade(primary, situation) and (unblocking or _is_awaited(server, primary, situation)):
        unblocking = [degrade_step(primary)]
    elif unblocking and not _may_suspend(server, primary, situation):
        reason = (
            f"{primary.key} is the only donor, and no copy completes while its commits wait for a replica: start"
            f" another replica, {_WITHOUT_REPLICA}"
        )
        return refused(situation, (), PlanRefusal.NO_DONOR, reason)

    if clones:
        steps = [
            step_on(server, StepKind.PREPARE, [InstallPlugin("clone")], source=donor.key),
            step_on(donor, StepKind.PREPARE, [InstallPlugin("clone")]),
            *unblocking,
            step_on(server, StepKind.COPY, clone_operations(donor.key), source=donor.key),
        ]
    else:
        means = BY_AGENTS if agent_donors else situation.rebuild_hook
        steps = [
            step_on(server, StepKind.PREPARE, source=donor.key, subject=means),
            *unblocking,
            step_on(server, StepKind.COPY, source=donor.key, subject=means),
        ]
    return situation.plan(primary.key, steps, NO_PROMOTION, followers=(server.key,))


def needs_backup(server: Instance, cluster: Cluster) -> bool:
    """Return whether a copy may destroy rows that only a server has, under GTIDs that the primary has too."""
    return cluster.role_of(server.key) is not Role.COPYING and cluster.handling_of(server).needs_backup


def rebuild_order(snapshot: TopologySnapshot, key: InstanceKey) -> tuple[bool, bool]:
    """Return a sort key: replicas come before their source, whose copy they would follow with their old data."""
    is_followed = any(replica.reading.last_check_valid for replica in snapshot.direct_replicas(key))
    return not instance_of(snapshot, key).reading.last_check_valid, is_followed


def is_cloned(dialect: Dialect, policy: Policy) -> bool:
    """Return whether the rebuild of a server uses the clone plugin, and not agents or a hook."""
    return not (dialect.mariadb or dialect.version < _FIRST_CLONE or policy.rebuild_by_hook)


def may_use_agents(server: Instance, policy: Policy) -> bool:
    """Return whether the rebuild of a server prefers a copy by agents to a hook."""
    return dialect_of(server).mariadb and not policy.rebuild_by_hook


def _agent_donors(server: Instance, primary: Instance, situation: Situation) -> list[Instance]:
    donors = _donors(server, primary, situation) if may_use_agents(server, situation.policy) else []
    return [donor for donor in donors if not why_agents_cannot_copy(server, donor, situation.copy_hosts)]


def agent_obstacle(server: Instance, primary: Instance, situation: Situation) -> str | None:
    """Return why agents cannot copy any donor to a server; empty if they can, and None if they are not meant to."""
    donors, hosts = _donors(server, primary, situation), situation.copy_hosts
    donors = [donor for donor in donors if hosts(donor.key)] or (donors if hosts(server.key) else [])
    if not donors or not may_use_agents(server, situation.policy):
        return None
    reasons = [why_agents_cannot_copy(server, donor, hosts) for donor in donors]
    return reasons[0] if all(reasons) else ""


def _why_needed(server: Instance, primary: Instance, situation: Situation) -> RefusedPlan | None:
    """Return why a cluster cannot do without a server and its data."""
    replicas = situation.snapshot.direct_replicas(server.key)
    is_followed = any(replica.reading.last_check_valid and replica.replicating for replica in replicas)
    if server.key in (primary.key, *primary.sources) or (server.leads and is_followed):
        return PlanRefusal.VETO, f"{server.key} is a primary, and a primary is never rebuilt"
    if server.cluster_id != primary.cluster_id and (replicas or set(server.sources) - {primary.key}):
        return PlanRefusal.VETO, f"{server.key} belongs to another cluster than {primary.key}"
    if _is_awaited(server, primary, situation) and not _may_degrade(primary, situation):
        remedy = f"add a semi-sync replica, {_WITHOUT_REPLICA}"
        if situation.policy.durability is Durability.SEMI_SYNC and len(situation.servers) == 2:
            remedy = f"drain {server.key} first, which ends that wait, and undrain it afterwards"
        return PlanRefusal.VETO, f"commits on {primary.key} would wait for {server.key} during the copy: {remedy}"
    return None


def commits_prevent_copy(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether a rebuild is refused for as long as the commits of the primary wait for replicas."""
    is_only_donor = len(_donors(server, primary, situation)) == 1
    is_stuck = is_only_donor and _commits_wait(primary, situation) and not _may_suspend(server, primary, situation)
    return (is_stuck or _is_awaited(server, primary, situation)) and not _may_degrade(primary, situation)


def _may_degrade(primary: Instance, situation: Situation) -> bool:
    """Return whether commits may continue without a replica during the copy; a second writer forbids that."""
    is_contested = any(member.key != situation.failed for member in situation.cluster.contenders)
    return may_degrade(replace(situation, failed=primary.key)) and not is_contested


def _may_suspend(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether a primary whose commits wait may be read-only for a copy: no write could complete before its end.

    Only under a strict durability does every reopening restore the wait. An import would commit despite `read_only`.
    """
    of_primary = replace(situation, failed=primary.key)
    if not primary.writable or primary.upstreams or not before_writes(of_primary, primary):
        return False
    return primary.semi_sync.lacks_replicas and not has_other_acknowledger(of_primary, server.key)


def _is_awaited(server: Instance, primary: Instance, situation: Situation) -> bool:
    acknowledging = _acknowledging(primary, situation)
    is_required = server.key in acknowledging and len(acknowledging) <= (primary.semi_sync.wait_for_replica_count or 1)
    return bool(primary.semi_sync.source_enabled) and is_required


def _acknowledging(primary: Instance, situation: Situation) -> list[InstanceKey]:
    """Return the replicas that acknowledge commits. MariaDB reports that status even while it cannot connect."""
    return [
        replica.key
        for replica in situation.snapshot.direct_replicas(primary.key)
        if replica.reading.last_check_valid and replica.semi_sync.replica_status
        if any(channel.source == primary.key and channel.io_state is ThreadState.ON for channel in replica.channels)
    ]


def _commits_wait(primary: Instance, situation: Situation) -> bool:
    """Return whether commits wait for long. A clone then hangs, after it has deleted the data of its recipient."""
    semi_sync = primary.semi_sync
    is_strict = bool(semi_sync.source_status) and (semi_sync.timeout is None or semi_sync.timeout > _SHORT_WAIT)
    return is_strict and len(_acknowledging(primary, situation)) < (semi_sync.wait_for_replica_count or 1)


def _donors(server: Instance, primary: Instance, situation: Situation) -> list[Instance]:
    """Return the healthy replicas with all of the primary's data, near ones first, and then the primary."""
    if situation.primary_donor:
        return [primary]
    replicas = [
        replica
        for replica in situation.snapshot.direct_replicas(primary.key)
        if replica.key != server.key and replica.key not in situation.cluster.hands_off
        if replica.reading.last_check_valid and replica.replicating and len(replica.channels) == 1
        if has_filters(replica) is False and not situation.cluster.drift_of(replica)
        if not (replica.errant_gtid_set or configured_delay(replica))
        if replica.downtime is None and replica.log_replica_updates
        if not (lost_own(replica, primary) or never_sent(replica, primary))
    ]
    return [*sorted(replicas, key=lambda replica: (replica.data_center != server.data_center, replica.key)), primary]


def needs_hook(server: Instance, primary: Instance, situation: Situation) -> bool:
    """Return whether a server would be cloned, and no donor has a version for that."""
    donors = _donors(server, primary, situation)
    return is_cloned(dialect_of(server), situation.policy) and not any(_can_clone(server, donor) for donor in donors)


def _can_clone(server: Instance, donor: Instance) -> bool:
    older, newer = sorted((dialect_of(server).version, dialect_of(donor).version))
    return older == newer or (older[:2] == newer[:2] and older >= _CLONES_WITHIN_SERIES)
