"""Plans for servers that came back: a former primary, a lost replica, a restarted primary. Pure.

A former primary or a lost replica becomes a replica of the current primary:

- It has no errant transactions: replication is configured and started.
- It has errant transactions, but none was acknowledged to a client: policy decides whether it stays detached, whether
  the current primary writes empty transactions with these GTIDs, or whether it becomes a clone of a healthy instance.
- Some of them may have been acknowledged: it stays detached and read-only, and an operator decides. Data that a client
  may expect is never discarded.

Servers should start read-only, because a server that was down cannot know whether it was replaced. So primacy must make
a restarted primary writable if it was not. This is done only if the directory names this server, and the state of the
other servers of the cluster is consistent with that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.durability import before_writes
from services.recovery.core.model.plan import (
    NO_PROMOTION,
    ExtraTransactions,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
)
from services.recovery.core.model.recovery import Record
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, step_on
from services.recovery.core.operations import MAX_INJECTED, InjectEmpty, PersistReadOnly, SetReadOnly
from services.recovery.core.plan.failover import refused
from services.recovery.core.plan.steps import fence_step
from services.recovery.core.positions import executed, missing, purged
from services.recovery.core.replicate_from import why_not_replicate_from
from services.recovery.core.safety.loss import flushes_each_commit
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.situation import Situation, instance_of, silence
from services.shared.mysql.extra_transactions import extra_of
from services.shared.mysql.gtid import GtidSet, MysqlGtidSet
from services.shared.registry.policy import RejoinExtra
from services.shared.topology.instance import LOST_IN_RECOVERY, Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.sources import upstream_of

Obstacle = tuple[PlanRefusal, str]


def plan_rejoin(situation: Situation) -> Plan:
    """Plan how an instance becomes a replica of the current primary, the target of the situation."""
    former = situation.primary
    present = instance_of(situation.snapshot, situation.target) if situation.target is not None else None
    obstacle = _why_not_now(former, present, situation)
    if obstacle is not None or present is None:
        return refused(situation, (), *(obstacle or (PlanRefusal.PRIMARY_NOT_FOUND, "")))
    extra = extra_of(former, present)
    if extra is None:
        reason = f"the errant transactions of {former.key}, which {present.key} lacks, cannot be determined"
        return refused(situation, (), PlanRefusal.QUARANTINED, reason)
    if not extra:
        return _without_extra(situation, former, present)
    return _with_extra(situation, former, present, extra)


def _why_not_now(former: Instance, present: Instance | None, situation: Situation) -> Obstacle | None:
    if present is None:
        return PlanRefusal.PRIMARY_NOT_FOUND, "the current primary of its cluster is not known"
    if former.key == present.key:
        return PlanRefusal.NOTHING_TO_DO, f"{former.key} is the current primary"
    if silent := silence(former):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{former.key} {silent}"
    if not present.reading.last_check_valid or present.read_only is not False:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{present.key}, the current primary, is not writable"
    if present.key in former.sources and former.replicating and former.read_only:
        return PlanRefusal.NOTHING_TO_DO, f"{former.key} already replicates from {present.key}"
    if len(former.channels) > 1:
        return (
            PlanRefusal.NOT_SUPPORTED,
            f"{former.key} has several replication channels: re-point the right one by hand",
        )
    for source in former.sources:
        if only_copy := why_only_copy(former, source, [present]):
            return PlanRefusal.QUARANTINED, only_copy
    objection = why_not_replicate_from(former, present, situation.policy)
    if objection:
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{former.key} cannot replicate from {present.key}: {objection}"
    return None


def _without_extra(situation: Situation, former: Instance, present: Instance) -> Plan:
    gone, has = purged(present), executed(former)
    lacks = missing(gone, has) if gone is not None and has is not None else gone
    if not lacks:
        return _of(situation, [_attach(former, present)], "it has no errant transactions")
    if situation.policy.rejoin_extra is RejoinExtra.CLONE:
        return _clone(situation, former, present, ExtraTransactions())
    reason = (
        f"{present.key} has purged {lacks}, which {former.key} lacks: "
        "restore it from a backup, or set rejoin_extra to clone"
    )
    return refused(situation, (), PlanRefusal.NOWHERE_TO_RELOCATE, reason)


def _with_extra(situation: Situation, former: Instance, present: Instance, extra: GtidSet) -> Plan:
    known = situation.extra or ExtraTransactions(unknown=str(extra))
    harmless = type(extra).parse(known.never_acknowledged)
    if isinstance(harmless, MysqlGtidSet):  # Those of others may still arrive: an empty one would take their place.
        harmless = harmless.only_uuids((former.server_uuid,))
    doubtful = missing(extra, harmless)
    if doubtful:
        why = f" ({known.reason})" if known.reason else ""
        reason = (
            f"{former.key} has {doubtful}, which {present.key} lacks and clients may have seen committed{why}; "
            f"it stays detached: compare its data, or export them with "
            f"`mysqlbinlog --read-from-remote-server --include-gtids='{doubtful}'`, then restore it from a backup"
        )
        return refused(situation, (), PlanRefusal.QUARANTINED, reason)
    given_up = ExtraTransactions(never_acknowledged=str(extra), reason=known.reason)
    match situation.policy.rejoin_extra:
        case RejoinExtra.CLONE:
            return _clone(situation, former, present, given_up)
        case RejoinExtra.INJECT_EMPTY:
            return _inject(situation, former, present, extra)
        case _:
            reason = (
                f"{former.key} has {extra}, which {present.key} lacks and which were never acknowledged to a client; "
                "set rejoin_extra to inject_empty or clone"
            )
            return refused(situation, (), PlanRefusal.QUARANTINED, reason)


def _attach(former: Instance, present: Instance) -> Step:
    sent = sequences.attach_shown(former, present.key)
    return step_on(former, StepKind.ATTACH, sent, source=present.key)


def _inject(situation: Situation, former: Instance, present: Instance, extra: GtidSet) -> Plan:
    if not isinstance(extra, MysqlGtidSet):
        reason = "MariaDB cannot inject empty transactions for the GTIDs of other servers: restore it from a backup"
        return refused(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
    if extra.count() > MAX_INJECTED:
        reason = f"{extra.count()} transactions exceed the limit of {MAX_INJECTED} empty transactions: clone it"
        return refused(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
    sent = map(InjectEmpty, extra.each())
    inject = step_on(present, StepKind.INJECT, sent)
    proof = f"{extra} were never acknowledged; {former.key} keeps their changes, which no other server has"
    attach = _attach(former, present)
    return _of(situation, (inject, attach), proof)


def _clone(situation: Situation, former: Instance, present: Instance, given_up: ExtraTransactions) -> Plan:
    if former.flavor is not Flavor.MYSQL:
        reason = "only MySQL has the clone plugin: restore it from a backup"
        return refused(situation, (), PlanRefusal.NOT_SUPPORTED, reason)
    donor = _donor(situation, former, present)
    if donor is None:
        reason = f"no healthy instance with the version of {former.key} ({former.version}) can be the clone donor"
        return refused(situation, (), PlanRefusal.NO_DONOR, reason)
    attach = _attach(former, present)
    clone = step_on(former, StepKind.CLONE, sequences.clone(donor.key), source=donor.key)
    gone = f"{given_up.never_acknowledged} were never acknowledged; " if given_up.never_acknowledged else ""
    attach = replace(attach, operations=(*attach.operations, PersistReadOnly(False)))
    return _of(
        situation,
        (clone, fence_step(former), attach),
        f"{gone}all data of {former.key} is replaced by a copy of {donor.key}",
    )


def _donor(situation: Situation, former: Instance, present: Instance) -> Instance | None:
    """Return the clone donor: a healthy replica of the current primary, near ones first; else the primary itself."""
    replicas = situation.snapshot.direct_replicas(present.key)
    fit = [server for server in (*replicas, present) if server.key != former.key and _may_donate(server, former)]
    return min(
        fit,
        key=lambda server: (server.key == present.key, server.data_center != former.data_center, server.key),
        default=None,
    )


def _may_donate(donor: Instance, former: Instance) -> bool:
    healthy = donor.reading.last_check_valid and (donor.replicating or not donor.channels_in_use)
    return healthy and donor.flavor is former.flavor and donor.version == former.version


def _of(situation: Situation, steps: Sequence[Step], proof: str) -> Plan:
    assert situation.target is not None
    loss = Loss(LossState.PROVEN_NONE, proof=proof)
    return situation.plan(situation.target, steps, loss, followers=(situation.failed,))


def plan_writable(situation: Situation) -> Plan:
    """Plan to make a read-only primary writable, whether it has restarted or not."""
    primary, restarted = situation.primary, situation.kind is RecoveryKind.RESTARTED_PRIMARY
    setting = "reopen_restarted_primary" if restarted else "recover_read_only_primary"
    if not getattr(situation.policy, setting):
        return refused(situation, (), PlanRefusal.NOT_ENABLED, f"{setting} is off")
    if silent := silence(primary):
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} {silent}")
    if primary.read_only is not True:
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"{primary.key} is not read-only")
    doubt = why_role_moved(situation)
    if doubt:
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, doubt)
    writable = step_on(primary, StepKind.MAKE_WRITABLE, (*before_writes(situation, primary), SetReadOnly(False)))
    loss = _loss(primary) if restarted else NO_PROMOTION
    return situation.plan(primary.key, [writable], loss)


def why_role_moved(situation: Situation) -> str:
    """Return why a read-only server no longer has the role of the primary; empty if it has."""
    primary = situation.primary
    if primary.sources:
        return f"{primary.key} replicates from {primary.sources[0]}"
    replicas = (member for member in situation.cluster if member.sources and member.reading.last_check_valid)
    tops = {_top_of(replica.key, situation.snapshot) for replica in replicas}
    if tops and primary.key not in tops:
        return f"the replicas of its cluster replicate from {', '.join(map(str, sorted(tops)))}"
    return ""


def _top_of(key: InstanceKey, snapshot: TopologySnapshot) -> InstanceKey:
    seen = {key}
    while (instance := snapshot.instances.get(key)) is not None and instance.sources:
        key = instance.sources[0]
        if key in seen:
            break
        seen.add(key)
    return key


def _loss(primary: Instance) -> Loss:
    """Return what the restart may have lost: without a flush at each commit, the last transactions may be gone."""
    if flushes_each_commit(primary):
        return Loss(
            LossState.PROVEN_NONE, "", "it flushes each commit, and no other server has transactions that it lacks"
        )
    return Loss(LossState.UNKNOWN, "", "it is not known to flush each commit: it may have lost the last ones")


OWNER: Final = "primacy"
"""Owner of these downtimes."""
REASON: Final = LOST_IN_RECOVERY
"""Reason of these downtimes; only downtimes with this reason are ended automatically."""
SETTLED: Final = timedelta(minutes=1)
"""A lost replica that replicates this long after its recovery is considered healthy."""


def recovered_replicas(snapshot: TopologySnapshot, records: Iterable[Record], now: datetime) -> list[InstanceKey]:
    """Return the lost replicas whose downtime can end, by endpoint: they replicate again, or are the primary now."""
    settled: dict[InstanceKey, datetime] = {}
    for record in records:
        for key in record.recovery.lost_replicas:
            until = (record.close_time or now) + SETTLED
            settled[key] = max(until, settled.get(key, until))
    well = (
        instance.key
        for instance in snapshot.instances.values()
        if in_our_downtime(instance) and _is_well(instance, snapshot)
    )
    return sorted(key for key in well if now >= settled.get(key, now))


def in_our_downtime(instance: Instance) -> bool:
    """Return whether an instance is in downtime because a recovery lost it, not by request."""
    downtime = instance.downtime
    return downtime is not None and (downtime.owner, downtime.reason) == (OWNER, REASON)


def _is_well(instance: Instance, snapshot: TopologySnapshot) -> bool:
    """Return whether a replica receives from the primary: its threads may also run with a former primary as source."""
    if instance.leads:
        return True
    cluster = snapshot.clusters.get(instance.cluster_id)
    primary = snapshot.at(cluster.primary) if cluster is not None and cluster.primary is not None else None
    if primary is None or not instance.reading.last_check_valid or not instance.replicating:
        return False
    return upstream_of(instance, snapshot.at).includes(primary)
