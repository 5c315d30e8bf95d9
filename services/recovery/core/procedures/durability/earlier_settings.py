"""The settings that servers had before a durability first changed them. Pure.

They are part of the stored semi-sync state. A failed trial of the default restores them, and so does an undo.
"""

from collections.abc import Collection
from copy import deepcopy, replace
from dataclasses import dataclass
from typing import Final

from primacy.consensus.v1.registry_pb2 import DurabilityState, EarlierSettings

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.procedures.durability.semi_sync import FOREVER, STOCK_TIMEOUT
from services.recovery.core.procedures.durability.variables import (
    parse_assignments,
    persisted_variables_of,
    variables_of,
)
from services.shared.group_version import GroupVersion
from services.shared.mysql.durable_settings import DURABLE_SETTINGS
from services.shared.registry.durability import AFTER_SYNC
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.convert import (
    channel_from_proto,
    channel_to_proto,
    key_from_proto,
    semi_sync_from_proto,
    semi_sync_to_proto,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import SemiSync
from services.shared.topology.value import altered

_NEW_SOURCE_PLUGIN: Final = {
    "source_enabled": False,
    "wait_for_replica_count": 1,
    "timeout": STOCK_TIMEOUT,
    "wait_point": AFTER_SYNC,
    "waits_without_replicas": True,
}
"""The settings right after the installation of MySQL's plugin."""


@dataclass(frozen=True, slots=True)
class Earlier:
    """What a server gets back.

    Attributes:
        semi_sync: None if primacy had changed it before it kept a record; `persisted` then covers only `variables`.
        channel: The timers of its channel, if they are known.
        missing_sides: The semi-sync plugins that it lacked, each as `InstallSemiSync.source`.
    """

    semi_sync: SemiSync | None
    variables: dict[str, str]
    persisted: dict[str, str]
    channel: ReplicationChannel | None
    missing_sides: tuple[bool, ...]


def build_state_with_earlier(cluster: Cluster) -> DurabilityState | None:
    """Return the state to store before a reconciliation changes a server; None if it has all servers that were read."""
    if cluster.group_version < GroupVersion.V0_5 or cluster.policy.as_intended().durability is None:
        return None
    entries = _entries_of(cluster)
    kept = {key: entry for key, entry in entries.items() if not entry.is_restored}
    is_known = not cluster.remembered.strict or any(entry.HasField("semi_sync") for entry in kept.values())
    new = {
        server.key: _build_entry(cluster, server, is_unchanged=is_known and server.semi_sync.timeout != FOREVER)
        for server in cluster.servers
        if server.key not in kept and server.responds and variables_of(server)
        if not cluster.saved_flushing(server.key)
    }
    if not new:
        return None
    state = deepcopy(cluster.remembered)
    state.cluster_id = cluster.cluster_id
    del state.earlier_settings[:]
    state.earlier_settings.extend((entries | new).values())
    return state


def _build_entry(cluster: Cluster, server: Instance, *, is_unchanged: bool) -> EarlierSettings:
    variables, persisted = variables_of(server), persisted_variables_of(server)
    if not is_unchanged:  # A release that kept no record has set all others.
        variables = {name: value for name, value in variables.items() if name in DURABLE_SETTINGS}
        persisted = {name: value for name, value in persisted.items() if name in DURABLE_SETTINGS}
    entry = EarlierSettings(
        instance=str(server.key),
        was_primary=is_unchanged and cluster.role_of(server.key) is Role.PRIMARY,
        variables=[f"{name}={value}" for name, value in variables.items()],
        persisted=[f"{name}={value}" for name, value in persisted.items()],
    )
    if not is_unchanged:
        return entry
    settings = {name: getattr(server.semi_sync, name) for name in (*_NEW_SOURCE_PLUGIN, "replica_enabled")}
    entry.semi_sync.CopyFrom(semi_sync_to_proto(SemiSync(**settings)))
    if len(server.channels) == 1 and (own := server.channels[0].settings):
        channel = server.channels[0]
        timers = ChannelSettings(connect_retry=own.connect_retry, retry_count=own.retry_count)
        earlier = ReplicationChannel(channel.source, heartbeat_period=channel.heartbeat_period, settings=timers)
        entry.channel.CopyFrom(channel_to_proto(earlier))
    return entry


def build_released_state(cluster: Cluster, released: Collection[InstanceKey]) -> DurabilityState:
    """Return the state to store after an undo on the primary and the other servers in `released`.

    Nothing of the durability is in force any more, so the default would be tried again.
    """
    state = DurabilityState(cluster_id=cluster.cluster_id)
    if cluster.remembered.HasField("channel"):
        state.channel.CopyFrom(cluster.remembered.channel)
    for key, entry in _entries_of(cluster).items():
        state.earlier_settings.append(entry)
        state.earlier_settings[-1].is_restored |= key in released
    return state


def is_restored(cluster: Cluster, server: Instance) -> bool:
    """Return whether an undo has given a server its settings back, and no durability has changed it since."""
    entry = _entries_of(cluster).get(server.key)
    return entry is not None and entry.is_restored


def find_earlier(cluster: Cluster, server: Instance) -> Earlier | None:
    """Return what to restore on a server; None if nothing is recorded.

    Semi-sync and the channel belong to a role. For example, db1 was the primary and waited for db2. After a switchover,
    db2 gets the semi-sync settings that db1 had, and db1 gets those of db2.
    """
    entries = {key: entry for key, entry in _entries_of(cluster).items() if not entry.is_restored}
    if (own := entries.get(server.key)) is None:
        return None
    of_role, primary = own, cluster.primary
    if primary is not None and primary.key == server.key and not own.was_primary:
        of_role = next((entry for entry in entries.values() if entry.was_primary), own)
    elif primary is not None and primary.key != server.key and own.was_primary:
        of_role = entries.get(primary.key, own)
    channel = channel_from_proto(of_role.channel) if of_role.HasField("channel") else None
    earlier = Earlier(None, parse_assignments(own.variables), parse_assignments(own.persisted), channel, ())
    if not (own.HasField("semi_sync") and of_role.HasField("semi_sync")):
        return earlier
    semi_sync, own_semi_sync = semi_sync_from_proto(of_role.semi_sync), semi_sync_from_proto(own.semi_sync)
    if semi_sync.source_enabled is None:
        semi_sync = altered(semi_sync, **_NEW_SOURCE_PLUGIN)
    sides = {True: own_semi_sync.source_enabled, False: own_semi_sync.replica_enabled}
    return replace(
        earlier,
        semi_sync=altered(semi_sync, replica_enabled=bool(semi_sync.replica_enabled)),
        missing_sides=tuple(side for side, enabled in sides.items() if enabled is None),
    )


def _entries_of(cluster: Cluster) -> dict[InstanceKey, EarlierSettings]:
    known_as = cluster.snapshot.known_as
    return {known_as(key_from_proto(entry.instance)): entry for entry in cluster.remembered.earlier_settings}
