"""Plans for servers that came back: a former primary, a lost replica, a restarted primary. Pure.

A former primary or a lost replica becomes a replica of the current primary only if it has no errant transactions.
Otherwise its rows differ, so it stays detached and read-only until it is rebuilt: see `rebuild.py`.

Servers should start read-only, because a server that was down cannot know whether it was replaced. So primacy must make
a restarted primary writable if the record of its cluster still names it.
"""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core import sequences
from services.recovery.core.durability import before_writes
from services.recovery.core.model.plan import (
    NO_PROMOTION,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
)
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, step_on
from services.recovery.core.operations import SetReadOnly
from services.recovery.core.plan.failover import refused
from services.recovery.core.replicate_from import why_not_replicate_from
from services.recovery.core.safety.loss import flushes_each_commit, is_same_classification
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.recovery.core.situation import Situation, instance_of, silence
from services.shared.mysql.extra_transactions import extra_of, why_cannot_catch_up
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

Obstacle = tuple[PlanRefusal, str]


def plan_rejoin(situation: Situation) -> Plan:
    """Plan how an instance becomes a replica of the current primary, the target of the situation."""
    if situation.target is None:
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_FOUND, "the current primary of its cluster is not known")
    server, primary = situation.primary, instance_of(situation.snapshot, situation.target)
    if server.key == primary.key:
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"{server.key} is the current primary")
    if primary.key in server.sources and server.replicating and server.read_only and not silence(server):
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"{server.key} already replicates from {primary.key}")
    if obstacle := why_not_attach(server, primary, situation) or _why_data_differs(server, primary, situation):
        return refused(situation, (), *obstacle)
    loss = Loss(LossState.PROVEN_NONE, proof="it has no errant transactions")
    return situation.plan(primary.key, [attach_step(server, primary.key)], loss, followers=(server.key,))


def why_not_attach(server: Instance, primary: Instance, situation: Situation) -> Obstacle | None:
    """Return why a server cannot become a replica of the primary now, whatever is in its tables."""
    if silent := silence(server):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{server.key} {silent}"
    if not primary.reading.last_check_valid or primary.read_only is not False:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key}, the current primary, is not writable"
    if len(server.channels) > 1:
        return (
            PlanRefusal.NOT_SUPPORTED,
            f"{server.key} has several replication channels: re-point the right one by hand",
        )
    if server.group is not None:
        return PlanRefusal.NOT_SUPPORTED, f"{server.key} is a member of a group, which provides its data"
    if server.flavor is not primary.flavor or "OFF" in (server.gtid_mode.upper(), primary.gtid_mode.upper()):
        return PlanRefusal.NOT_SUPPORTED, f"{server.key} and {primary.key} have no comparable GTIDs: attach it by hand"
    for rewound in (primary, server) if situation.automatic or situation.kind is RecoveryKind.REBUILD else ():
        if rewound.rewind is not None and rewound.rewind.reused:
            return PlanRefusal.VETO, (
                f"{rewound.key} has used GTIDs a second time, so no comparison or export finds all rows that only"
                f" {server.key} has: back it up, then `primacy acknowledge --rewind {rewound.key} --comment WHY`"
            )
    for source in server.sources:
        if only_copy := why_only_copy(server, source, [primary]):
            return PlanRefusal.QUARANTINED, only_copy
    if objection := why_not_replicate_from(server, primary, situation.policy):
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{server.key} cannot replicate from {primary.key}: {objection}"
    return None


def _why_data_differs(server: Instance, primary: Instance, situation: Situation) -> Obstacle | None:
    extra, known, rebuild = extra_of(server, primary), situation.extra, f"`primacy rebuild {server.key}`"
    if extra is None:
        reason = f"the errant transactions of {server.key}, which {primary.key} lacks, cannot be determined"
        return PlanRefusal.QUARANTINED, f"{reason}: {rebuild}"
    if extra:
        is_harmless = known is not None and known.harmless and is_same_classification(known, extra)
        seen = "which were never acknowledged to a client" if is_harmless else "clients may have seen committed"
        return PlanRefusal.QUARANTINED, (
            f"{server.key} has {extra}, which {primary.key} lacks and {seen}; it stays detached:"
            f" {rebuild} exports them and replaces its data"
        )
    # A new installation has the server ID of the member that it replaces, so it would skip its transactions, too.
    if reason := why_cannot_catch_up(replace(server, server_uuid=situation.failed_uuid or server.server_uuid), primary):
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{reason}: {rebuild}"
    return None


def attach_step(server: Instance, primary: InstanceKey) -> Step:
    return step_on(server, StepKind.ATTACH, sequences.attach_shown(server, primary), source=primary)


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
    if primary.group is not None:
        reason = f"{primary.key} is a member of a group, which decides where writes are accepted"
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, reason)
    # A power cut can restore the channel that a promotion has removed. That of a co-primary stays.
    sources = [instance_of(situation.snapshot, source) for source in primary.sources]
    partner = next((source.key for source in sources if restarted and primary.key in source.sources), None)
    for source in sources:
        is_member = source.key in (situation.former_primaries or ()) or not silence(source)
        is_restored = restarted and is_member and source.cluster_id == primary.cluster_id and partner is None
        if not is_restored and source.key != partner:
            return refused(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} replicates from {source.key}")
    operations = (*before_writes(situation, primary), SetReadOnly(False))
    steps = [step_on(primary, StepKind.MAKE_WRITABLE, operations, source=partner)]
    if sources and partner is None:
        steps.insert(0, step_on(primary, StepKind.DETACH, sequences.remove_channels(primary)))
    return situation.plan(primary.key, steps, _loss(primary) if restarted else NO_PROMOTION)


def _loss(primary: Instance) -> Loss:
    """Return what the restart may have lost: without a flush at each commit, the last transactions may be gone."""
    if flushes_each_commit(primary):
        return Loss(
            LossState.PROVEN_NONE, "", "it flushes each commit, and no other server has transactions that it lacks"
        )
    return Loss(LossState.UNKNOWN, "", "it is not known to flush each commit: it may have lost the last ones")
