"""Checks the items of a fleet file by the rules for single items, and commits all of them as one log entry."""

from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace
from primacy.consensus.v1 import state_pb2 as pb

from services.consensus.api.convert import update_from_proto
from services.consensus.api.registry_requests import write_from_request
from services.consensus.api.registry_server import check_strict_timeout, read_registry
from services.consensus.app import ConsensusApp
from services.consensus.core.state.commands import ItemWrite, Origin, WriteDeclarations
from services.consensus.core.state.registry import POLICY, Item, Registry
from services.shared.group_version import MAX_GROUP_VERSION, GroupVersion
from services.shared.registry.policy import has_strict_timeout, require_supported
from services.shared.runtime.errors import DomainError, InvalidField
from services.shared.runtime.system import in_thread

Refusal = pb.WriteDeclarationsResponse.Refusal


async def write_declarations(app: ConsensusApp, request: pb.WriteDeclarationsRequest) -> pb.WriteDeclarationsResponse:
    """Commit a request, or return why its items are refused."""
    registry = await read_registry(app)
    command = WriteDeclarations(
        origin=Origin("", request.owner, request.reason),
        fencing_token=request.fencing_token,
        expected_version=request.expected_version,
        items=(),
        updates=tuple(map(update_from_proto, request.updates)),
    )
    if refusal := app.loop.machine.declarations_refusal(command):
        raise refusal
    if not request.items and not request.updates:
        return pb.WriteDeclarationsResponse()
    # Thousands of items take longer than a heartbeat may be late.
    command, refusals = await in_thread(check_items, command, request, registry.copy())
    if not refusals and not request.validate_only:
        await app.ask(int, command)
    return pb.WriteDeclarationsResponse(refusals=refusals)


def check_without_group(request: pb.WriteDeclarationsRequest) -> list[Refusal]:
    """Return the refusals that a new group of this release would have."""
    command = WriteDeclarations(origin=Origin("", "", ""), fencing_token=0, expected_version="", items=(), updates=())
    return check_items(command, request, Registry({}, lambda: MAX_GROUP_VERSION))[1]


def check_items(
    command: WriteDeclarations, request: pb.WriteDeclarationsRequest, stored: Registry
) -> tuple[WriteDeclarations, list[Refusal]]:
    """Return the command with the items of a request, and the refusals.

    Each item is checked against the result of all writes, so that two clusters can swap their names, for example.
    """
    writes, refusals = dict[int, ItemWrite](), list[Refusal]()
    for number, declared in enumerate(request.items):
        try:
            writes[number] = write_from_request(declared)
        except InvalidField as error:
            refusals += _refusals(number, error)
    command, result = replace(command, items=tuple(writes.values())), stored.copy()
    if refusals:  # The other items would be checked against an incomplete result.
        return command, refusals
    result.write_all(0, 0, command)
    group_version = stored.policy_view("").group_version
    name_counts = Counter(name.value.alias for name in result.all("cluster_name"))
    for number, write in writes.items():
        item = result.get(write.kind, write.key)
        try:
            # The check of a name reads all the others.
            if item is not None and (item.kind != "cluster_name" or name_counts[item.value.alias] > 1):
                _check_item(item, stored.get(write.kind, write.key), result, group_version)
        except DomainError as error:
            refusals += _refusals(number, error)
    return command, refusals


def _check_item(item: Item, before: Item | None, result: Registry, group_version: int) -> None:
    def sets(name: str) -> bool:
        return item.kind == POLICY and (before is None or getattr(before.value, name) != getattr(item.value, name))

    if item.kind == POLICY:
        require_supported(item.value, group_version)
    if item.kind == "cluster_labels":
        GroupVersion.V0_5.require(group_version, "a label")
    if sets("failure_timeout") and has_strict_timeout(item.value):
        check_strict_timeout(item.value, result)
    sets_degrade_after = sets("degrade_after") and item.value.degrade_after.ByteSize() > 0
    if refusal := result.refusal(item, sets_degrade_after=sets_degrade_after):
        raise refusal


def _refusals(number: int, error: DomainError) -> Iterator[Refusal]:
    for path, problem in error.violations if isinstance(error, InvalidField) else (("", str(error)),):
        yield Refusal(item=number, field=path.rpartition(".")[2], problem=problem)
