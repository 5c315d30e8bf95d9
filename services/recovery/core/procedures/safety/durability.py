"""Computes the semi-sync settings that each server should have, and the semi-sync state that primacy stores. Pure.

The policy's *durability* is its semi-sync mode. *Strict* durability is semi-sync without a timeout. An *acknowledger*
is a replica that sends semi-sync acknowledgements. See `docs/how-to/durability.md`.

Every recovery that sets semi-sync, such as a promotion or a rejoin, takes the settings from `choose_semi_sync`. The
stored state (`Cluster.remembered`) tells a later failover which replicas it must read to prove that nothing was lost.
"""

from collections.abc import Iterable
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Final

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Degrade, SetSemiSync
from services.recovery.core.model.servers.positions import has_received, has_received_all
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.procedures.candidates.outcome import ReplicaSet, why_no_acknowledger
from services.recovery.core.procedures.candidates.worst_case import WeaknessKind, find_weaknesses, level_positions
from services.shared.registry.durability import (
    AFTER_SYNC,
    is_endless,
    may_acknowledge,
    never_falls_back,
    why_not_in_force,
)
from services.shared.registry.policy import DEFAULT_DEGRADE_AFTER, Durability, LossRule, stored_policy
from services.shared.topology.channel import ReplicationChannel, UpstreamState
from services.shared.topology.convert import channel_to_proto, key_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import may_have_started_after, started_after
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
        _get_wait_count_to_restore(situation), sum(replica.is_acknowledging for replica in suitable_replicas)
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


def _get_wait_count_to_restore(situation: Situation) -> int:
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


def has_restarted_or_changed_role(situation: Situation, server: Instance) -> bool:
    """Return whether a server has restarted or changed its role since primacy last stored the semi-sync state.

    If that state has no time (see `build_state_before_step`), every server counts as restarted.
    """
    has_restarted = started_after(server, situation.cluster.remembered.read_time.ToDatetime(UTC))
    return has_restarted or server.key in situation.cluster.reassigned


def is_confirmed_strict(situation: Situation) -> bool:
    """Return whether semi-sync without a timeout is required, was observed on this primary, and is not suspended."""
    return situation.policy.is_strict and not situation.cluster.is_degraded and was_seen_strict(situation)


def was_seen_strict(situation: Situation) -> bool:
    """Return whether the stored semi-sync state shows strict durability in force on this primary."""
    state = situation.cluster.remembered
    return state.strict and key_from_proto(state.primary) == situation.failed


def has_replicated_commits(situation: Situation) -> bool:
    """Return whether a replica has received every commit that a MariaDB primary had completed at its last reading."""
    position = situation.primary.semi_sync.committed_position
    return any(has_received(replica, situation.failed, position) for replica in situation.direct_replicas)


def build_state_before_step(cluster: Cluster, step: Step) -> DurabilityState | None:
    """Return the state to store before a step changes the primary's wait in one of two ways; None for any other step.

    - The step first enables strict durability. Clients rely on the wait from its first commit, so every later recovery
      must restore it before writes. The state has no primary, so it proves nothing about earlier writes.
    - The step suspends a wait that an operator has set up. That must not be stored as the operator's choice, however
      the drain ends, so the wait is restored as after a restart.

    The state has no time. `build_durability_state` replaces it once the wait is in force.
    """
    state, switches = DurabilityState(), step.get_operations(SetSemiSync)
    state.CopyFrom(cluster.remembered)
    enables_strict = any(switch.source and switch.timeout == FOREVER for switch in switches)
    is_on_primary = step.instance is not None and cluster.role_of(step.instance) is Role.PRIMARY
    disables_wait = is_on_primary and any(switch.source is False for switch in switches)
    if enables_strict and cluster.policy.as_intended().is_strict and not state.strict:
        state.cluster_id, state.strict, state.primary = cluster.cluster_id, True, ""
        if cluster.policy.awaits_default:
            has_waited = any(server.writable and server.semi_sync.source_enabled for server in cluster.servers)
            replaced = Durability.SEMI_SYNC if has_waited else Durability.ASYNC
            state.replaced_durability = stored_policy(durability=replaced).durability
    elif not (disables_wait and cluster.policy.durability is None and state.wait_count):
        return None
    state.ClearField("read_time")
    return state


def build_durability_state(situation: Situation, read_time: datetime, record_version: int) -> DurabilityState | None:
    """Return the cluster's semi-sync settings and semi-sync replicas, to be stored for later failovers and restarts.

    The result may equal the stored state. It is None if the state cannot be confirmed now, as after a restart of the
    primary.

    Args:
        situation: No recovery may be running, and the primary must have been read before its replicas.
    """
    primary, cluster, durability = situation.primary, situation.cluster, get_enforced_durability(situation)
    if cluster.primary is not None and cluster.primary.has_restarted:
        return None  # A fence may have switched semi-sync off, which must not be stored as an operator's choice.
    if cluster.is_degraded:
        return None
    state, semi_sync = DurabilityState(), primary.semi_sync
    state.CopyFrom(cluster.remembered)
    replicas = {replica.key: replica for replica in situation.direct_replicas if replica.responds}
    acknowledger_keys = {key for key, replica in replicas.items() if may_acknowledge(replica)}
    wait_count = semi_sync.wait_count if semi_sync.source_enabled else 0
    if durability is None:
        # Without a policy, the state only mirrors what an operator has configured.
        if wait_count < state.wait_count and has_restarted_or_changed_role(situation, primary):
            return None  # Its wait is restored when it has enough replicas.
        # An earlier participant stays listed if it is still a member, and cannot be read as a direct replica now.
        earlier_keys = {*cluster.acknowledgers, *([key_from_proto(state.primary)] if state.wait_count else ())}
        acknowledger_keys |= (earlier_keys - replicas.keys()) & {member.key for member in situation.servers}
    elif durability.is_strict:
        if why_not_in_force(durability, primary, situation.servers) or not _is_replicated(situation):
            return None
        acknowledger_keys |= find_absent_acknowledgers(situation)

    # Without a policy, the settings are stored only once the primary has received an acknowledgement.
    if durability is not None or semi_sync.acknowledgement_count:
        state.wait_count = (
            max(wait_count, _get_wait_count_to_restore(situation)) if durability and wait_count else wait_count
        )
        state.timeout.FromTimedelta(min(semi_sync.timeout or STOCK_TIMEOUT, FOREVER))
        state.wait_point = semi_sync.wait_point
    state.cluster_id, state.strict = situation.cluster_id, bool(durability and durability.is_strict)
    if not (state.strict and situation.policy.has_default_durability):
        state.ClearField("replaced_durability")
    state.primary = str(primary.key)
    del state.acknowledgers[:]
    state.acknowledgers.extend(sorted(map(str, acknowledger_keys - {primary.key})))
    channels = (channel for replica in replicas.values() for channel in replica.channels)
    if example_channel := next(
        (channel for channel in channels if channel.source == primary.key and channel.replicating), None
    ):
        stored_channel = ReplicationChannel(
            primary.key,
            heartbeat_period=example_channel.heartbeat_period,
            tls=example_channel.tls,
            settings=example_channel.settings,
        )
        state.channel.CopyFrom(channel_to_proto(stored_channel))

    has_changed = state != cluster.remembered or cluster.acknowledgers - {primary.key} != acknowledger_keys - {
        primary.key
    }
    is_outdated = any(has_restarted_or_changed_role(situation, server) for server in (primary, *replicas.values()))
    # The time advances only if needed, so that an unchanged state equals the stored one, and needs no write.
    if has_changed or is_outdated or is_provisional(state, situation):
        state.read_time.FromDatetime(read_time)
        state.record_version = record_version
    return state


def is_provisional(state: DurabilityState, situation: Situation) -> bool:
    """Return whether the semi-sync state was observed so soon after a server's start that it must be observed again.

    Start times are imprecise. A failover would have to assume that the server restarted after the observation, and
    could not rely on the settings in `state`. This matters only for semi-sync without a timeout.
    """
    servers = (server for server in (situation.primary, *situation.direct_replicas) if server.responds)
    return state.strict and any(may_have_started_after(server, state.read_time.ToDatetime(UTC)) for server in servers)


def _is_replicated(situation: Situation) -> bool:
    """Return whether enough acknowledging replicas have every transaction that the primary had when it was read.

    Example:
    1. db1 commits up to GTID 100 asynchronously, and db2 has received only 90. Then strict durability is enabled.
    2. If primacy stored the state as strict now, a failover to db2 would rely on semi-sync, which never covered 91 to
       100. So primacy first waits until db2 has received 100.
    """
    primary, replicas = situation.primary, situation.direct_replicas
    complete_count = sum(has_received_all(replica, primary) for replica in replicas if replica.is_acknowledging)
    return complete_count >= primary.semi_sync.wait_count


def find_absent_acknowledgers(situation: Situation) -> set[InstanceKey]:
    """Return the recorded semi-sync replicas that are unreachable, unless they have evidently stopped acknowledging.

    The evidence is that reachable replicas account for all semi-synchronous connections of the primary.

    Even then, a replica stays in the result until it has been unreachable for the policy's longest failure timeout.
    """
    primary, policy = situation.primary, situation.policy
    absent = situation.cluster.acknowledgers - {member.key for member in situation.servers if member.responds}
    if primary.semi_sync.clients != sum(replica.is_acknowledging for replica in situation.direct_replicas):
        return set(absent)
    seen_times = {replica.key: replica.reading.last_seen_time for replica in situation.direct_replicas}
    timeout = policy.longest_failure_timeout
    return {key for key in absent if (seen_time := seen_times.get(key)) and situation.now - seen_time < timeout}
