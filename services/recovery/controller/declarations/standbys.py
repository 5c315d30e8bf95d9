"""Attaches, detaches and describes standbys: named groups of replicas for disaster recovery."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.controller.declarations.records import AGAIN_S, Outcome, Records
from services.recovery.controller.declarations.roles import Roles
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.rules.decision import declarations, standby_declarations
from services.recovery.core.rules.decision.declarations import Declaration
from services.recovery.core.rules.decision.standbys import (
    Standby,
    describe_standbys,
    find_roots,
    list_subcluster_servers,
)
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DomainError
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, endpoint_in, is_endpoint
from services.shared.topology.role import REPLACED, Role

_ATTACHMENT: Final = timedelta(seconds=15)


class Standbys:
    """The requests about standbys."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._node, self._state = records.app.node, records.app.node.state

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
            record = self._records.idle(self._records.record_of(cluster))
            if standby := self._standby_named(record, named, name):
                replacements = await self._replacements(record, standby) if rebuild else []
                declaration = Declaration((f"{standby} is already a standby", *replacements))
                return await with_next_copy(Outcome(record.cluster_id, declaration, record), standby)
            known, other_id = self._joining(record, named)
            merged = self._state.primaries.get(other_id)
            subcluster = name or self._name_of(named, other_id)
            own = subcluster if subcluster in record.subclusters else ""
            self._records.require_free(subcluster, record.cluster_id, other_id, subcluster=own)

            joining = await asyncio.gather(*map(self._node.executor.read, known))
            servers = [
                server
                for server in await self._records.read_servers(record)
                if server.key not in {new.key for new in joining}
            ]
            alias = self._state.alias_of(record)
            declaration = standby_declarations.declare_standby(
                record,
                alias,
                servers,
                joining,
                subcluster,
                merged and self._records.idle(merged),
                rebuild=rebuild,
                force=force,
            )
            replacements = await self._replacements(record, subcluster, declaration.update.notes) if rebuild else []
            top = joining[0]
            is_copied = any(
                note.endpoint == top.key and note.role is Role.DIVERGED for note in declaration.update.notes
            )
            if (
                is_copied
                and (plan := await self._records.app.requests.attachments.plan_rebuild_as_member(top, record)).refusal
            ):
                raise DeclarationRefused(plan.refusal_reason)
            if top.read_only is not True and top.key not in stopped:
                stopped.append(top.key)
                if not dry_run:
                    await self._records.change(
                        ChangeRequest(ChangeKind.SET_READ_ONLY, top.key, keep_open=True, owner=owner)
                    )
                    return await attempt()  # Only a reading from after its last write shows that it has nothing more.
            effects = (*(f"{key} is made read-only" for key in stopped), *declaration.effects, *replacements)
            outcome = await self._records.apply(record, replace(declaration, effects=effects), dry_run=dry_run)
            if dry_run or is_copied or standby_declarations.is_attached(top, servers):
                return await with_next_copy(outcome, subcluster)
            effect = await self._attach(top.key, record, owner)
            stored = self._state.primaries.get(record.cluster_id)
            return await with_next_copy(Outcome(record.cluster_id, Declaration((*effects, effect)), stored), subcluster)

        return await self._records.confirmed(cluster, attempt)

    async def _replacements(self, record: ClusterRecord, standby: str, notes: Sequence[MemberRecord] = ()) -> list[str]:
        """Return a message for each member of a standby whose data must be replaced.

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
        """Return the next server to rebuild in a standby; None if there is none.

        Wait up to 15 s until discovery lists that server in the cluster of `record`.
        """
        deadline = utc_now() + _ATTACHMENT
        while key := standby_declarations.choose_next_to_rebuild(record, self._state.snapshot, standby):
            if instance_of(self._state.snapshot, key).cluster_id == record.cluster_id or utc_now() > deadline:
                return key
            await asyncio.sleep(AGAIN_S)
        return None

    def _standby_named(self, record: ClusterRecord, named: str, name: str) -> str:
        """Return the name of the existing standby that a request refers to, or empty.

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
        """Return the servers that would form a standby, and their current cluster's ID.

        `named` is a replica of the cluster of `record`, in which case the ID is empty, or another cluster. The topmost
        server comes first.
        """
        snapshot, endpoint = self._state.snapshot, endpoint_in(named)
        other_id = (
            endpoint and self._records.cluster_of_member(snapshot.known_as(endpoint))
        ) or self._records.cluster_id(named)
        if other_id == record.cluster_id:
            if endpoint is None or snapshot.known_as(endpoint) == snapshot.known_as(record.endpoint):
                raise DeclarationRefused(f"{named} is the cluster itself: name a replica, or another cluster")
            return declarations.list_branch(self._records.instance_at(endpoint), snapshot.members(other_id)), ""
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

    async def _attach(self, key: InstanceKey, record: ClusterRecord, owner: str) -> str:
        """Request the rejoin of a new member, unless an automatic rejoin starts first.

        Wait up to 15 s, and return a sentence that states whether the member replicates from the primary.
        """
        deadline, is_requested = utc_now() + _ATTACHMENT, False
        while utc_now() < deadline:
            member = self._state.member_at(record.cluster_id, key)
            is_idle = self._state.journal.open_record(record.cluster_id) is None
            if member is not None and member.role is Role.REPLICA:
                return f"{key} replicates from {record.endpoint}"
            # The end of the rejoin may reach this node before the new role, so only the record shows a failure.
            if member is None or member.role is not Role.LEFT or (is_idle and is_requested and member.failures):
                break
            if is_idle and not is_requested and self._records.instance_at(key).cluster_id == record.cluster_id:
                with suppress(DomainError):  # The record is written; the blockers show what is left to do.
                    await self._records.app.requests.attachments.start_rejoin(key, "", owner)
                    is_requested = True
            await asyncio.sleep(AGAIN_S)
        return f"{key} does not replicate from {record.endpoint} yet: {advised.rejoin(key).text} shows why"

    async def unset_standby(self, name: str, alias: str, owner: str, *, dry_run: bool) -> Outcome:
        """Detach the standby `name` from its source, as a separate cluster `alias`.

        After an interruption, the caller must repeat the request.

        Raises:
            ObserveOnly, ChangeRefused, DeclarationRefused: The policy forbids changes, the replication channel could
                not be removed, or the standby is unknown or cannot be detached. It is then still recorded as a standby.
        """

        async def detach() -> Outcome:
            record = self._state.with_subcluster(name)
            if record is None:
                raise DeclarationRefused(f"there is no standby {name}")
            servers = await self._records.read_servers(self._records.idle(record))
            top = standby_declarations.find_primary_to_release(record, servers, name)
            self._records.require_free(alias, self._records.id_for(alias), subcluster=name)
            detached = replace(top, channels=())
            planned = declarations.declare_split(
                record, [detached if old is top else old for old in servers], detached, alias
            )
            if top.channels and not dry_run:
                await self._records.change(ChangeRequest(ChangeKind.RESET_REPLICA, top.key, owner=owner))
            effects = (
                *(f"{top.key} no longer replicates from {source}" for source in top.sources),
                *planned.effects,
                advised.read_only(top.key, on=False).that("makes it writable").text,
            )
            return Outcome("", replace(planned, effects=effects))

        outcome = await self._records.confirmed(name, detach)
        assert outcome.declaration.primary is not None
        if dry_run:
            return outcome
        separated = await Roles(self._records).split(outcome.declaration.primary.key, alias, owner, dry_run=False)
        return replace(separated, declaration=outcome.declaration)

    async def describe(self, cluster: str) -> tuple[ClusterRecord, Instance, list[Standby]]:
        """Return the record, the primary and the standbys of a cluster.

        The servers are read again first. This node need not be the leader.
        """
        record = self._records.record_of(self._state.cluster_or_standby(cluster))
        snapshot = self._node.policies.topology()
        for names in ([record.active_subcluster], record.standbys):  # What a standby lacks then is really missing.
            servers = (server for name in names for server in list_subcluster_servers(record, snapshot, name))
            readings = await asyncio.gather(*map(self._node.executor.read, servers))
            snapshot = snapshot.with_instances(readings)
        primary = instance_of(snapshot, snapshot.known_as(record.endpoint))
        return record, primary, describe_standbys(record, snapshot, counts=True)
