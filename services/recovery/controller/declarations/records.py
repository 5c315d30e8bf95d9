"""Finds, checks and writes the record of a cluster for an operator's request."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact

from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.new_recoveries import adoption
from services.recovery.controller.node import journal_errors_as_unavailable
from services.recovery.controller.recoveries import is_short_change
from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.errors import DeclarationRefused, RecoveryOpen
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
from services.recovery.core.rules.decision.declarations import Declaration
from services.recovery.ports import ClusterStore
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import (
    ClusterUnknown,
    DomainError,
    InstanceUnknown,
    RecordChanged,
)
from services.shared.runtime.system import new_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, endpoint_in, is_endpoint

AGAIN_S: Final = 0.05
MAX_WAIT: Final = timedelta(seconds=5)
"""How long an operator's request is retried while automatic work, such as a rejoin, changes the same cluster."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The effects of an operator's request, and the resulting cluster record (None: no record, or no change).

    Attributes:
        standby: The name of the standby (a group of replicas for disaster recovery) that the request has declared.
        to_rebuild: The member of that standby to rebuild next.
        settings_remain: A server that primacy no longer manages keeps settings that rely on primacy, such as a
            semi-synchronous wait without a timeout.
    """

    cluster_id: str
    declaration: Declaration
    record: ClusterRecord | None = None
    standby: str = ""
    to_rebuild: InstanceKey | None = None
    settings_remain: bool = False
    impact: Impact | None = None


class Records:
    """The stored records of the clusters, as every operator's request reads and changes them.

    With `dry_run`, a request changes nothing. Each raises `NotLeader` or `NoLeader` without the leader lease,
    `DependencyUnavailable` if the Raft log cannot be written, `ClusterUnknown`, `InstanceUnknown` or
    `DeclarationRefused`. Those that change roles raise `RecoveryOpen` while a recovery runs in the cluster.
    """

    def __init__(self, app: RecoveryApp, store: ClusterStore) -> None:
        self.app = app
        self.store = store
        self._node = app.node
        self._state = app.node.state

    async def confirmed[T](self, subject: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt` like `repeating`, and read the cluster, standby or server `subject` again before a refusal."""
        self.token()
        cluster_id = ""
        with suppress(DomainError):  # The attempt reports an unknown name in its own terms.
            cluster_id = self._state.cluster_or_standby(subject)
        return await self._node.confirmed(cluster_id, partial(self.repeating, attempt))

    async def repeating[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt`, and retry for up to 5 s if the cluster record changes or a recovery is open that ends soon."""
        deadline = utc_now() + MAX_WAIT
        while True:
            self.token()
            try:
                with journal_errors_as_unavailable():
                    return await attempt()
            except (RecordChanged, RecoveryOpen) as error:
                running = self._state.journal.recovery(error.recovery_id) if isinstance(error, RecoveryOpen) else None
                if utc_now() > deadline or (running is not None and not _is_housekeeping(running)):
                    raise
            await asyncio.sleep(AGAIN_S)

    async def apply(
        self, record: ClusterRecord, declaration: Declaration, owner: str = "", reason: str = "", *, dry_run: bool
    ) -> Outcome:
        if dry_run:
            return Outcome(record.cluster_id, declaration)
        update, successor = declaration.update, declaration.primary
        if successor is not None:
            recovery = replace(
                adoption(self._node, record, successor, declaration.loss, owner, reason), fencing_token=self.token()
            )
            entry = replace(record, endpoint=successor.key, server_uuid=successor.server_uuid)
            await self.app.publish_adopted(recovery, entry, update.notes)
            rest = Declaration(declaration.effects, replace(update, notes=()))

            async def finish() -> Outcome:  # A new attempt at the whole would no longer find the succession.
                return await self.apply(self._state.primaries[entry.cluster_id], rest, dry_run=False)

            return replace(await self.repeating(finish), declaration=declaration)
        if update != RecordUpdate():
            record = await self.store.update_cluster(self.token(), record, update)
            self._state.change_primaries([record], first=False)
        return Outcome(record.cluster_id, declaration, record)

    async def change(self, request: ChangeRequest) -> None:
        if error := await self.app.requests.changes.ensure(request):
            raise DeclarationRefused(f"{request.instance} could not be changed: {error}")

    def token(self) -> int:
        self._node.require_lease()
        return self._node.require_token()

    def cluster_id(self, cluster: str) -> str:
        """Return the ID of a cluster given by ID, alias or a member's address, even if no server of it is monitored."""
        with suppress(ClusterUnknown):
            return self._state.cluster_of(cluster)
        named = (key for key, record in self._state.primaries.items() if cluster in (key, record.alias))
        if cluster_id := next(named, "") or self.cluster_of_member(endpoint_in(cluster)):
            return cluster_id
        raise ClusterUnknown(cluster)

    def cluster_of_member(self, endpoint: InstanceKey | None) -> str:
        """Return the ID of the cluster that records the server at an endpoint, by UUID or else by endpoint."""
        uuid = "" if endpoint is None else self._state.snapshot.uuid_of(endpoint)
        members = [(key, member) for key, record in self._state.primaries.items() for member in record.members]
        present = (key for key, member in members if member.server_uuid == uuid)
        return next(present, "") or next((key for key, member in members if member.endpoint == endpoint), "")

    def record_of(self, cluster: str) -> ClusterRecord:
        record = self._state.primaries.get(self.cluster_id(cluster))
        if record is None:
            raise DeclarationRefused(
                f"cluster {cluster} has no record yet: it needs exactly one writable server, with a running replica"
            )
        return record

    def idle(self, record: ClusterRecord) -> ClusterRecord:
        """Return the record, or raise `RecoveryOpen`: while a recovery runs, only that recovery may change roles."""
        self._state.journal.require_idle(record.cluster_id)
        return record

    def require_unchanged(self, record: ClusterRecord) -> None:
        newest = self.idle(self.record_of(record.cluster_id))
        if newest.version != record.version:
            raise RecordChanged(newest.version, record.version)

    def id_for(self, alias: str) -> str:
        """Return the ID for a cluster that is split off under the name `alias`.

        A standby (a group of replicas for disaster recovery) that once was a separate cluster gets its old ID back, if
        the registry still maps the name to that ID. Otherwise the ID is new.
        """
        state = self._state
        named = (key for key, name in state.registry.names.items() if name.alias == alias)
        is_standby = state.with_subcluster(alias) is not None
        ended = (
            key for key in named if is_standby and key not in state.primaries and key not in state.snapshot.clusters
        )
        return next(ended, "") or str(new_uuid())

    def require_free(self, name: str, *cluster_ids: str, subcluster: str = "") -> None:
        """Raise `DeclarationRefused` if another cluster or subcluster (a named part of a cluster) is called `name`.

        The clusters in `cluster_ids`, and the subcluster called `subcluster`, may already have the name.
        """
        state = self._state
        aliases = {key: record.alias for key, record in state.primaries.items()}
        aliases |= {
            key: cluster.alias for key, cluster in state.snapshot.clusters.items() if not is_endpoint(cluster.alias)
        }
        aliases |= {key: named.alias for key, named in state.registry.names.items()}
        holders = {key for key, alias in aliases.items() if alias == name} - {*cluster_ids}
        if name == subcluster:  # The registry may keep its name for the cluster that it was before.
            holders &= state.primaries.keys() | state.snapshot.clusters.keys()
        if holders or (name != subcluster and state.with_subcluster(name) is not None):
            raise DeclarationRefused(f"another cluster has the name {name}: choose one with --name")

    def instance_at(self, endpoint: InstanceKey) -> Instance:
        instance = self._state.snapshot.at(endpoint)
        if instance is None:
            raise InstanceUnknown(str(endpoint))
        return instance

    async def read_servers(self, record: ClusterRecord) -> list[Instance]:
        """Read the servers of a cluster, and the writable ones once more: no replica may seem ahead of its source."""
        read = self._node.executor.read
        servers = await asyncio.gather(*map(read, self._state.snapshot.members(record.cluster_id)))
        return [await read(server) if server.writable else server for server in servers]


def _is_housekeeping(recovery: Recovery) -> bool:
    """Return whether a recovery is automatic or a short change. A purge by policy is not recorded as automatic."""
    return recovery.started_by == AUTOMATIC or is_short_change(recovery)
