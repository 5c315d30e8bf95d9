"""gRPC servicer of the registry: one implementation for the items of all kinds.

The registry can be read once, or as a stream of changes. A write about a server or cluster that this node's discovery
service does not know is refused unless it is forced.
"""

import asyncio
import itertools
import sys
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from copy import replace
from dataclasses import dataclass
from typing import Any, Final

import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from primacy.advice.v1.impact_pb2 import Impact
from primacy.consensus.v1 import registry_pb2
from primacy.consensus.v1 import registry_pb2_grpc as pb_grpc
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.topology.v1 import topology_pb2

from services.consensus.api import convert
from services.consensus.api.journal_server import chunks
from services.consensus.api.registry_requests import (
    KINDS,
    Kind,
    cluster_field,
    filter_from_request,
    item_from_request,
    key_of,
    put_from_request,
    remove_from_request,
    subjects_of,
)
from services.consensus.app import ConsensusApp
from services.consensus.core.errors import IndexNotApplied
from services.consensus.core.state.commands import RegistryCommand
from services.consensus.core.state.incidents import INCIDENT
from services.consensus.core.state.registry import POLICY, TRUST_KINDS, Item, ItemKey, Registry
from services.consensus.member_loop import MemberLoop
from services.shared.narration.impact import require_confirmed
from services.shared.narration.policies import describe_policy_change
from services.shared.registry.items import Scope, why_site_is_misspelt
from services.shared.registry.policy import has_strict_timeout, require_supported, values_of
from services.shared.runtime.clock import monotonic_s, until_tick_s
from services.shared.runtime.errors import (
    ClusterUnknown,
    DependencyUnavailable,
    DomainError,
    InstanceUnknown,
    InvalidField,
)
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import response_or_none
from services.shared.runtime.rpc.paging import page_of
from services.shared.runtime.rpc.progress import PROGRESS_S, progress_interval_s
from services.shared.runtime.rpc.requests import confirmed_of
from services.shared.runtime.rpc.status import transport_message
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import is_endpoint


async def read_registry(app: ConsensusApp, *, linearizable: bool = True, min_index: int = 0) -> Registry:
    """Return the registry as this member has applied it.

    Args:
        linearizable: First apply everything that was committed before the call.
        min_index: First apply the log up to this index.

    Raises:
        NotLeader: Only the leader knows what is committed.
        NoLeader: There is no leader.
        IndexNotApplied: The index was not applied in time.
    """
    if linearizable:
        await app.read_barrier()
    try:
        async with asyncio.timeout(app.commit_s):
            while app.loop.machine.mark.applied_index < min_index:
                await app.loop.applied.wait_beyond(app.loop.applied.count, app.commit_s)
    except TimeoutError:
        raise IndexNotApplied(app.loop.machine.mark.applied_index, min_index) from None
    return app.loop.machine.registry


@dataclass(frozen=True, slots=True)
class RegistryDelta:
    """Changes since the previous message of a stream.

    Attributes:
        revision: Log index of this state.
        changed: New and changed items; in the first message all items.
        removed: Deleted items, as they last were.
        policy_revision: Log index of the last change of any policy.
    """

    revision: int
    changed: Sequence[Item]
    removed: Sequence[Item]
    policy_revision: int
    group_version: int


class RegistryCursor:
    """The items that one watcher has received."""

    def __init__(self) -> None:
        self._items: dict[ItemKey, Item] = {}
        self._registry: Registry | None = None
        self._revision = 0

    def differences(self, registry: Registry) -> tuple[list[Item], list[Item]]:
        """Return the changed and the deleted items since the previous call.

        All items are compared only in the first call, after a snapshot, and after more changes than are remembered:
        with many items, that takes as long as a heartbeat may be late.
        """
        touched = registry.changed_since(self._revision) if registry is self._registry else None
        if touched is None:
            present = registry.items()
            touched = [*present, *(key for key in self._items if key not in present)]
        self._registry, self._revision = registry, registry.revision
        changed, removed = [], []
        for key in touched:
            if key[0] in TRUST_KINDS or key[0] == INCIDENT:
                continue
            before, now = self._items.get(key), registry.get(*key)
            if now is None and before is not None:
                removed.append(self._items.pop(key))
            elif now is not None and now != before:
                self._items[key] = now
                changed.append(now)
        return changed, removed


async def watch_registry(loop: MemberLoop, progress_s: float = PROGRESS_S) -> AsyncIterator[RegistryDelta]:
    """Yield all items, then changes; a message without changes shows that the stream is alive.

    Any number of entries, or a snapshot, may be applied between two messages. Only the difference is sent, so a slow
    receiver needs no memory.
    """
    cursor = RegistryCursor()
    while True:
        count, registry, looked = loop.applied.count, loop.machine.registry, loop.machine.registry.revision
        changed, removed = cursor.differences(registry)
        version = loop.machine.group.version
        yield RegistryDelta(loop.machine.mark.applied_index, changed, removed, registry.policy_revision, version)
        # Entries about something else send no message; without a keep-alive, the client would consider the stream dead.
        silent_until_s = monotonic_s() + until_tick_s(progress_s)
        while (
            loop.machine.registry is registry and registry.revision == looked and loop.machine.group.version == version
        ):
            left_s = silent_until_s - monotonic_s()
            if left_s <= 0 or not await loop.applied.wait_beyond(count, left_s):
                break
            count = loop.applied.count


_DISCOVERY_TIMEOUT_S: Final = 1.0


class KnownServers:
    """Checks the names of servers and clusters; accepts all of them while discovery does not respond."""

    def __init__(self, endpoint: str, open_channel: OpenChannel) -> None:
        """Create a client of discovery, which connects when needed; without endpoint, every name is accepted."""
        self._endpoint = endpoint
        self._open_channel = open_channel

    @asynccontextmanager
    async def _discovery(self) -> AsyncIterator[discovery_pb2_grpc.DiscoveryServiceAsyncStub]:
        async with self._open_channel(self._endpoint) as channel:
            yield discovery_pb2_grpc.DiscoveryServiceStub(channel)

    async def require(self, instances: Iterable[str] = (), cluster_id: str = "") -> None:
        """Raise `InstanceUnknown` or `ClusterUnknown` unless servers and cluster are known."""
        asked = list(instances)
        if not self._endpoint or not (asked or cluster_id):
            return
        async with self._discovery() as stub:
            for endpoint in asked:
                request = discovery_pb2.GetInstanceRequest(instance=endpoint)
                if await _is_missing(stub.GetInstance(request, timeout=_DISCOVERY_TIMEOUT_S)):
                    raise InstanceUnknown(endpoint)
            if cluster_id:
                wanted = discovery_pb2.GetClusterRequest(cluster=cluster_id)
                if await _is_missing(stub.GetCluster(wanted, timeout=_DISCOVERY_TIMEOUT_S)):
                    raise ClusterUnknown(cluster_id)

    async def cluster_id_of(self, name: str) -> str:
        """Return the id of a cluster, given its alias or a member; raise `ClusterUnknown`, `DependencyUnavailable`."""
        if not self._endpoint:
            raise ClusterUnknown(name)
        wanted = discovery_pb2.GetClusterRequest(cluster=name)
        async with self._discovery() as stub:
            try:
                response = await stub.GetCluster(wanted, timeout=_DISCOVERY_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if error.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT):
                    raise ClusterUnknown(name) from None
                raise DependencyUnavailable(f"discovery at {self._endpoint}", transport_message(error)) from None
        return str(response.cluster.cluster_id)

    async def single_server(self, name: str) -> topology_pb2.Instance | None:
        """Return the only server of a cluster; None if it has several, or if discovery does not know or respond."""
        if not self._endpoint:
            return None
        request = discovery_pb2.GetTopologyRequest(cluster=name)
        async with self._discovery() as stub:
            response = await response_or_none(stub.GetTopology(request, timeout=_DISCOVERY_TIMEOUT_S))
        servers = [] if response is None else list(response.snapshot.instances)
        return servers[0] if len(servers) == 1 else None


async def _is_missing(call: Awaitable[object]) -> bool:
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code() is grpc.StatusCode.NOT_FOUND
    return False


_MAX_CHANGED_ITEMS: Final = 250
"""In one message of a change. Converting thousands at once would stall this service and its clients."""
_SERVICE: Final = registry_pb2.DESCRIPTOR.services_by_name["RegistryService"]


@dataclass(frozen=True, slots=True)
class ItemMethod:
    """A method that lists, writes or deletes items of one kind, which are in the field `field` of the response."""

    kind: Kind
    field: str
    response: Callable[..., Message]
    lists: bool
    removes: bool


def _item_methods() -> dict[str, ItemMethod]:
    """Return the methods for items, by name: those whose response begins with one item or a list of them."""
    kinds = {field.message_type: KINDS[field.name] for field in registry_pb2.RegistryItem.DESCRIPTOR.fields}
    methods = {}
    for method in _SERVICE.methods:
        first = method.output_type.fields[0]
        if first.message_type in kinds:
            removes = method.name.startswith(("Delete", "End"))
            response = GetMessageClass(method.output_type)
            methods[method.name] = ItemMethod(
                kinds[first.message_type], first.name, response, first.is_repeated, removes
            )
    return methods


ITEM_METHODS: Final[Mapping[str, ItemMethod]] = _item_methods()


def replaced_item(app: ConsensusApp, method: str, request: Any) -> registry_pb2.RegistryItem | None:
    """Return the item that a call would replace or delete, None = there is none; may raise `InvalidField`."""
    item_method = ITEM_METHODS.get(method)
    if item_method is None or item_method.lists or request.validate_only:
        return None
    _resolve_alias(app, request)
    key = key_of(item_method.kind, item_from_request(item_method.kind, request, item_method.kind.key))
    item = app.loop.machine.registry.get(item_method.kind.name, key)
    return None if item is None else item.message


def _resolve_alias(app: ConsensusApp, request: Any) -> str:
    """Replace the alias of a cluster in a request with its id, so that it works while discovery is down.

    Return the name if only discovery can resolve it; empty otherwise. That includes an alias in the form of an
    endpoint: that server may belong to another cluster by now.
    """
    scope, machine = getattr(request, "policy", request), app.loop.machine
    if isinstance(scope, registry_pb2.Policy) and scope.HasField("cluster"):
        scope.cluster_id = scope.cluster  # This clears `cluster`, which is never stored.
    name: str = getattr(scope, cluster_field(scope), "")
    if not name or is_endpoint(name):
        return name
    try:
        cluster_id = str(uuid.UUID(name))
    except ValueError:
        published = machine.directory.find(name)
        cluster_id = machine.registry.cluster_named(name) or (published.cluster_id if published else "")
        if machine.clusters.get(cluster_id).merged_into:  # A policy or a downtime for it would have no effect.
            raise InvalidField(cluster_field(scope), f"{name} is a part of another cluster: name that one") from None
    if not cluster_id:
        return name
    _set_cluster(request, cluster_id)
    return ""


def with_origin(request: Any) -> Any:
    """Return a write request, which gets a new ID, and its caller as the owner, unless it has them."""
    request.request_id = request.request_id or str(new_uuid())
    request.owner = request.owner or current_caller().name
    return request


def _set_cluster(request: Any, cluster_id: str) -> None:
    scope = getattr(request, "policy", request)
    setattr(scope, cluster_field(scope), cluster_id)


def check_strict_timeout(policy: registry_pb2.Policy, registry: Registry) -> None:
    """Raise `InvalidField` unless the durability allows the short failure timeout of a policy.

    The state machine does not check the timeout, because it must never prevent a lower durability in an outage.
    """
    durability = values_of(policy).get("durability") or registry.policy_of(policy.cluster_id).as_intended().durability
    if durability is None or not durability.is_strict:
        problem = "may be below 2 s only under a strict durability, where a needless failover loses nothing"
        raise InvalidField("policy.failure_timeout", problem)


class RegistryServicer(pb_grpc.RegistryServiceServicer):
    """Downtimes, promotion rules, tags, pools, names, policies and settings."""

    def __init__(self, app: ConsensusApp, servers: KnownServers) -> None:
        self._app = app
        self._servers = servers
        for name, method in ITEM_METHODS.items():
            setattr(self, name, self._serving(method))

    def _serving(self, method: ItemMethod) -> Callable[[Any, Any], Awaitable[Message]]:
        async def serve(request: Any, context: Any) -> Message:
            if name := _resolve_alias(self._app, request):
                _set_cluster(request, await self._servers.cluster_id_of(name))
            if method.lists:
                return await self._list(method, request)
            request = with_origin(request)
            if method.kind.name == POLICY:
                return await self._change_policy(method, request)
            return method.response(**{method.field: (await self._change(method, request)).value})

        return serve

    async def _change(self, method: ItemMethod, request: Any) -> Item:
        if method.removes:
            return await self._write(remove_from_request(method.kind, request), request)
        return await self.put(method.kind, request)

    async def _change_policy(self, method: ItemMethod, request: Any) -> Message:
        """Write or delete a policy, and return it with the impact; raise `PlanChanged` if that was not confirmed."""
        if request.validate_only or request.HasField("confirmed"):
            dry_run = type(request)(validate_only=True)
            dry_run.MergeFrom(request)
            item = await self._change(method, dry_run)
            impact = self._describe_policy(self._app.loop.machine.registry.get(POLICY, item.key), item, method)
            if request.validate_only:
                return method.response(policy=item.value, impact=impact)
            require_confirmed(impact, confirmed_of(request))
        parse = remove_from_request if method.removes else put_from_request  # They report all invalid fields at once.
        replaced = self._app.loop.machine.registry.get(POLICY, parse(method.kind, request).key)
        item = await self._change(method, request)
        return method.response(policy=item.value, impact=self._describe_policy(replaced, item, method))

    def _describe_policy(self, replaced: Item | None, item: Item, method: ItemMethod) -> Impact:
        machine, scope = self._app.loop.machine, Scope.of(item.value)
        view = machine.registry.policy_view(scope.cluster_id)
        others = {other: policy for other, policy in view.policies.items() if other != scope}
        before, after = (
            replace(view, policies=others if own is None else {**others, scope: own.value})
            for own in (replaced, None if method.removes else item)
        )
        named = machine.registry.get("cluster_name", scope.cluster_id)
        published = machine.directory.get(scope.cluster_id)
        alias = named.value.alias if named else published.alias if published else scope.cluster_id
        return describe_policy_change(before, after, scope, alias or str(scope))

    async def put(self, kind: Kind, request: Any) -> Item:
        """Write an item; raise `InstanceUnknown` or `ClusterUnknown` for what is probably misspelled."""
        command = put_from_request(kind, request)
        if kind.name == POLICY:
            policy = registry_pb2.Policy.FromString(command.data)
            require_supported(policy, self._app.loop.machine.group.version)
            if has_strict_timeout(policy):
                check_strict_timeout(policy, await read_registry(self._app))
        instances, cluster_id = subjects_of(item_from_request(kind, request, kind.key))
        if (instances or cluster_id) and not request.force:
            published = self._app.loop.machine.directory.get(cluster_id) is not None
            await self._servers.require(instances, "" if published else cluster_id)
            if kind.name == "instance_site":
                sites = (
                    item.value.site
                    for item in self._app.loop.machine.registry.all(kind.name)
                    if item.key != command.key
                )
                if problem := why_site_is_misspelt(request.site, sites):
                    raise InvalidField("site", f"{problem}, or --force to rename the site")
        return await self._write(command, request)

    async def _write(self, command: RegistryCommand, request: Any) -> Item:
        """Commit a command, or only return what it would do to the newest committed state."""
        if not getattr(request, "validate_only", False):
            return await self._app.ask(Item, command)
        await self._app.read_barrier()
        loop = self._app.loop
        answer = loop.machine.registry.validate(loop.machine.mark.time_ms - min(loop.ahead_ms, 0), command)
        if isinstance(answer, DomainError):
            raise answer
        return answer

    async def _list(self, method: ItemMethod, request: Any) -> Message:
        selects = filter_from_request(request)
        linearizable = request.consistency == registry_pb2.READ_CONSISTENCY_LINEARIZABLE
        registry = await read_registry(self._app, linearizable=linearizable, min_index=request.min_index)
        items = [item for item in registry.all(method.kind.name) if selects(item)]
        page, next_page_token = page_of(items, lambda item: (item.key,), request.page_size, request.page_token)
        response: Any = method.response(
            **{method.field: [item.value for item in page]},
            next_page_token=next_page_token,
            index=self._app.loop.machine.mark.applied_index,
            staleness=convert.nanoseconds_to_proto(self._app.staleness_ns()),
        )
        if method.kind.name == "policy":
            response.policy_revision = registry.policy_revision
        return response  # type: ignore[no-any-return]  # Its class is in `method`.

    async def WatchRegistry(
        self, request: registry_pb2.WatchRegistryRequest, context: Any
    ) -> AsyncIterator[registry_pb2.WatchRegistryResponse]:
        max_items = sys.maxsize  # Clients are not ready while they have a part of the first message.
        async for delta in watch_registry(self._app.loop, progress_interval_s(context)):
            staleness = convert.nanoseconds_to_proto(self._app.staleness_ns())
            # One side is usually empty: its empty chunk goes with the first chunk of the other side.
            sides = [_in_chunks(items, max_items) for items in (delta.changed, delta.removed)]
            parts, max_items = itertools.zip_longest(*sides, fillvalue=()), _MAX_CHANGED_ITEMS
            for part, following in itertools.pairwise(itertools.chain(parts, [None])):
                new, gone = part or ((), ())
                yield registry_pb2.WatchRegistryResponse(
                    revision=delta.revision,
                    changed=new,
                    removed=gone,
                    complete=following is None,
                    policy_revision=delta.policy_revision,
                    staleness=staleness,
                    group_version=delta.group_version,
                )


def _in_chunks(items: Sequence[Item], max_items: int) -> Iterator[Sequence[registry_pb2.RegistryItem]]:
    """Convert items when their chunk is due; none yield one empty chunk."""
    for start in range(0, len(items) or 1, max_items):
        yield from chunks([item.message for item in items[start : start + max_items]])
