"""Computes the semi-sync state that primacy stores, `Cluster.remembered`. Pure.

It tells a later failover which replicas it must read to prove that nothing was lost, and a restart what to restore.
"""

from datetime import UTC, datetime

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import SetSemiSync
from services.recovery.core.model.step import Step
from services.recovery.core.procedures.durability.semi_sync import (
    FOREVER,
    STOCK_TIMEOUT,
    get_enforced_durability,
    get_wait_count_to_restore,
)
from services.recovery.core.safety.in_sync import (
    find_absent_acknowledgers,
    has_restarted_or_changed_role,
    is_replicated,
)
from services.shared.registry.durability import (
    may_acknowledge,
    why_not_in_force,
)
from services.shared.registry.policy import Durability, stored_policy
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.convert import channel_to_proto, key_from_proto
from services.shared.topology.process import may_have_started_after
from services.shared.topology.role import Role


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
        if why_not_in_force(durability, primary, situation.servers) or not is_replicated(situation):
            return None
        acknowledger_keys |= find_absent_acknowledgers(situation)

    # Without a policy, the settings are stored only once the primary has received an acknowledgement.
    if durability is not None or semi_sync.acknowledgement_count:
        state.wait_count = (
            max(wait_count, get_wait_count_to_restore(situation)) if durability and wait_count else wait_count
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
