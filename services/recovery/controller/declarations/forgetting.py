"""Stops managing servers and clusters, and undoes the settings of primacy."""

import asyncio
from collections.abc import Mapping, Sequence
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple

from primacy.advice.v1.impact_pb2 import Impact
from primacy.consensus.v1.registry_pb2 import InstancePromotionRule, RegistryItem
from primacy.consensus.v1.state_pb2 import DeclaredItem, WriteDeclarationsRequest

from services.recovery.controller.declarations.records import AGAIN_S, Outcome, Records
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.operations import apply_all
from services.recovery.core.model.servers.record import RecordUpdate
from services.recovery.core.procedures.changes.release import describe_undo, plan_undo
from services.recovery.core.procedures.durability.earlier_settings import build_released_state
from services.recovery.core.rules.decision import declarations
from services.recovery.core.rules.decision.declarations import Declaration
from services.recovery.core.rules.decision.evidence import may_have_only_copy
from services.recovery.ports import FleetStore, Monitoring
from services.shared.advice.advice import Advice, by_hand
from services.shared.group.record import Pause
from services.shared.narration.work import describe_forgetting
from services.shared.registry.items import Registry, permanent_of
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import InstanceUnknown
from services.shared.runtime.pacing import poll_until
from services.shared.topology.identity import may_be_moved
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot

_RELEASE_PAUSE: Final = timedelta(minutes=1)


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


def list_inherited_rules(
    registry: Registry, snapshot: TopologySnapshot, key: InstanceKey
) -> list[InstancePromotionRule]:
    """Return the permanent promotion rule of a server for each address to which it has moved, and that has none."""
    rule, former = permanent_of(registry.rules.get(key)), snapshot.instances.get(key)
    if rule is None or former is None:
        return []
    moved = (server.key for server in snapshot.members(former.cluster_id) if may_be_moved(former, server))
    return [InstancePromotionRule(instance=str(new), rule=rule.rule) for new in moved if new not in registry.rules]


class Forgetting:
    """The requests to forget servers and clusters."""

    def __init__(self, records: Records, monitoring: Monitoring, store: FleetStore) -> None:
        self._records, self._store = records, store
        self._node, self._state = records.app.node, records.app.node.state
        self._monitoring = monitoring

    def describe(self, endpoint: InstanceKey) -> Impact:
        """Return the impact of forgetting a server."""
        key = self._state.snapshot.known_as(endpoint)
        cluster = self._node.cluster(self._records.cluster_of_member(key))
        member, primary = cluster.member_at(key), cluster.primary
        is_holder = (
            member is not None
            and member is not primary
            and (
                member.role not in (Role.REPLICA, Role.LEFT, Role.COPYING)
                or may_have_only_copy(cluster, key)
                or bool(member.instance and member.instance.errant_gtid_set)
                or (member.is_absent and primary is not None and primary.is_absent)  # It may have acknowledged last.
            )
        )
        return describe_forgetting(str(key), is_cluster=False, unique_holders=[key] if is_holder else [])

    async def forget(self, endpoint: InstanceKey, terms: ReleaseTerms, *, accept_loss: bool, dry_run: bool) -> Outcome:
        """Remove a server from its cluster's stored member list, if it is listed, and stop monitoring it."""
        key, monitored = self._state.snapshot.known_as(endpoint), self._state.snapshot.at(endpoint)
        cluster_id = self._records.cluster_of_member(key) or (monitored.cluster_id if monitored is not None else "")

        released: Released | None = None  # A repeated attempt may no longer find the server.

        async def attempt() -> Outcome:
            nonlocal released
            record, declaration = self._state.primaries.get(cluster_id), Declaration((f"{key} is no longer monitored",))
            if (server := self._state.snapshot.at(key)) is not None and not server.reading.has_failed:
                server = await self._node.executor.read(server)
            if record is not None and not (accept_loss or dry_run):
                self._require_no_loss(cluster_id, key)
            if record is not None:
                others = [other for other in self._state.snapshot.members(cluster_id) if other.key != key]
                declaration = declarations.declare_server_forgotten(
                    self._records.idle(record), [*others, server] if server else others, key
                )
            released = released or await self.release({key: bool(server and server.sources)}, terms, dry_run=dry_run)
            if record is None:
                if not (monitored is not None if dry_run else await self._monitoring.forget(key)):
                    raise InstanceUnknown(str(endpoint))
                return released.added_to(Outcome("", declaration))
            if not dry_run:
                await self._pass_on_rule(key, terms.owner)
                await self._monitoring.forget(key)
                await self._until_unmonitored({key})
            return released.added_to(await self._records.apply(record, declaration, dry_run=dry_run))

        return await self._records.confirmed(str(endpoint), attempt)

    async def _pass_on_rule(self, key: InstanceKey, owner: str) -> None:
        """Store the promotion rule of a moved MariaDB server, which has it only while its former address is known."""
        registry = self._state.registry
        writes = list_inherited_rules(registry, self._state.snapshot, key)
        if writes:
            request = WriteDeclarationsRequest(
                fencing_token=self._records.token(),
                expected_version=registry.declared_version,
                owner=owner,
                reason=f"it has moved from {key}",
                items=[DeclaredItem(item=RegistryItem(promotion_rule=rule)) for rule in writes],
            )
            await self._store.write_declarations(request, ())

    def _require_no_loss(self, cluster_id: str, server: InstanceKey) -> None:
        if may_have_only_copy(self._node.cluster(cluster_id), server):
            forget = advised.forget(server, accept_loss=True).that(gives_up="those writes")
            raise DeclarationRefused(
                f"{server} may have the only copy of writes that the primary has lost",
                by_hand(f"start {server} with its data") | Advice.of(forget),
            )

    async def forget_cluster(self, cluster: str, terms: ReleaseTerms, *, dry_run: bool) -> Outcome:
        """End the membership of all servers of a cluster, and stop monitoring them."""
        cluster_id = self._records.cluster_id(cluster)
        released = await self._records.repeating(partial(self._release_cluster, cluster_id, terms, dry_run=dry_run))

        async def attempt() -> Outcome:
            record = self._state.primaries.get(cluster_id)
            keys = [server.key for server in self._state.snapshot.members(cluster_id)]
            if record is not None:
                self._records.idle(record)
            if not dry_run:
                await asyncio.gather(*map(self._monitoring.forget, keys))
                await self._until_unmonitored(set(keys))
            if record is None:
                return Outcome("", Declaration(tuple(f"{key} is no longer monitored" for key in keys)))
            return await self._records.apply(record, declarations.declare_cluster_forgotten(record), dry_run=dry_run)

        return released.added_to(await self._records.repeating(attempt))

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
            if not self._records.idle(record).is_paused(end_time := utc_now() + _RELEASE_PAUSE):
                pause = Pause.until(terms.owner, "the cluster is being forgotten", end_time)
                await self._records.apply(record, Declaration((), RecordUpdate(pause=pause)), dry_run=False)
        stays_read_only = {server.key: server.key != primary and not server.leads for server in members}
        return await self.release(stays_read_only, terms, dry_run=dry_run)

    async def release(
        self, stays_read_only: Mapping[InstanceKey, bool], terms: ReleaseTerms, *, dry_run: bool
    ) -> Released:
        """List the settings that primacy has made on servers, and undo them if `terms.undo_settings` is set.

        Args:
            stays_read_only: The servers, the primary first, and whether each must still start read-only.

        Raises:
            ObserveOnly, ChangeRefused, DeclarationRefused: A server that responds was not changed.
        """
        effects, have_settings, is_real = list[str](), False, terms.undo_settings and not dry_run
        released = list[Instance]()  # As they are after their undo, which matters to that of their replicas.
        for key, read_only in stays_read_only.items():
            server = instance_of(self._state.snapshot, key)
            if key in self._state.snapshot.instances and not server.reading.has_failed:
                server = await self._node.executor.read(server, settings=True)
            cluster = self._node.cluster(server.cluster_id, self._state.snapshot).with_readings(released)
            undo = plan_undo(cluster, server, stays_read_only=read_only)
            have_settings |= undo.changes_server
            if undo.changes_server and is_real:
                await self._records.change(
                    ChangeRequest(ChangeKind.RELEASE_SERVER, key, read_only=read_only, owner=terms.owner)
                )
            if server.responds:
                released.append(apply_all(undo.operations, server))
            effects += describe_undo(undo, server, stays_read_only=read_only, is_done=terms.undo_settings)
        if is_real and released:
            await self._store_release(released)
        return Released(effects, have_settings and not terms.undo_settings)

    async def _store_release(self, released: Sequence[Instance]) -> None:
        """Record that no durability is in force any more, if the primary is among the released servers."""
        cluster, keys = self._node.cluster(released[0].cluster_id), {server.key for server in released}
        if cluster.remembered.cluster_id and cluster.primary is not None and cluster.primary.key in keys:
            await self._node.consensus.set_durability_state(self._node.name, build_released_state(cluster, keys))

    async def _until_unmonitored(self, keys: set[InstanceKey]) -> None:
        """Wait up to 1 s until forgotten servers leave the topology, so that they are not recorded again."""
        # A replica that still names one as its source brings it back.
        await poll_until(lambda: keys.isdisjoint(self._state.snapshot.instances), 1, AGAIN_S)
