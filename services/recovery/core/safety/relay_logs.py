"""No step deletes a relay log that has the only reachable copy of a transaction. Pure.

A change of the source deletes the relay log. On MariaDB, so does a start of replication with both threads stopped.
"""

from collections.abc import Iterable

from services.recovery.core.model.operations import StartReplica, StopReplica, Threads
from services.recovery.core.model.sequences import NOT_YET_KNOWN
from services.recovery.core.model.servers.missing import (
    find_executed_of_same_history,
)
from services.recovery.core.model.servers.positions import (
    build_salvage_statements,
    get_received_position,
    get_unapplied,
    has_applied_relay_log,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def why_not_reconnect(instance: Instance, source: InstanceKey) -> str:
    """Return why a restart of the IO thread could delete received transactions; empty if it cannot."""
    channel = instance.channel_from(source)
    if channel is None:
        return f"it no longer replicates from {source}"
    stopped = StopReplica(Threads.IO, channel.name).apply(instance)
    if not StartReplica(Threads.IO, channel.name).discards_relay_log(stopped) or has_applied_relay_log(
        instance, source
    ):
        return ""
    return "its applier is stopped: a start of its IO thread would delete its relay log"


def why_only_copy(replica: Instance, source: InstanceKey, servers: Iterable[Instance]) -> str:
    """Return why the relay log of a replica must be kept, with the remedy; empty if reachable servers have all of it.

    Example:
    1. db2 has received up to GTID 105, but has applied only 100. db1 dies, and db3 has executed 100.
    2. Re-pointing db2 would delete its relay log, which is the only reachable copy of 101 to 105.

    Args:
        servers: Read after the replica; otherwise they may seem to lack its newest transactions.
    """
    if has_applied_relay_log(replica, source):
        return ""
    others = (server for server in servers if server.responds and server.key != replica.key)
    rest = get_unapplied(replica, source)
    if replica.uses_file_position(source):
        received_end = get_received_position(replica, source)
        never_started = received_end is None or received_end == NOT_YET_KNOWN
        if never_started or any(
            other.key == source or get_received_position(other, source) == received_end for other in others
        ):
            return ""
    else:
        for other in others:
            rest = rest.without(find_executed_of_same_history(other, rest))
            if not rest:
                return ""
    return (
        f"{replica.key} has {rest.or_empty() or 'changes'} in its relay log that it has not applied, and no other"
        f" reachable server has them: they would be deleted. Let it apply them first:"
        f" {'; '.join(build_salvage_statements(replica, source))}"
    )
