"""What the registry commands have in common: arguments, options and requests."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Any, TypeVar

import typer
from google.protobuf.message import Message
from primacy.consensus.v1 import primary_pb2, registry_pb2_grpc
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.discovery.v1 import discovery_pb2

from services.ctl.arguments import RequestIdOption, fields_of, names_instance, parse_endpoint, parse_request_id
from services.ctl.client import DISCOVERY, PRIMARIES, REGISTRY, Method, Suite
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession, OptionGroup, command, requester, with_parameters_of
from services.ctl.text import wrapped
from services.ctl.views.registry import item_lines, written_line

TargetArgument = Annotated[str, typer.Argument(metavar="TARGET", help="HOST:PORT, or a cluster: its id or alias.")]
OnlyTargetArgument = Annotated[str, typer.Argument(metavar="TARGET", help="HOST:PORT, or a cluster; default: all.")]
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


RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)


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

    The parameter `subject` is its target, scope or cluster as the user named it. The request names the method. A
    command `set` keeps a field if its parameter is None.
    """
    method: Callable[[Any], Any] = attrgetter(request.DESCRIPTOR.name.removesuffix("Request"))

    async def change(by: Author, session: CommandSession, subject: str = "", **given: Any) -> None:
        asked: Any = request(**{**fields_of(request, given), **by.fields})
        if name == "set":
            named = {field for field, value in given.items() if value is not None} - {"force", *by.fields}
            asked.update_mask.paths.extend(sorted(named))
        await write(session, method, asked, subject=subject, removes=name in ("delete", "unset", "end"))

    async def show(session: CommandSession, *, fresh: bool, subject: str = "", **given: Any) -> None:
        await show_list(session, method, request(**fields_of(request, given)), fresh=fresh, subject=subject)

    return lambda declared: command(app, name)(with_parameters_of(declared, show if name == "list" else change))


async def write(
    session: CommandSession,
    method: Method[registry_pb2_grpc.RegistryServiceAsyncStub, RequestT, ResponseT],
    request: RequestT,
    *,
    subject: str = "",
    named: str = "",
    removes: bool = False,
) -> None:
    """Change an item, and confirm that with a sentence.

    Args:
        request: The request, without its subject.
        subject: Target, scope or cluster of the request as the user named it; empty = it has none.
        named: How the user named a subject that the request already contains.
        removes: The item no longer exists afterwards.
    """
    try:
        if subject:
            await set_subject(session.suite, request, subject)
        response = await session.suite.leader(REGISTRY.call(method, request))
    except CtlError as error:
        if removes or error.exit_code is not Exit.NOT_FOUND or "instance" not in str(error):
            raise
        raise CtlError(f"{error}; use --force to accept it anyway", error.exit_code) from None
    item = getattr(response, response.DESCRIPTOR.fields[0].name)
    session.show(lambda: wrapped([written_line(item, subject or named, removed=removes)]), item)


async def show_list(
    session: CommandSession,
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
    session.show(lambda: item_lines(field.message_type.name, items), {field.name: items})


async def set_subject(suite: Suite, request: Any, subject: str) -> None:
    """Complete a request with the instance (`host:port`) or cluster that the user named, or raise `CtlError`."""
    known = request.DESCRIPTOR.fields_by_name
    if "cluster" in known and "instance" not in known:
        request.cluster = await _resolve_cluster(suite, subject)
        return
    scope = request.policy if "policy" in known else request
    if names_instance(subject):
        scope.instance = parse_endpoint(subject)
    elif "policy" in known and subject == "fleet":
        scope.fleet = True
    elif "policy" in known:
        scope.cluster_id = await _resolve_cluster(suite, subject)
    else:
        scope.cluster = await _resolve_cluster(suite, subject)


async def _resolve_cluster(suite: Suite, text: str) -> str:
    """Return the id of a cluster, given its id, exact alias or any member, or raise `CtlError`."""
    try:
        return str(uuid.UUID(text))
    except ValueError:
        pass
    if names_instance(text):
        lookup = discovery_pb2.GetInstanceRequest(instance=parse_endpoint(text))
        return (await suite.first(DISCOVERY.call(lambda stub: stub.GetInstance, lookup))).instance.cluster_id
    by_alias = pb.ListClusterNamesRequest(alias=text)
    named = await suite.first(REGISTRY.call(lambda stub: stub.ListClusterNames, by_alias))
    if named.cluster_names:
        return named.cluster_names[0].cluster_id
    request = primary_pb2.GetPrimaryRequest(cluster=text, allow_stale=True)
    return (await suite.first(PRIMARIES.call(lambda stub: stub.GetPrimary, request))).primary.cluster_id
