"""What the registry commands have in common: arguments, options and requests."""

import asyncio
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Any

import typer
from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import primary_pb2, registry_pb2_grpc
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2

from services.ctl.arguments import RequestIdOption, fields_of, parse_endpoint, parse_request_id
from services.ctl.client import ANALYSIS, DISCOVERY, HEALTH, PRIMARIES, REGISTRY, Call, Method, Suite, get_cluster_names
from services.ctl.command import OptionGroup, command, with_parameters_of
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import CommandSession, requester
from services.ctl.text import wrapped
from services.shared.topology.key import is_endpoint
lazy from services.ctl.views.registry import SCOPED_KINDS, item_lines, written_line

_ALIAS_WAIT_S, _ALIAS_POLL_S = 3.0, 0.05

InstanceArgument = Annotated[str, typer.Argument(metavar="HOST:PORT")]
OnlyInstanceArgument = Annotated[str, typer.Argument(metavar="HOST:PORT", help="Default: all.")]
ClusterArgument = Annotated[str, typer.Argument(metavar="CLUSTER", help="Cluster: its id, alias or any member.")]
ItemNameArgument = Annotated[str, typer.Argument(metavar="NAME")]

ExpiryOption = Annotated[str, typer.Option("--for", metavar="DURATION", help="Duration; default: until deleted.")]
OwnerOption = Annotated[str, typer.Option(help="Your name; default: USER@HOST.")]
ReasonOption = Annotated[str, typer.Option(help="Reason, for the record.")]
WhyOption = Annotated[str, typer.Option("--reason", help="Reason, for other operators; required.")]
ForceOption = Annotated[bool, typer.Option("--force", help="Accept an unknown server or cluster.")]
FreshOption = Annotated[bool, typer.Option("--fresh", help="Read the newest committed state; needs a quorum.")]


@dataclass(frozen=True, slots=True)
class Author(OptionGroup):
    """Who changes an item, and why, as the common fields of all write requests."""

    fields: dict[str, Any]

    @classmethod
    def of(cls, owner: OwnerOption = "", reason: ReasonOption = "", request_id: RequestIdOption = "") -> Author:
        """Parse the options; raise `CtlError` if the request id is not a UUID."""
        return cls({"request_id": parse_request_id(request_id), "owner": owner or requester(), "reason": reason})


def item_command(
    app: typer.Typer, name: str, request: type[Message]
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Turn a function without a body into a command: its parameters are fields of the request.

    The parameter `subject` is its scope or cluster as the user named it. The request names the method. A
    command `set` keeps a field if its parameter is None.
    """
    method_name = request.DESCRIPTOR.name.removesuffix("Request")
    method: Callable[[Any], Any] = attrgetter(method_name)
    field = request.DESCRIPTOR.file.message_types_by_name[f"{method_name}Response"].fields[0]
    assert field.message_type is not None
    item_type = getattr(pb, field.message_type.name)

    async def change(by: Author, session: CommandSession[Any], subject: str = "", **given: Any) -> None:
        asked: Any = request(**{**fields_of(request, given), **by.fields})
        if name == "set":
            named = {field for field, value in given.items() if value is not None} - {"force", *by.fields}
            asked.update_mask.paths.extend(sorted(named))
        removes = name in ("delete", "end", "forget")
        item = await write(session.suite, method, asked, subject=subject, removes=removes)
        if isinstance(asked, pb.SetClusterNameRequest) and not asked.force:
            await _await_alias(session.suite, item.alias)
        session.show(lambda: wrapped([written_line(item, subject, removed=removes)]), item)

    async def show(session: CommandSession[Any], *, fresh: bool, subject: str = "", **given: Any) -> None:
        await show_list(session, method, request(**fields_of(request, given)), fresh=fresh, subject=subject)

    function, shape = (show, {field.name: list[item_type]}) if name == "list" else (change, item_type)  # type: ignore[valid-type]
    return lambda declared: command(app, name, shape=shape)(with_parameters_of(declared, function))


async def write[RequestT: Message, ResponseT: Message](
    suite: Suite,
    method: Method[registry_pb2_grpc.RegistryServiceAsyncStub, RequestT, ResponseT],
    request: RequestT,
    *,
    subject: str = "",
    removes: bool = False,
) -> Any:
    """Change an item, and return it.

    Args:
        request: The request, without its subject.
        subject: Scope or cluster of the request as the user named it; empty = it has none.
        removes: The item no longer exists afterwards.
    """
    with nullcontext() if removes else suggesting_force():
        if subject:
            await set_subject(suite, request, subject)
        response = await suite.leader(REGISTRY.call(method, request))
    return getattr(response, response.DESCRIPTOR.fields[0].name)


@contextmanager
def suggesting_force() -> Iterator[None]:
    """Add --force to the error for an item of an unknown server."""
    try:
        yield
    except CtlError as error:
        if error.exit_code is not Exit.NOT_FOUND or "instance" not in str(error):
            raise
        raise CtlError(f"{error}; use --force to accept it anyway", error.exit_code) from None


async def _await_alias(suite: Suite, alias: str) -> None:
    """Wait a moment until analysis and recovery know a new alias, so that the next command of a script can use it."""
    calls: tuple[Call[Any], ...] = (
        ANALYSIS.call(lambda stub: stub.ListFindings, analysis_pb2.ListFindingsRequest(cluster=alias)),
        HEALTH.call(lambda stub: stub.GetHealth, health_pb2.GetHealthRequest(cluster=alias)),
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(_ALIAS_WAIT_S):
            for call in calls:
                while await _is_not_found(suite, call):  # noqa: ASYNC110 - another process has the state
                    await asyncio.sleep(_ALIAS_POLL_S)


async def _is_not_found(suite: Suite, call: Call[Any]) -> bool:
    try:
        await suite.first(call)
    except CtlError as error:  # The name is stored, so no error here may fail the command.
        return error.exit_code is Exit.NOT_FOUND
    return False


async def show_list(
    session: CommandSession[Any],
    method: Method[registry_pb2_grpc.RegistryServiceAsyncStub, Any, Any],
    request: Any,
    *,
    fresh: bool,
    subject: str = "",
) -> None:
    """Show all items that a list request selects.

    Args:
        request: The request, without its subject.
        fresh: Read the newest committed state from the leader; otherwise, read from any node.
        subject: As for `write`.
    """
    request.consistency = pb.READ_CONSISTENCY_LINEARIZABLE if fresh else pb.READ_CONSISTENCY_LOCAL
    if subject:
        await set_subject(session.suite, request, subject)
    whole = await session.suite.all(REGISTRY, method, request, from_leader=fresh)
    field = whole.DESCRIPTOR.fields[0]
    items = getattr(whole, field.name)
    kind = field.message_type.name
    has_clusters = kind in SCOPED_KINDS and any(item.cluster_id for item in items)
    names = await get_cluster_names(session.suite) if has_clusters and session.output is OutputFormat.TEXT else {}
    session.show(lambda: item_lines(kind, items, names), {field.name: items})


async def set_subject(suite: Suite, request: Any, subject: str) -> None:
    """Complete a request with the scope of its policy, or else with its cluster; or raise `CtlError`."""
    if "policy" not in request.DESCRIPTOR.fields_by_name:
        request.cluster = await _resolve_cluster(suite, subject)
    elif is_endpoint(subject):
        request.policy.instance = parse_endpoint(subject)
    elif subject == "fleet":
        request.policy.fleet = True
    else:
        request.policy.cluster_id = await _resolve_cluster(suite, subject)


async def _resolve_cluster(suite: Suite, text: str) -> str:
    """Return the id of a cluster, given its id, exact alias or any member, or raise `CtlError`."""
    try:
        return str(uuid.UUID(text))
    except ValueError:
        pass
    if is_endpoint(text):
        lookup = discovery_pb2.GetInstanceRequest(instance=parse_endpoint(text))
        return (await suite.first(DISCOVERY.call(lambda stub: stub.GetInstance, lookup))).instance.cluster_id
    by_alias = pb.ListClusterNamesRequest(alias=text)
    named = await suite.first(REGISTRY.call(lambda stub: stub.ListClusterNames, by_alias))
    if named.cluster_names:
        return named.cluster_names[0].cluster_id
    request = primary_pb2.GetPrimaryRequest(cluster=text, allow_stale=True)
    return (await suite.first(PRIMARIES.call(lambda stub: stub.GetPrimary, request))).primary.cluster_id
