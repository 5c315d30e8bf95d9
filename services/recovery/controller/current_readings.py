"""Checks again which source each replica has, just before a recovery relies on the topology.

Discovery probes a replica only every 5 s. Without this check, a failover could miss a replica that was just re-pointed
to the failed server, or stop one that was just moved away from it.
"""

import asyncio
from collections.abc import Callable
from datetime import datetime
from typing import Final

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.steps.freeze import is_reading_current
from services.recovery.ports import Executor
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_BUDGET_S: Final = 0.1
"""How long a starting recovery waits for fresh reads of the servers; slower replicas are read in its first step."""


def members_around(snapshot: TopologySnapshot, failed: InstanceKey, cluster_id: str) -> tuple[Instance, ...]:
    """Return the live instances that may be replicas of a failed one: its cluster, and the replicas it reported."""
    known = snapshot.instances.get(failed)
    reported = known.reported_replicas if known is not None else ()
    around = {member.key: member for member in snapshot.members(cluster_id)} if cluster_id else {}
    around |= {key: snapshot.instances[key] for key in reported if key in snapshot.instances}
    return tuple(member for member in around.values() if member.responds and member.key != failed)


async def with_configuration(situation: Situation, executor: Executor) -> Situation:
    """Read the status and settings of the primary, then of the other live servers; return `situation` with them."""
    primary = await executor.read(situation.primary, settings=True)
    others = (member for member in situation.servers if member.key != primary.key and not member.reading.has_failed)
    readings = await asyncio.gather(*(executor.read(member, settings=True) for member in others))
    return situation.with_readings((primary, *readings))


class CurrentReadings:
    """The topology as discovery reports it, overlaid with the newer server states that one recovery has read itself."""

    def __init__(self, snapshot: Callable[[], TopologySnapshot], executor: Executor) -> None:
        self._snapshot = snapshot
        self._executor = executor
        self._read: dict[InstanceKey, Instance] = {}

    def snapshot(self) -> TopologySnapshot:
        """Return the topology with the newest reading of each server."""
        snapshot = self._snapshot()
        newer = [server for server in self._read.values() if _is_newer(server, snapshot.instances.get(server.key))]
        return snapshot.with_instances(newer) if newer else snapshot

    async def renew(self, recovery: Recovery, now: datetime) -> None:
        """Read the live members of a recovery's cluster in parallel, except those with a recent reading.

        If the recovery begins by stopping replication from the failed instance, its direct replicas are skipped too:
        that step checks their source itself. A server that does not respond keeps its last reading.
        """
        snapshot = self._snapshot()
        failed, known = recovery.failed, snapshot.instances.get(recovery.failed)
        frozen = (
            {replica.key for replica in snapshot.direct_replicas(failed)} if recovery.kind.begins_with_freeze else set()
        )
        around = members_around(snapshot, failed, recovery.cluster_id)
        old = [member for member in around if member.key not in frozen and not is_reading_current(member, known, now)]
        if not old:
            return
        reading = [asyncio.ensure_future(self._executor.read(member)) for member in old]
        _, late = await asyncio.wait(reading, timeout=_BUDGET_S)
        read = [task.result() for task in reading if task not in late]
        for task in reading:
            task.cancel()
        self._read.update({server.key: server for server in read if server.responds})


def _is_newer(read: Instance, known: Instance | None) -> bool:
    seen = known.reading.last_seen_time if known is not None else None
    assert read.reading.last_seen_time is not None
    return seen is None or read.reading.last_seen_time > seen
