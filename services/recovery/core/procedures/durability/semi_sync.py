"""Computes the semi-sync settings that each server should have. Pure.

The policy's *durability* is its semi-sync mode. *Strict* durability is semi-sync without a timeout. An *acknowledger*
is a replica that sends semi-sync acknowledgements. See `docs/how-to/durability.md`.

Every recovery that sets semi-sync, such as a promotion or a rejoin, takes the settings from `choose_semi_sync`.
"""

from collections.abc import Iterable
from copy import replace
from datetime import timedelta
from typing import Final

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Degrade, SetSemiSync
from services.recovery.core.model.step import StepKind
from services.recovery.core.procedures.candidates.outcome import ReplicaSet, why_no_acknowledger
from services.recovery.core.procedures.candidates.worst_case import WeaknessKind, find_weaknesses, level_positions
from services.recovery.core.safety.in_sync import (
    has_restarted_or_changed_role,
)
from services.shared.registry.durability import (
    AFTER_SYNC,
    is_endless,
    never_falls_back,
)
from services.shared.registry.policy import DEFAULT_DEGRADE_AFTER, Durability, LossRule
from services.shared.topology.channel import UpstreamState
from services.shared.topology.convert import key_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import SemiSync
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered

FOREVER: Final = timedelta(days=3650)
FIRST_SAFE_SEMI_SYNC: Final = "5.7.23"
STOCK_TIMEOUT: Final = timedelta(seconds=10)
_RECOMMENDATION: Final = (
    f"with a strict durability and `--degrade-after {DEFAULT_DEGRADE_AFTER.seconds}s`, a failover loses nothing and"
    " commits continue without a replica, but such writes have only one copy"
)


def get_enforced_durability(situation: Situation) -> Durability | None:
    """Return the policy's durability for a cluster; None if none is set, or it cannot apply there."""
    return None if why_unsupported(situation) else situation.policy.durability


def why_unsupported(situation: Situation) -> str:
    """Return why primacy leaves the semi-sync settings of a cluster alone; empty if it may manage them.

    A fleet-wide policy of semi-sync without a timeout would block all commits in a cluster without a suitable replica.
    The replicas are no longer checked once that mode has been in force in the cluster.
    """
    primary, policy = situation.primary, situation.policy
    if primary.group is not None:
        return f"{primary.key} belongs to a Galera cluster or a replication group, which confirms commits itself"
    if policy.durability is None or situation.cluster.remembered.strict:
        return ""
    is_like_a_pair = policy.is_strict and any(
        replica.key in primary.sources and replica.read_only for replica in situation.direct_replicas
    )
    # A switchover gives the primary a channel.
    if primary.co_primary and not (is_like_a_pair or situation.steps_on(primary, StepKind.DEMOTE)):
        return f"{primary.key} is a co-primary: make the other one an ordinary replica"
    if policy.is_strict and len(situation.servers) == 1:
        return f"{primary.key} has no replica: add one"
    if policy.is_strict:
        others = (member for member in situation.servers if member.key != primary.key)
        return _why_none_acknowledges(situation, others)
    return ""


def why_unattainable(situation: Situation) -> str:
    """Return why the policy's semi-sync mode cannot be established now, as without a replica; empty if it can."""
    primary, durability = situation.primary, situation.policy.durability
    if durability is None:
        return ""
    if (unsupported := why_unsupported(situation)) or not durability.is_strict:
        return unsupported
    responding = (server for server in situation.direct_replicas if server.responds)
    running = [server for server in responding if server.replicating or server.is_acknowledging]
    for replica in running:
        if replica.uses_file_position(primary.key):
            return f"{replica.key} replicates without GTIDs, so no failover could be proven lossless"
    needs_no_replica = situation.policy.may_degrade and situation.cluster.remembered.strict
    return "" if needs_no_replica else _why_none_acknowledges(situation, running)


def list_failover_warnings(situation: Situation) -> tuple[str, ...]:
    """Return warnings about the effects of one server's failure under the policy's durability.

    For example, with one replica and semi-sync without a timeout, commits block when the replica fails.
    """
    if situation.policy.durability in (None, Durability.ASYNC):
        return ()
    stalls = tuple(
        f"{server.key} runs MySQL {server.version}; before {FIRST_SAFE_SEMI_SYNC}, semi-sync can stall for minutes"
        " (MySQL bug 89370)"
        for server in situation.servers
        if server.is_older_than(FIRST_SAFE_SEMI_SYNC)
    )
    if not situation.policy.is_strict:
        return (_RECOMMENDATION,) if len(situation.servers) == 2 and not stalls else stalls
    situation = level_positions(situation)
    primary, replicas = situation.primary, situation.direct_replicas
    acknowledgers = [str(server.key) for server in replicas if should_acknowledge(situation, primary, server)]
    record = situation.cluster.record
    state = DurabilityState(strict=True, acknowledgers=acknowledgers, record_version=record.version if record else 0)
    strict_cluster = replace(
        situation.cluster, policy=replace(situation.policy, loss_rule=LossRule.LOSSLESS), remembered=state
    )
    replica_set = replace(ReplicaSet.of(situation), cluster=strict_cluster)
    # Ignore the present settings, because primacy will decide which replicas acknowledge.
    unconfigured = [
        altered(replica, semi_sync=SemiSync(priority=replica.semi_sync.priority)) for replica in replica_set.replicas
    ]
    weak_points = find_weaknesses(replace(replica_set, replicas=unconfigured))
    remedy = [_RECOMMENDATION] if any(weakness.kind is WeaknessKind.COMMITS_WAIT for weakness in weak_points) else []
    return (*stalls, *(weakness.text for weakness in weak_points), *remedy)


def should_acknowledge(situation: Situation, primary: Instance, replica: Instance) -> bool:
    """Return whether a server is meant to acknowledge commits as a direct replica of a primary."""
    siblings = situation.snapshot.direct_replicas(situation.failed)
    return not why_no_acknowledger(replica, primary, siblings, situation.cluster)


def _why_none_acknowledges(situation: Situation, replicas: Iterable[Instance]) -> str:
    primary, durability = situation.primary, situation.policy.durability
    if durability is Durability.STRICT_CROSS_SITE and not primary.data_center:
        return f"the site of {primary.key} is unknown, and each server needs one"
    if not any(should_acknowledge(situation, primary, replica) for replica in replicas):
        where = f" outside {primary.data_center}" if durability is Durability.STRICT_CROSS_SITE else ""
        return f"{primary.key} has no running replica{where} that can acknowledge, so no commit would complete"
    return ""


def choose_semi_sync(
    situation: Situation, primary: Instance, server: Instance, *, direct: bool = True
) -> SetSemiSync | None:
    """Return the semi-sync settings that `server` should have while `primary` is the primary; None: change nothing.

    `direct` is whether `server` replicates directly from `primary`, or is about to.

    - Without a durability policy, the stored state is restored, unless a drain suspends the primary's wait.
    - A replica acknowledges if it is direct and suitable, unless it is drained and enough others acknowledge.
    - The primary does not wait under `async`, or under `semi-sync` while its only suitable replica is drained.
    - Otherwise the primary waits. It keeps the present wait count as far as there are suitable replicas, and gets a
      stored higher count back as far as replicas acknowledge.
    """
    durability = get_enforced_durability(situation)
    if durability is None:
        return (
            None if why_unsupported(situation) else _choose_stored_semi_sync(situation, primary, server, direct=direct)
        )
    if server.key != primary.key:  # With source-side semi-sync, its applier would wait for its own replicas.
        is_wanted = should_acknowledge(situation, primary, server) and not _is_excused_by_drain(
            situation, primary, server
        )
        return SetSemiSync(source=False, replica=direct and is_wanted)
    if durability is Durability.ASYNC or (
        durability is Durability.SEMI_SYNC and is_only_replica_drained(situation, primary)
    ):
        return SetSemiSync(source=False)

    current = situation.primary.semi_sync
    others = (replica for replica in situation.direct_replicas if replica.key != primary.key)
    suitable_replicas = [replica for replica in others if should_acknowledge(situation, primary, replica)]
    kept_count = min(current.wait_for_replica_count or 1, len(suitable_replicas))
    restored_count = min(
        get_wait_count_to_restore(situation), sum(replica.is_acknowledging for replica in suitable_replicas)
    )
    timeout = current.timeout if current.timeout and not is_endless(current.timeout) else STOCK_TIMEOUT
    return SetSemiSync(
        source=True,
        replica_count=max(1, kept_count, restored_count),
        timeout=FOREVER if durability.is_strict else timeout,
        wait_point=AFTER_SYNC,
        waits_without_replicas=durability.is_strict or None,
    )


def is_only_replica_drained(situation: Situation, primary: Instance) -> bool:
    """Return whether exactly one server could acknowledge the commits of a primary, and is drained."""
    if not (drained := situation.cluster.drained):
        return False
    others = (server for server in situation.servers if server.key != primary.key)
    suitable = {server.key for server in others if should_acknowledge(situation, primary, server)}
    return len(suitable) == 1 and suitable <= drained


def drain_suspends_stored_wait(situation: Situation, primary: Instance) -> bool:
    """Return whether the wait that an operator has set up, without a durability policy, is off during a drain.

    Commits would otherwise stall for the whole timeout when the only replica stops, and then fall back anyway.
    A timeout above the stock value shows that the operator does not want that fallback, so such a wait stays.
    """
    state, timeout = situation.cluster.remembered, primary.semi_sync.timeout
    is_restorable = situation.policy.durability is None and bool(state.wait_count) and not why_unsupported(situation)
    falls_back = timeout is not None and max(timeout, state.timeout.ToTimedelta()) <= STOCK_TIMEOUT
    if not (is_restorable and falls_back and is_only_replica_drained(situation, primary)):
        return False
    # The operator may let a replica acknowledge that primacy would not choose, such as a delayed one.
    others = (replica for replica in situation.direct_replicas if replica.key != primary.key)
    return all(replica.key in situation.cluster.drained for replica in others if replica.is_acknowledging)


def _is_excused_by_drain(situation: Situation, primary: Instance, server: Instance) -> bool:
    """Return whether a drained server need not acknowledge commits, because enough other replicas do."""
    cluster = situation.cluster
    if server.key not in cluster.drained:
        return False
    others = (replica for replica in situation.servers if replica.key not in (*cluster.drained, primary.key))
    direct = (replica for replica in others if not {primary.key, situation.failed}.isdisjoint(replica.sources))
    count = sum(replica.is_acknowledging and should_acknowledge(situation, primary, replica) for replica in direct)
    return count >= max(situation.primary.semi_sync.wait_count, cluster.remembered.wait_count)


def get_wait_count_to_restore(situation: Situation) -> int:
    """Return the stored semi-sync `wait_for_replica_count` to restore on the primary; 0 = keep the current count.

    Restore it if a lack of replicas, or a restart or role change of the primary, may have lowered the count. Otherwise
    a lower count is an operator's choice.
    """
    state = situation.cluster.remembered
    lacked_replicas = len(state.acknowledgers) < state.wait_count
    return state.wait_count if lacked_replicas or has_restarted_or_changed_role(situation, situation.primary) else 0


def _choose_stored_semi_sync(
    situation: Situation, primary: Instance, server: Instance, *, direct: bool
) -> SetSemiSync | None:
    """Return the semi-sync settings for `server` from the stored state, in a cluster without a durability policy."""
    state = situation.cluster.remembered
    if not state.wait_count:
        return None
    if server.key == primary.key:
        if drain_suspends_stored_wait(situation, primary):
            return SetSemiSync(source=False)
        return SetSemiSync(True, None, state.wait_count, state.timeout.ToTimedelta(), state.wait_point or None)
    # Only a former acknowledger or the former primary acknowledges again, if it has the plugin.
    took_part = server.key in {*situation.cluster.acknowledgers, key_from_proto(state.primary)}
    if not direct or not took_part or server.semi_sync.replica_enabled is None:
        return None
    return SetSemiSync(source=None if situation.snapshot.direct_replicas(server.key) else False, replica=True)


def plan_semi_sync_before_writes(situation: Situation, primary: Instance) -> tuple[SetSemiSync, ...]:
    """Return the semi-sync operations to run before `primary` becomes writable; usually there are none.

    If the policy is strict, and the cluster has had strict durability before, the operation enables semi-sync. The
    first activation happens elsewhere, after a check that commits can complete.

    The operation disables semi-sync instead if the cluster is degraded, the policy allows that, and `primary` is
    already the recorded primary.
    """
    cluster, settings = situation.cluster, choose_semi_sync(situation, primary, primary)
    if cluster.is_degraded and cluster.policy.may_degrade and cluster.role_of(primary.key) is Role.PRIMARY:
        return (Degrade(),)
    return (settings,) if cluster.policy.is_strict and cluster.remembered.strict and settings else ()


def imports_asynchronously(cluster: Cluster) -> bool:
    """Return whether replica-side semi-sync must be off on a primary that replicates from outside its cluster.

    The setting applies to all channels, so the primary would acknowledge the commits of an external source that can
    never fail over to it. The setting is left alone on a co-primary, which may need it for its partner, and where an
    operator has neither accepted an external source nor set a durability policy.
    """
    states = {upstream.state for upstream in cluster.upstreams} - {UpstreamState.REMOVED}
    is_managed = UpstreamState.ACCEPTED in states or cluster.policy.durability is not None
    return bool(states) and is_managed and not cluster.partner


def find_awaited_servers(situation: Situation) -> list[Instance]:
    """Return the read-only servers that could unblock the primary's commits by replicating directly from it.

    The result is empty unless the policy requires semi-sync without a timeout, and the primary lacks semi-sync
    replicas.
    """
    primary, durability = situation.primary, get_enforced_durability(situation)
    if durability is None or not durability.is_strict or not primary.semi_sync.lacks_replicas:
        return []
    return [
        server
        for server in situation.servers
        if server.key != primary.key and server.is_read_only
        if not (primary.key in server.sources and server.replicating) and should_acknowledge(situation, primary, server)
    ]


def has_other_acknowledger(situation: Situation, copied: InstanceKey) -> bool:
    """Return whether a reachable member besides `copied`, the server being rebuilt, could be a semi-sync replica."""
    return any(
        should_acknowledge(situation, situation.primary, member.instance)
        for member in situation.cluster.others
        if member.key != copied and not (member.record.needs_rebuild or member.is_absent)
        if member.instance is not None
    )


def applier_waits_forever(snapshot: TopologySnapshot, replica: Instance) -> bool:
    """Return whether a replica waits without a timeout for acknowledgements, but has no replica that could send one.

    An option file that all servers share causes that after a restart. A reconciliation then switches the wait off.
    """
    return never_falls_back(replica.semi_sync) and not snapshot.direct_replicas(replica.key)
