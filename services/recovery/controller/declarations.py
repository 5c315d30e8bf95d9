"""Handles operators' commands that change a cluster's stored record, such as pause, adopt, split and forget.

The checks are in `core/rules/decision/declarations.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple, TypeVar

from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.new_recoveries import adoption
from services.recovery.controller.recoveries import is_short_change
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.errors import DeclarationRefused, LeaseLost, LossNotAccepted, RecoveryOpen
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate
from services.recovery.core.procedures.changes.release import (
    describe_option_file,
    describe_remaining_settings,
    undo_option_file_operations,
    undo_settings_operations,
)
from services.recovery.core.rules.decision import declarations, standby_declarations
from services.recovery.core.rules.decision.declarations import Declaration
from services.recovery.core.rules.decision.standbys import (
    Standby,
    describe_standbys,
    find_roots,
    list_subcluster_servers,
)
from services.recovery.ports import ClusterStore, JournalRefused, JournalUnavailable, Monitoring
from services.shared.group.record import Pause
from services.shared.group_version import GroupVersion
from services.shared.registry.items import moment
from services.shared.replication.upstreams import channel_of
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import (
    ClusterUnknown,
    DependencyUnavailable,
    DomainError,
    EpochChanged,
    InstanceUnknown,
    RecordChanged,
    StaleFencingToken,
)
from services.shared.runtime.system import new_uuid
from services.shared.topology.channel import UpstreamState
from services.shared.topology.instance import Instance, endpoint_in, is_endpoint
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role

_AGAIN_S: Final = 0.05
T = TypeVar("T")

_RELEASE_PAUSE: Final = timedelta(minutes=1)
_MAX_WAIT: Final = timedelta(seconds=5)
"""How long an operator's request is retried while automatic work, such as a rejoin, changes the same cluster."""
_ATTACHMENT: Final = timedelta(seconds=15)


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


class ReleaseTerms(NamedTuple):
    """The options of a request to stop managing servers: the requester, and whether to undo primacy's settings."""

    owner: str
    undo_settings: bool = False


class Released(NamedTuple):
    """Messages on the settings that primacy made on servers that it stops managing, and whether any stay in force."""

    effects: Sequence[str]
    settings_remain: bool

    def added_to(self, outcome: Outcome) -> Outcome:
        declaration = replace(outcome.declaration, effects=(*outcome.declaration.effects, *self.effects))
        return replace(outcome, declaration=declaration, settings_remain=self.settings_remain)


class Declarations:
    """Handles operators' requests that change a cluster's record, such as pause, adopt, split and forget.

    With `dry_run`, a method changes nothing. Each raises `NotLeader` or `NoLeader` without the leader lease,
    `DependencyUnavailable` if the Raft log cannot be written, `ClusterUnknown`, `InstanceUnknown` or
    `DeclarationRefused`. Those that change roles raise `RecoveryOpen` while a recovery runs in the cluster.
    """

    def __init__(self, app: RecoveryApp, store: ClusterStore, monitoring: Monitoring) -> None:
        self._app = app
        self._node = app.node
        self._state = app.node.state
        self._store = store
        self._monitoring = monitoring

    async def pause(self, cluster: str, pause: Pause, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            record = self._record(cluster)
            until = advised.resume(cluster).that().text if pause.end_time is None else moment(pause.end_time)
            effects = [f"nothing is failed over, fenced or rejoined automatically until {until}"]
            if (running := self._state.open_record(record.cluster_id)) is not None:
                effects.append(f"recovery {running.recovery.recovery_id} is running, and continues")
            return await self._apply(record, Declaration(tuple(effects), RecordUpdate(pause=pause)), dry_run=dry_run)

        return await self._repeating(attempt)

    async def resume(self, cluster: str, owner: str, *, accept_loss: bool, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            record = self._idle(self._record(cluster))
            if not record.is_paused(utc_now()):
                return Outcome(record.cluster_id, Declaration(("the cluster is not paused",)), record)
            declaration = declarations.declare_resume(record, await self._read(record))
            _require_acceptance(record, declaration, accepted=accept_loss or dry_run)
            return await self._apply(record, declaration, owner, dry_run=dry_run)

        return await self._confirmed(cluster, attempt)

    async def adopt(
        self, endpoint: InstanceKey, owner: str, epoch: int | None, *, accept_loss: bool, dry_run: bool
    ) -> Outcome:
        """Accept a manually promoted server: make the other writers read-only, then record it as the primary.

        The control loop completes the fencing of the other writers afterwards.

        Args:
            owner: The operator who requests it.
            epoch: The cluster's epoch (its count of primary changes) that the caller expects; None = any.
            accept_loss: Proceed even if transactions would be lost.

        Raises:
            LossNotAccepted, EpochChanged, ObserveOnly, ChangeRefused: The server was not recorded as the primary.
        """
        stopped: list[InstanceKey] = []

        async def attempt() -> Outcome:
            server = self._instance(endpoint)
            record = self._idle(self._record(server.cluster_id))
            if epoch is not None and epoch != record.epoch and server.server_uuid != record.server_uuid:
                raise EpochChanged(record.epoch, epoch)
            servers = await self._read(record)
            declaration = declarations.declare_adoption(record, servers, _find(servers, server.key))
            effects = (*(f"{key} is made read-only" for key in stopped), *declaration.effects)
            declaration = replace(declaration, effects=tuple(dict.fromkeys(effects)))
            if declaration.primary is not None:
                self._require_fence(record, servers)
            _require_acceptance(record, declaration, accepted=accept_loss or dry_run, stopped=stopped)
            deposed = {note.server_uuid for note in declaration.update.notes if note.role is Role.DEPOSED}
            writers = (other.key for other in servers if other.writable and other.server_uuid in deposed)
            rivals = [key for key in writers if key not in stopped]
            if dry_run or not rivals:
                return await self._apply(record, declaration, owner, dry_run=dry_run)
            for rival in rivals:
                request = ChangeRequest(ChangeKind.SET_READ_ONLY, rival, keep_open=True, owner=owner)
                if error := await self._app.requests.ensure(request):
                    raise DeclarationRefused(f"{rival} could not be made read-only: {error}")
                stopped.append(rival)
            return await attempt()  # Only readings from after the last write show the whole loss.

        return await self._confirmed(str(endpoint), attempt)

    def _require_fence(self, record: ClusterRecord, servers: Sequence[Instance]) -> None:
        responds = any(server.server_uuid == record.server_uuid and server.responds for server in servers)
        if not responds and self._node.policies.policy(record.cluster_id).fence_required:
            raise DeclarationRefused(
                f"{record.endpoint} does not respond, and policy requires a fence;"
                f" only a failover calls agents and fencing hooks"
            )

    async def split(self, endpoint: InstanceKey, alias: str, owner: str, *, dry_run: bool) -> Outcome:
        cluster_id = self._id_for(alias)

        async def attempt() -> Outcome:
            server = self._instance(endpoint)
            record = self._idle(self._record(server.cluster_id))
            servers = await self._read(record)
            declaration = declarations.declare_split(record, servers, _find(servers, server.key), alias)
            self._require_free(alias, cluster_id, subcluster=_subcluster_that_leaves(record, declaration))
            if dry_run:
                return Outcome("", declaration)
            # The servers of both clusters report the same alias, so only a name in the registry tells them apart.
            await self._store.name_cluster(cluster_id, alias, owner)
            self._require_unchanged(record)
            first = ClusterRecord(cluster_id, alias, server.key, server.server_uuid, epoch=0)
            # Not by `RecoveryNode.publish`, for which a standby still has the name.
            notes = declaration.update.notes
            stored = await self._node.consensus.publish(str(new_uuid()), self._token(), first, "", notes)
            self._state.change_primaries([stored], first=False)
            return Outcome(cluster_id, declaration, stored)

        return await self._confirmed(str(endpoint), attempt)

    def _id_for(self, alias: str) -> str:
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

    def _require_free(self, name: str, *cluster_ids: str, subcluster: str = "") -> None:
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

    async def set_standby(
        self,
        cluster: str,
        named: str,
        name: str,
        owner: str,
        *,
        rebuild: bool = False,
        force: bool = False,
        dry_run: bool,
    ) -> Outcome:
        """Make another cluster, or a replica with its own replicas, a standby that replicates from `cluster`.

        A standby is a named group of replicas for disaster recovery. `named` identifies the cluster or replica to
        convert, and `name` is the name to give the standby.

        Args:
            rebuild: Accept servers that need a copy. The caller starts each rebuild, and repeats this request.
            force: Accept such servers on MariaDB, whose GTIDs do not prove that they were a copy of the cluster.

        Raises:
            ObserveOnly, ChangeRefused: The standby's primary could not be made read-only; the record was not changed.
        """
        stopped: list[InstanceKey] = []

        async def with_next_copy(outcome: Outcome, standby: str) -> Outcome:
            key = await self._next_copy(outcome.record, standby) if rebuild and outcome.record is not None else None
            return replace(outcome, standby=standby, to_rebuild=key)

        async def attempt() -> Outcome:
            record = self._idle(self._record(cluster))
            if standby := self._standby_named(record, named, name):
                replacements = await self._replacements(record, standby) if rebuild else []
                declaration = Declaration((f"{standby} is already a standby", *replacements))
                return await with_next_copy(Outcome(record.cluster_id, declaration, record), standby)
            known, other_id = self._joining(record, named)
            merged = self._state.primaries.get(other_id)
            subcluster = name or self._name_of(named, other_id)
            own = subcluster if subcluster in record.subclusters else ""
            self._require_free(subcluster, record.cluster_id, other_id, subcluster=own)

            joining = await asyncio.gather(*map(self._node.executor.read, known))
            servers = [server for server in await self._read(record) if server.key not in {new.key for new in joining}]
            alias = self._state.alias_of(record)
            declaration = standby_declarations.declare_standby(
                record, alias, servers, joining, subcluster, merged and self._idle(merged), rebuild=rebuild, force=force
            )
            replacements = await self._replacements(record, subcluster, declaration.update.notes) if rebuild else []
            top = joining[0]
            is_copied = any(
                note.endpoint == top.key and note.role is Role.DIVERGED for note in declaration.update.notes
            )
            if is_copied and (plan := await self._app.requests.plan_rebuild_as_member(top, record)).refusal:
                raise DeclarationRefused(plan.refusal_reason)
            if top.read_only is not True and top.key not in stopped:
                stopped.append(top.key)
                if not dry_run:
                    await self._change(ChangeRequest(ChangeKind.SET_READ_ONLY, top.key, keep_open=True, owner=owner))
                    return await attempt()  # Only a reading from after its last write shows that it has nothing more.
            effects = (*(f"{key} is made read-only" for key in stopped), *declaration.effects, *replacements)
            outcome = await self._apply(record, replace(declaration, effects=effects), dry_run=dry_run)
            if dry_run or is_copied or standby_declarations.is_attached(top, servers):
                return await with_next_copy(outcome, subcluster)
            effect = await self._attach(top.key, record, owner)
            stored = self._state.primaries.get(record.cluster_id)
            return await with_next_copy(Outcome(record.cluster_id, Declaration((*effects, effect)), stored), subcluster)

        return await self._confirmed(cluster, attempt)

    async def _replacements(self, record: ClusterRecord, standby: str, notes: Sequence[MemberRecord] = ()) -> list[str]:
        """Return a message for each member of a standby (disaster recovery replicas) whose data must be replaced.

        Absent and detached members are included. `notes` are member entries that are not in `record` yet.
        """
        members, snapshot = standby_declarations.find_members_to_rebuild(record, standby, notes), self._state.snapshot
        endpoints = (record.endpoint, *(member.endpoint for member in members))
        known = (instance_of(snapshot, snapshot.known_as(endpoint)) for endpoint in endpoints)
        primary, *servers = await asyncio.gather(*map(self._node.executor.read, known))
        return [
            standby_declarations.describe_rebuild(member, server, primary, self._state.alias_of(record))
            for member, server in zip(members, servers, strict=True)
        ]

    async def _next_copy(self, record: ClusterRecord, standby: str) -> InstanceKey | None:
        """Return the next server to rebuild in a standby (disaster recovery replicas); None if there is none.

        Wait up to 15 s until discovery lists that server in the cluster of `record`.
        """
        deadline = utc_now() + _ATTACHMENT
        while key := standby_declarations.choose_next_to_rebuild(record, self._state.snapshot, standby):
            if instance_of(self._state.snapshot, key).cluster_id == record.cluster_id or utc_now() > deadline:
                return key
            await asyncio.sleep(_AGAIN_S)
        return None

    def _standby_named(self, record: ClusterRecord, named: str, name: str) -> str:
        """Return the name of the existing standby (disaster recovery replicas) that a request refers to, or empty.

        Args:
            named: The name of a standby, or the endpoint of one of its members.
            name: The name that the request wants to give the standby; empty = none.
        """
        endpoint = endpoint_in(named)
        member = endpoint and self._state.member_at(record.cluster_id, self._state.snapshot.known_as(endpoint))
        if member and (not name or (name == member.subcluster and member.role in REPLACED)):
            named = member.subcluster
        return named if named in record.standbys else ""

    def _joining(self, record: ClusterRecord, named: str) -> tuple[list[Instance], str]:
        """Return the servers that would form a standby (disaster recovery replicas), and their current cluster's ID.

        `named` is a replica of the cluster of `record`, in which case the ID is empty, or another cluster. The topmost
        server comes first.
        """
        snapshot, endpoint = self._state.snapshot, endpoint_in(named)
        other_id = (endpoint and self._cluster_of_member(snapshot.known_as(endpoint))) or self._cluster_id(named)
        if other_id == record.cluster_id:
            if endpoint is None or snapshot.known_as(endpoint) == snapshot.known_as(record.endpoint):
                raise DeclarationRefused(f"{named} is the cluster itself: name a replica, or another cluster")
            return declarations.list_branch(self._instance(endpoint), snapshot.members(other_id)), ""
        merged = self._state.primaries.get(other_id)
        top = snapshot.at(merged.endpoint) if merged else next(iter(find_roots(None, snapshot.members(other_id))), None)
        if top is None:
            raise DeclarationRefused(f"the primary of {named} is not known")
        return declarations.list_branch(top, snapshot.members(top.cluster_id)), other_id

    def _name_of(self, named: str, cluster_id: str) -> str:
        record, cluster = self._state.primaries.get(cluster_id), self._state.snapshot.clusters.get(cluster_id)
        alias = self._state.alias_of(record) if record is not None else cluster.alias if cluster is not None else ""
        if not alias or is_endpoint(alias):
            raise DeclarationRefused(f"{named} has no name: give the standby one with --name")
        return alias

    async def _change(self, request: ChangeRequest) -> None:
        if error := await self._app.requests.ensure(request):
            raise DeclarationRefused(f"{request.instance} could not be changed: {error}")

    async def _attach(self, key: InstanceKey, record: ClusterRecord, owner: str) -> str:
        """Request the rejoin of a new member, unless an automatic rejoin starts first.

        Wait up to 15 s, and return a sentence that states whether the member replicates from the primary.
        """
        deadline, is_requested = utc_now() + _ATTACHMENT, False
        while utc_now() < deadline:
            member = self._state.member_at(record.cluster_id, key)
            is_idle = self._state.open_record(record.cluster_id) is None
            if member is not None and member.role is Role.REPLICA:
                return f"{key} replicates from {record.endpoint}"
            # The end of the rejoin may reach this node before the new role, so only the record shows a failure.
            if member is None or member.role is not Role.LEFT or (is_idle and is_requested and member.failures):
                break
            if is_idle and not is_requested and self._instance(key).cluster_id == record.cluster_id:
                with suppress(DomainError):  # The record is written; the blockers show what is left to do.
                    await self._app.requests.start_rejoin(key, "", owner)
                    is_requested = True
            await asyncio.sleep(_AGAIN_S)
        return f"{key} does not replicate from {record.endpoint} yet: {advised.rejoin(key).text} shows why"

    async def unset_standby(self, name: str, alias: str, owner: str, *, dry_run: bool) -> Outcome:
        """Detach the standby (disaster recovery replicas) `name` from its source, as a separate cluster `alias`.

        After an interruption, the caller must repeat the request.

        Raises:
            ObserveOnly, ChangeRefused, DeclarationRefused: The policy forbids changes, the replication channel could
                not be removed, or the standby is unknown or cannot be detached. It is then still recorded as a standby.
        """

        async def detach() -> Outcome:
            record = self._state.with_subcluster(name)
            if record is None:
                raise DeclarationRefused(f"there is no standby {name}")
            servers = await self._read(self._idle(record))
            top = standby_declarations.find_primary_to_release(record, servers, name)
            self._require_free(alias, self._id_for(alias), subcluster=name)
            detached = replace(top, channels=())
            planned = declarations.declare_split(
                record, [detached if old is top else old for old in servers], detached, alias
            )
            if top.channels and not dry_run:
                await self._change(ChangeRequest(ChangeKind.RESET_REPLICA, top.key, owner=owner))
            effects = (
                *(f"{top.key} no longer replicates from {source}" for source in top.sources),
                *planned.effects,
                advised.read_only(top.key, on=False).that("makes it writable").text,
            )
            return Outcome("", replace(planned, effects=effects))

        outcome = await self._confirmed(name, detach)
        assert outcome.declaration.primary is not None
        if dry_run:
            return outcome
        separated = await self.split(outcome.declaration.primary.key, alias, owner, dry_run=False)
        return replace(separated, declaration=outcome.declaration)

    async def standbys(self, cluster: str) -> tuple[ClusterRecord, Instance, list[Standby]]:
        """Return the record, the primary and the standbys (groups of disaster recovery replicas) of a cluster.

        The servers are read again first. This node need not be the leader.
        """
        record, snapshot = self._record(self._state.cluster_or_standby(cluster)), self._node.policies.topology()
        for names in ([record.active_subcluster], record.standbys):  # What a standby lacks then is really missing.
            servers = (server for name in names for server in list_subcluster_servers(record, snapshot, name))
            readings = await asyncio.gather(*map(self._node.executor.read, servers))
            snapshot = snapshot.with_instances(readings)
        primary = instance_of(snapshot, snapshot.known_as(record.endpoint))
        return record, primary, describe_standbys(record, snapshot, counts=True)

    async def set_partner(self, cluster: str, endpoint: InstanceKey | None, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            record, partner = self._record(cluster), None if endpoint is None else self._instance(endpoint)
            declaration = declarations.declare_partner(record, self._state.snapshot.members(record.cluster_id), partner)
            return await self._apply(record, declaration, dry_run=dry_run)

        return await self._confirmed(cluster, attempt)

    async def confirm_data(self, endpoint: InstanceKey, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            server = await self._node.executor.read(self._instance(endpoint))
            record = self._idle(self._record(server.cluster_id))
            declaration = declarations.declare_same_data(
                record, self._state.snapshot.members(record.cluster_id), server
            )
            return await self._apply(record, declaration, dry_run=dry_run)

        return await self._confirmed(str(endpoint), attempt)

    async def accept_upstream(
        self, cluster: str, channel: str | None, password_name: str, *, skip_login_check: bool | None, dry_run: bool
    ) -> Outcome:
        async def attempt() -> Outcome:
            record = self._idle(self._record(cluster))
            members = self._state.snapshot.members(record.cluster_id)
            servers = [
                await self._node.executor.read(server, settings=True) if server.upstreams else server
                for server in members
            ]
            if not servers:
                raise DeclarationRefused(f"no server of {cluster} is known: discover {record.endpoint} first")
            declaration = declarations.declare_upstream_accepted(
                record, servers, channel, password_name, skip_login_check=skip_login_check
            )
            return await self._apply(record, declaration, dry_run=dry_run)

        return await self._confirmed(cluster, attempt)

    async def remove_upstream(self, cluster: str, channel: str | None, *, accept_loss: bool, dry_run: bool) -> Outcome:
        """Remove an upstream (an external source); wait up to 5 s until its channel is deleted on the primary."""

        async def attempt() -> Outcome:
            record = self._idle(self._record(cluster))
            primary = self._state.snapshot.at(record.endpoint)
            primary = primary and await self._node.executor.read(primary)
            declaration = declarations.declare_upstream_removed(record, primary, channel, accept_loss=accept_loss)
            return await self._apply(record, declaration, dry_run=dry_run)

        outcome = await self._confirmed(cluster, attempt)
        deadline = utc_now() + _MAX_WAIT
        while outcome.record is not None and self._has_removed_upstream(outcome.record):
            if utc_now() > deadline:
                effect = f"{outcome.record.endpoint} still has it: the status shows why"
                return replace(outcome, declaration=Declaration((*outcome.declaration.effects, effect)))
            await asyncio.sleep(_AGAIN_S)
        return outcome

    def _has_removed_upstream(self, record: ClusterRecord) -> bool:
        primary = self._state.snapshot.at(record.endpoint)
        removed = (upstream for upstream in record.upstreams if upstream.state is UpstreamState.REMOVED)
        return primary is not None and any(channel_of(primary, upstream) for upstream in removed)

    async def forget(self, endpoint: InstanceKey, terms: ReleaseTerms, *, dry_run: bool) -> Outcome:
        """Remove a server from its cluster's stored member list, if it is listed, and stop monitoring it."""
        self.require_release(terms)
        key, monitored = self._state.snapshot.known_as(endpoint), self._state.snapshot.at(endpoint)
        cluster_id = self._cluster_of_member(key) or (monitored.cluster_id if monitored is not None else "")

        released: Released | None = None  # A repeated attempt may no longer find the server.

        async def attempt() -> Outcome:
            nonlocal released
            record, declaration = self._state.primaries.get(cluster_id), Declaration((f"{key} is no longer monitored",))
            if (server := self._state.snapshot.at(key)) is not None and not server.reading.has_failed:
                server = await self._node.executor.read(server)
            if record is not None:
                others = [other for other in self._state.snapshot.members(cluster_id) if other.key != key]
                declaration = declarations.declare_server_forgotten(
                    self._idle(record), [*others, server] if server else others, key
                )
            released = released or await self.release({key: bool(server and server.sources)}, terms, dry_run=dry_run)
            if record is None:
                if not (monitored is not None if dry_run else await self._monitoring.forget(key)):
                    raise InstanceUnknown(str(endpoint))
                return released.added_to(Outcome("", declaration))
            if not dry_run:
                await self._monitoring.forget(key)
                await self._until_unmonitored({key})
            return released.added_to(await self._apply(record, declaration, dry_run=dry_run))

        return await self._confirmed(str(endpoint), attempt)

    async def forget_cluster(self, cluster: str, terms: ReleaseTerms, *, dry_run: bool) -> Outcome:
        """End the membership of all servers of a cluster, and stop monitoring them."""
        self.require_release(terms)
        cluster_id = self._cluster_id(cluster)
        released = await self._repeating(partial(self._release_cluster, cluster_id, terms, dry_run=dry_run))

        async def attempt() -> Outcome:
            record = self._state.primaries.get(cluster_id)
            keys = [server.key for server in self._state.snapshot.members(cluster_id)]
            if record is not None:
                self._idle(record)
            if not dry_run:
                await asyncio.gather(*map(self._monitoring.forget, keys))
                await self._until_unmonitored(set(keys))
            if record is None:
                return Outcome("", Declaration(tuple(f"{key} is no longer monitored" for key in keys)))
            return await self._apply(record, declarations.declare_cluster_forgotten(record), dry_run=dry_run)

        return released.added_to(await self._repeating(attempt))

    async def _release_cluster(self, cluster_id: str, terms: ReleaseTerms, *, dry_run: bool) -> Released:
        """List primacy's settings on all members of a cluster, and undo them if `terms.undo_settings` is set.

        Only primaries lose the persisted read-only setting. Before undoing, this method pauses automatic work on the
        cluster for a minute, because primacy would otherwise restore the semi-synchronous settings. If the request is
        interrupted, primacy restores them after that pause.
        """
        record, snapshot = self._state.primaries.get(cluster_id), self._state.snapshot
        primary = snapshot.known_as(record.endpoint) if record and record.closure is None else None
        members = sorted(snapshot.members(cluster_id), key=lambda server: server.key != primary)
        if record is not None and terms.undo_settings and not dry_run:
            for server in members:
                self._node.policies.require(cluster_id, server.key)
            if not self._idle(record).is_paused(end_time := utc_now() + _RELEASE_PAUSE):
                pause = Pause.until(terms.owner, "the cluster is being forgotten", end_time)
                await self._apply(record, Declaration((), RecordUpdate(pause=pause)), dry_run=False)
        stays_read_only = {server.key: server.key != primary and not server.leads for server in members}
        return await self.release(stays_read_only, terms, dry_run=dry_run)

    def require_release(self, terms: ReleaseTerms) -> None:
        """Raise `UpgradeUnfinished` if `--undo-settings` is requested before all primacy nodes are upgraded to 0.2.

        An older node could not read the journal record of that operation.
        """
        if terms.undo_settings:
            GroupVersion.V0_2.require(self._state.registry.group_version, "--undo-settings")

    async def release(
        self, stays_read_only: Mapping[InstanceKey, bool], terms: ReleaseTerms, *, dry_run: bool
    ) -> Released:
        """List the server settings that rely on primacy, and undo them if `terms.undo_settings` is set.

        Examples are a semi-synchronous wait without a timeout, and a persisted `read_only`.

        Args:
            stays_read_only: The servers, and whether each must still start read-only.

        Raises:
            ObserveOnly, ChangeRefused, DeclarationRefused: A server that responds was not changed.
        """
        effects, have_settings = list[str](), False
        for key, read_only in stays_read_only.items():
            server = instance_of(self._state.snapshot, key)
            if key in self._state.snapshot.instances and not server.reading.has_failed:
                server = await self._node.executor.read(server, settings=True)
            cluster = self._node.cluster(server.cluster_id, self._state.snapshot)
            if in_file := undo_option_file_operations(cluster, server, stays_read_only=read_only):
                effects.append(describe_option_file(server, is_undone=terms.undo_settings))
            if in_file or undo_settings_operations(server, stays_read_only=read_only):
                have_settings = True
                if terms.undo_settings and not dry_run:
                    await self._change(
                        ChangeRequest(ChangeKind.RELEASE_SERVER, key, read_only=read_only, owner=terms.owner)
                    )
            effects += describe_remaining_settings(server, stays_read_only=read_only, is_undone=terms.undo_settings)
        return Released(effects, have_settings and not terms.undo_settings)

    async def _until_unmonitored(self, keys: set[InstanceKey]) -> None:
        """Wait up to 1 s until forgotten servers leave the topology, so that they are not recorded again."""
        with suppress(TimeoutError):  # A replica that still names one as its source brings it back.
            async with asyncio.timeout(1):
                while not keys.isdisjoint(self._state.snapshot.instances):  # noqa: ASYNC110  The feed has no event.
                    await asyncio.sleep(_AGAIN_S)

    async def _confirmed(self, subject: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt` like `_repeating`, and read the cluster, standby or server `subject` again before a refusal."""
        self._token()
        cluster_id = ""
        with suppress(DomainError):  # The attempt reports an unknown name in its own terms.
            cluster_id = self._state.cluster_or_standby(subject)
        return await self._node.confirmed(cluster_id, partial(self._repeating, attempt))

    async def _repeating(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run `attempt`, and retry for up to 5 s if the cluster record changes or a recovery is open that ends soon."""
        deadline = utc_now() + _MAX_WAIT
        while True:
            self._token()
            try:
                return await attempt()
            except (RecordChanged, RecoveryOpen) as error:
                running = self._state.records.get(error.recovery_id) if isinstance(error, RecoveryOpen) else None
                if utc_now() > deadline or (running is not None and not _is_housekeeping(running.recovery)):
                    raise
            except (LeaseLost, JournalUnavailable, JournalRefused, StaleFencingToken) as error:
                raise DependencyUnavailable("consensus", str(error)) from None
            await asyncio.sleep(_AGAIN_S)

    async def _apply(
        self, record: ClusterRecord, declaration: Declaration, owner: str = "", *, dry_run: bool
    ) -> Outcome:
        if dry_run:
            return Outcome(record.cluster_id, declaration)
        update, successor = declaration.update, declaration.primary
        if successor is not None:
            recovery = replace(
                adoption(self._node, record, successor, declaration.loss, owner), fencing_token=self._token()
            )
            entry = replace(record, endpoint=successor.key, server_uuid=successor.server_uuid)
            await self._app.publish_adopted(recovery, entry, update.notes)
            rest = Declaration(declaration.effects, replace(update, notes=()))

            async def finish() -> Outcome:  # A new attempt at the whole would no longer find the succession.
                return await self._apply(self._state.primaries[entry.cluster_id], rest, dry_run=False)

            return replace(await self._repeating(finish), declaration=declaration)
        if update != RecordUpdate():
            record = await self._store.update_cluster(self._token(), record, update)
            self._state.change_primaries([record], first=False)
        return Outcome(record.cluster_id, declaration, record)

    def _token(self) -> int:
        self._node.require_lease()
        token = self._node.token
        if token is None:
            raise DependencyUnavailable("recovery", "the lease has just ended")
        return token

    def _cluster_id(self, cluster: str) -> str:
        """Return the ID of a cluster given by ID, alias or a member's address, even if no server of it is monitored."""
        with suppress(ClusterUnknown):
            return self._state.cluster_of(cluster)
        named = (key for key, record in self._state.primaries.items() if cluster in (key, record.alias))
        if cluster_id := next(named, "") or self._cluster_of_member(endpoint_in(cluster)):
            return cluster_id
        raise ClusterUnknown(cluster)

    def _cluster_of_member(self, endpoint: InstanceKey | None) -> str:
        """Return the ID of the cluster that records the server at an endpoint, by UUID or else by endpoint."""
        uuid = "" if endpoint is None else self._state.snapshot.uuid_of(endpoint)
        members = [(key, member) for key, record in self._state.primaries.items() for member in record.members]
        present = (key for key, member in members if member.server_uuid == uuid)
        return next(present, "") or next((key for key, member in members if member.endpoint == endpoint), "")

    def _record(self, cluster: str) -> ClusterRecord:
        record = self._state.primaries.get(self._cluster_id(cluster))
        if record is None:
            raise DeclarationRefused(
                f"cluster {cluster} has no record yet: it needs exactly one writable server, with a running replica"
            )
        return record

    def _idle(self, record: ClusterRecord) -> ClusterRecord:
        """Return the record, or raise `RecoveryOpen`: while a recovery runs, only that recovery may change roles."""
        if (running := self._state.open_record(record.cluster_id)) is not None:
            raise RecoveryOpen(record.cluster_id, running.recovery.recovery_id)
        return record

    def _require_unchanged(self, record: ClusterRecord) -> None:
        newest = self._idle(self._record(record.cluster_id))
        if newest.version != record.version:
            raise RecordChanged(newest.version, record.version)

    def _instance(self, endpoint: InstanceKey) -> Instance:
        instance = self._state.snapshot.at(endpoint)
        if instance is None:
            raise InstanceUnknown(str(endpoint))
        return instance

    async def _read(self, record: ClusterRecord) -> list[Instance]:
        """Read the servers of a cluster, and the writable ones once more: no replica may seem ahead of its source."""
        read = self._node.executor.read
        servers = await asyncio.gather(*map(read, self._state.snapshot.members(record.cluster_id)))
        return [await read(server) if server.writable else server for server in servers]


def _subcluster_that_leaves(record: ClusterRecord, split: Declaration) -> str:
    """Return the name of the standby (disaster recovery replicas) whose members all leave in `split`, or empty."""
    leaving = {note.server_uuid for note in split.update.notes}
    staying = {member.subcluster for member in record.members if member.server_uuid not in leaving}
    return next((name for name in record.standbys if name not in staying), "")


def _find(servers: Sequence[Instance], key: InstanceKey) -> Instance:
    return next(server for server in servers if server.key == key)


def _require_acceptance(
    record: ClusterRecord, declaration: Declaration, *, accepted: bool, stopped: Sequence[InstanceKey] = ()
) -> None:
    if declaration.abandoned and not accepted:
        primary = record.endpoint if declaration.primary is None else declaration.primary.key
        abandoned = {str(key): gtid_set for key, gtid_set in declaration.abandoned.items()}
        raise LossNotAccepted(str(primary), abandoned, ", ".join(map(str, stopped)))


def _is_housekeeping(recovery: Recovery) -> bool:
    """Return whether a recovery is automatic or a short change. A purge by policy is not recorded as automatic."""
    return recovery.started_by == AUTOMATIC or is_short_change(recovery)
