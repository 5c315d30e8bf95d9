"""`primacy access token`, `role` and `invitation`: who may call."""

import sys
import uuid
from collections.abc import Sequence
from typing import Annotated, Any, Final, TypedDict
lazy import secrets

import typer
from primacy.consensus.v1 import access_pb2
from primacy.consensus.v1.registry_pb2 import READ_CONSISTENCY_LINEARIZABLE, READ_CONSISTENCY_UNSPECIFIED, JoinToken

from services.ctl.arguments import parse_span
from services.ctl.certificates import RoleOption, check_name, parse_grant
from services.ctl.client import ACCESS
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import CommandSession, requester
from services.ctl.text import good, line, time_text
lazy from services.ctl.views.access import SHOWN_DIGITS, cancellation_lines, invitation_lines, role_lines, token_lines
lazy from services.shared.runtime.security.roles import TOKEN_PREFIX
lazy from services.shared.runtime.security.trust import token_digest

token = typer.Typer(help="Create, list and revoke bearer tokens.", no_args_is_help=True)
role = typer.Typer(help="Give roles to certificates, Unix users and people behind a proxy.", no_args_is_help=True)
invitation = typer.Typer(help="List and cancel the tokens of `primacy access invite`.", no_args_is_help=True)

_BYTES: Final = 32

NameArgument = Annotated[str, typer.Argument(help="Name of a person or a program.")]
PrincipalArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="cert:NAME or just NAME, unix:USER, group:GROUP or user:NAME; * matches any text."
    ),
]
ReasonOption = Annotated[str, typer.Option(help="The reason, for the record.")]


class NewToken(TypedDict):
    name: str
    token: str
    role: str
    expires: str


class CancelledInvitations(TypedDict):
    join_tokens: Sequence[JoinToken]


def origin(reason: str) -> dict[str, Any]:
    """Return the fields with which each request for a change begins."""
    return {"request_id": str(uuid.uuid4()), "owner": requester(), "reason": reason}


@command(token, "create")
async def create_token(
    session: CommandSession[NewToken],
    name: NameArgument,
    role: RoleOption = "viewer",
    expires: Annotated[str, typer.Option(metavar="DURATION", help="How long it is valid.")] = "365d",
    reason: ReasonOption = "",
) -> None:
    """Create a token, and show it once: the group stores only its hash. Replaces a token of the same name.

    Standard output has only the token, so it can be redirected to a file: for Prometheus, HAProxy, or
    PRIMACY_CTL_TOKEN_FILE.
    """
    check_name(name)
    secret = TOKEN_PREFIX + secrets.token_urlsafe(_BYTES)
    request = access_pb2.SetBearerTokenRequest(
        holder=name,
        digest=token_digest(secret),
        role=str(parse_grant(role)),
        expire_after=parse_span(expires),
        **origin(reason),
    )
    stored = (await session.suite.leader(ACCESS.call(lambda stub: stub.SetBearerToken, request))).bearer_token
    if session.output is OutputFormat.TEXT:
        print(f"Created a token with the role {stored.role}, until {time_text(stored.expire_time)}.", file=sys.stderr)
    value: NewToken = {"name": name, "token": secret, "role": stored.role, "expires": stored.expire_time.ToJsonString()}
    session.show(lambda: [line(secret)], value)


@command(token, "list")
async def list_tokens(session: CommandSession[access_pb2.ListBearerTokensResponse]) -> None:
    """List the names of tokens with their roles; the tokens themselves are not stored."""
    listed = await session.suite.all(ACCESS, lambda stub: stub.ListBearerTokens, access_pb2.ListBearerTokensRequest())
    session.show(lambda: token_lines(listed.bearer_tokens), listed)


@command(token, "revoke")
async def revoke_token(
    session: CommandSession[access_pb2.DeleteBearerTokenResponse], name: NameArgument, reason: ReasonOption = ""
) -> None:
    """Revoke a token; all nodes refuse it within a second."""
    request = access_pb2.DeleteBearerTokenRequest(holder=name, **origin(reason))
    response = await session.suite.leader(ACCESS.call(lambda stub: stub.DeleteBearerToken, request))
    session.show(lambda: [line(good("Revoked"), f" the token of {name}.")], response)


@command(role, "set")
async def set_role(
    session: CommandSession[access_pb2.SetRoleBindingResponse],
    principal: PrincipalArgument,
    roles: Annotated[
        list[str], typer.Argument(metavar="ROLE...", help="operator, admin, or operator@PATTERN for some clusters.")
    ],
    reason: ReasonOption = "",
) -> None:
    """Replace the roles of a name. A certificate also keeps the role that it contains."""
    grants = [str(parse_grant(text)) for text in roles]
    request = access_pb2.SetRoleBindingRequest(principal=principal, roles=grants, **origin(reason))
    response = await session.suite.leader(ACCESS.call(lambda stub: stub.SetRoleBinding, request))
    session.show(lambda: role_lines([response.role_binding]), response)


@command(role, "delete")
async def delete_role(
    session: CommandSession[access_pb2.DeleteRoleBindingResponse],
    principal: PrincipalArgument,
    reason: ReasonOption = "",
) -> None:
    """Delete the roles of a name. The role in a certificate ends only with `primacy access certs revoke`."""
    request = access_pb2.DeleteRoleBindingRequest(principal=principal, **origin(reason))
    response = await session.suite.leader(ACCESS.call(lambda stub: stub.DeleteRoleBinding, request))
    session.show(lambda: [line(good("Deleted"), f" the roles of {response.role_binding.principal}.")], response)


@command(role, "list")
async def list_roles(session: CommandSession[access_pb2.ListRoleBindingsResponse]) -> None:
    """List the names that have roles; `primacy access certs list` shows the roles in certificates."""
    listed = await session.suite.all(ACCESS, lambda stub: stub.ListRoleBindings, access_pb2.ListRoleBindingsRequest())
    session.show(lambda: role_lines(listed.role_bindings), listed)


@command(invitation, "list")
async def list_invitations(session: CommandSession[access_pb2.ListJoinTokensResponse]) -> None:
    """List the invitations that have not expired."""
    listed = await _invitations(session)
    session.show(lambda: invitation_lines(listed.join_tokens), listed)


@command(invitation, "cancel")
async def cancel_invitation(
    session: CommandSession[CancelledInvitations],
    invitation_id: Annotated[str, typer.Argument(metavar="ID", help="From `primacy access invitation list`.")] = "",
    everything: Annotated[bool, typer.Option("--all", help="Cancel all invitations.")] = False,
    reason: ReasonOption = "",
) -> None:
    """Cancel an invitation. A node that has redeemed it, but is not a member yet, loses its access."""
    if bool(invitation_id) == everything:
        raise CtlError("give an ID or --all", Exit.USAGE)
    listed = (await _invitations(session, from_leader=True)).join_tokens
    chosen = [entry for entry in listed if everything or invitation_id in (entry.digest, entry.digest[:SHOWN_DIGITS])]
    if not chosen and not everything:
        raise CtlError(f"`primacy access invitation list` has no invitation {invitation_id}", Exit.NOT_FOUND)
    cancelled = []
    for entry in chosen:
        request = access_pb2.DeleteJoinTokenRequest(digest=entry.digest, **origin(reason))
        cancelled.append(
            (await session.suite.leader(ACCESS.call(lambda stub: stub.DeleteJoinToken, request))).join_token
        )
    session.show(lambda: cancellation_lines(cancelled), {"join_tokens": cancelled})


async def _invitations(session: CommandSession[Any], *, from_leader: bool = False) -> access_pb2.ListJoinTokensResponse:
    request = access_pb2.ListJoinTokensRequest(
        consistency=READ_CONSISTENCY_LINEARIZABLE if from_leader else READ_CONSISTENCY_UNSPECIFIED
    )
    return await session.suite.all(ACCESS, lambda stub: stub.ListJoinTokens, request, from_leader=from_leader)
