"""`primacy audit` and `token`: the audit log, and bearer tokens of people and programs."""

from __future__ import annotations

import secrets
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final

import typer
from primacy.consensus.v1 import audit_pb2 as pb

from services.ctl.arguments import parse_seconds
from services.ctl.certificates import (
    RoleOption,
    RolesDirectoryOption,
    change_roles,
    check_name,
    parse_grant,
    read_roles,
)
from services.ctl.client import AUDIT, Suite
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import CommandSession, OutputOption, command, show
from services.ctl.text import good, line, strong
from services.ctl.views.audit import audit_lines
from services.shared.runtime.clock import utc_now
from services.shared.runtime.roles import TOKEN_PREFIX, Grant, Role, Roles, Token
from services.shared.runtime.values import parse_duration


@command()
async def audit(
    session: CommandSession,
    text: Annotated[
        str,
        typer.Argument(
            metavar="TEXT", help="Only calls that contain this text, such as a cluster, HOST:PORT or a setting."
        ),
    ] = "",
    who: Annotated[str, typer.Option(metavar="NAME", help="Only calls of this person or program.")] = "",
    method: Annotated[str, typer.Option(metavar="NAME", help="Only this call, such as `SetPolicy`.")] = "",
    since: Annotated[str, typer.Option(metavar="DURATION", help="Only calls within this time, such as 24h.")] = "",
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="Maximum number of calls.")] = 20,
) -> None:
    """List who changed what, newest last.

    Every call that needs the role operator or admin is recorded, even if it was refused. The name is that of the
    caller's certificate, token or Unix user; `says` shows a different name in the request. The group keeps records for
    90 days; `primacy setting set audit.keep DURATION --reason WHY` changes this.
    """
    request = pb.ListAuditRecordsRequest(text=text, caller=who, method=method)
    if since:
        request.since_time.FromDatetime(utc_now() - timedelta(seconds=parse_seconds(since)))
    records = await newest_records(session.suite, request, limit)
    session.show(lambda: audit_lines(records), {"records": records})


async def newest_records(suite: Suite, request: pb.ListAuditRecordsRequest, limit: int) -> list[pb.AuditRecord]:
    """Return the newest matching records, newest last."""
    records: list[pb.AuditRecord] = []
    while len(records) < limit:
        request.page_size = min(limit - len(records), 1_000)
        page = await suite.first(AUDIT.call(lambda stub: stub.ListAuditRecords, request))
        records += page.records
        request.page_token = page.next_page_token
        if not page.next_page_token:
            break
    return records[::-1]


app = typer.Typer(help="Create and revoke bearer tokens.", no_args_is_help=True)

_BYTES: Final = 32

NameArgument = Annotated[str, typer.Argument(help="Name of a person or a program.")]


@app.command()
def create(
    name: NameArgument,
    directory: RolesDirectoryOption,
    role: RoleOption = "viewer",
    expires: Annotated[str, typer.Option(metavar="DURATION", help="How long it is valid.")] = "365d",
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Create a token, and show it once: the roles file stores only its hash. Replaces a token of the same name."""
    check_name(name)
    grant, secret = parse_grant(role), TOKEN_PREFIX + secrets.token_urlsafe(_BYTES)
    try:
        until = datetime.now(UTC).replace(microsecond=0) + parse_duration(expires)
    except (ValueError, OverflowError) as error:
        raise CtlError(f"--expires: {error}", Exit.USAGE) from None

    def add(roles: Roles) -> Roles:
        return Roles(roles.granting(f"token:{name}", grant).grants, {**roles.tokens, name: Token.of(secret, until)})

    file = change_roles(directory, add)
    lines = [
        line(good("Created"), f" a token with the role {grant}, until {until:%Y-%m-%d}; settings for `primacy`:"),
        line(f"  PRIMACY_CTL_TOKEN={secret}"),
        line(f"It is valid on the nodes that have this version of {file}."),
    ]
    value = {"name": name, "token": secret, "role": str(grant), "expires": until.isoformat(), "roles_file": str(file)}
    show(output, lines, value)


@app.command("list")
def list_tokens(directory: RolesDirectoryOption, output: OutputOption = OutputFormat.TEXT) -> None:
    """List the names of tokens with their roles; the tokens themselves are not stored."""
    roles = read_roles(directory)
    for name, token in sorted(roles.tokens.items()):
        role = _role_of(roles, f"token:{name}")
        until = "" if token.expires is None else token.expires.isoformat()
        ended = token.expires is not None and token.expires <= datetime.now(UTC)
        text = line(strong(name), f"  {role}  ", f"{'expired' if ended else 'until'} {until}" if until else "no expiry")
        show(output, [text], {"name": name, "role": role, "expires": until, "expired": ended})


@app.command()
def revoke(name: NameArgument, directory: RolesDirectoryOption, output: OutputOption = OutputFormat.TEXT) -> None:
    """Revoke a token; services refuse it within a second."""

    def remove(roles: Roles) -> Roles:
        if name not in roles.tokens:
            raise CtlError(f"no token is called {name!r}", Exit.NOT_FOUND)
        left = {token_name: token for token_name, token in roles.tokens.items() if token_name != name}
        return Roles(roles.granting(f"token:{name}", None).grants, left)

    change_roles(directory, remove)
    show(output, [line(f"The token {name} was revoked.")], {"name": name})


def _role_of(roles: Roles, name: str) -> str:
    role, clusters = roles.role_of([name]), roles.clusters_of([name])
    return ", ".join(str(Grant(Role.OPERATOR, cluster)) for cluster in clusters) if clusters else role.word
