"""`primacy certs`: a private certificate authority, certificates for nodes and users, and their roles."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Annotated, Final

import typer

from services.ctl.certificates import (
    HERE,
    ROLES_FILE,
    Authority,
    Certificate,
    DirectoryOption,
    RoleOption,
    RolesDirectoryOption,
    change_roles,
    check_name,
    parse_grant,
    read_roles,
    unusable,
)
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import OutputOption, show
from services.ctl.text import good, line, strong
from services.shared.runtime.certificates import AGENT
from services.shared.runtime.roles import Grant, Role, typed
from services.shared.runtime.values import ALL_SERVICES

app = typer.Typer(help="Sign certificates with an authority that is on no node, or revoke them.", no_args_is_help=True)

_NODE: Final = Grant(Role.NODE)
DaysOption = Annotated[int, typer.Option(min=1, max=3650, help="Validity of the certificate.")]


@app.command()
def init(directory: DirectoryOption = HERE, output: OutputOption = OutputFormat.TEXT) -> None:
    """Create a certificate authority; all nodes accept the certificates that it signs. Keep ca.key on a safe host."""
    try:
        Authority.create(directory)
    except FileExistsError:
        raise CtlError(
            f"{directory} already has an authority; a new one would invalidate its certificates", Exit.REFUSED
        ) from None
    except OSError as error:
        raise unusable(directory, error) from None
    change_roles(directory, lambda roles: roles)
    message = line(
        good("made"), " an authority in ", strong(str(directory)), "; next: primacy certs node NAME --host HOST"
    )
    show(output, [message], {"ca_file": str(directory / "ca.pem"), "roles_file": str(directory / ROLES_FILE)})


@app.command()
def node(
    name: Annotated[str, typer.Argument(help="Name of the node: the setting NODE of its services.")],
    host: Annotated[list[str] | None, typer.Option(help="Host name or address of the node; repeatable.")] = None,
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Sign a certificate for the services of a node, or renew it."""
    issued = _issue(directory, name, (name, *(host or ()), "localhost", "127.0.0.1"), days, _NODE)
    variables = ["TLS_CERT_FILE", "TLS_KEY_FILE", "TLS_CA_FILE", "ROLES_FILE"]
    files = [issued.cert, issued.key, issued.ca, directory / ROLES_FILE]
    settings = [line(f"  {ALL_SERVICES}{setting}={file}") for setting, file in zip(variables, files, strict=True)]
    heading = line(good("signed"), f" {issued.cert} for {days} days; settings of the node:")
    show(output, [heading, *settings], _value(issued, _NODE))


@app.command()
def agent(
    hosts: Annotated[list[str], typer.Argument(metavar="HOST...", help="The database host, as the nodes name it.")],
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Sign a certificate for the agent of a database host, or renew it."""
    issued = _issue(directory, f"agent-{hosts[0].replace(':', '-')}", tuple(hosts), days, AGENT)
    files = {"ca_file": issued.ca, "key_file": issued.key, "cert_file": issued.cert}
    heading = line(good("signed"), f" {issued.cert} for {days} days; for the table [tls] of agent.toml:")
    show(output, [heading, *(line(f'  {key} = "{file}"') for key, file in files.items())], _value(issued, AGENT))


@app.command()
def user(
    name: Annotated[str, typer.Argument(help="Name of a user or program.")],
    role: RoleOption = "viewer",
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Sign or renew a certificate for a user or program, and assign a role."""
    grant = parse_grant(role)
    issued = _issue(directory, name, (), days, grant)
    files = (
        f"PRIMACY_CTL_TLS_CERT_FILE={issued.cert} PRIMACY_CTL_TLS_KEY_FILE={issued.key} "
        f"PRIMACY_CTL_TLS_CA_FILE={issued.ca}"
    )
    heading = line(good("signed"), f" {issued.cert} for {days} days, with the role {grant}; settings for `primacy`:")
    show(output, [heading, line(f"  {files}")], _value(issued, grant))


@app.command()
def revoke(
    name: Annotated[str, typer.Argument(help="Name of a certificate.")],
    directory: RolesDirectoryOption,
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Refuse all certificates of this name; run it on each node, whose services apply it within a second."""
    check_name(name)
    file = change_roles(directory, lambda roles: roles.granting(name, Grant(Role.REVOKED)))
    show(output, [line(good("revoked"), f" {name} in {file}")], {"name": name, "roles_file": str(file)})


def _issue(directory: Path, name: str, hosts: tuple[str, ...], days: int, grant: Grant) -> Certificate:
    check_name(name)
    if read_roles(directory).role_of([typed(name)]) is Role.REVOKED:
        raise CtlError(f"{name} was revoked, and its old certificate would work again: take another name", Exit.REFUSED)
    try:
        certificate = Authority(directory).issue(name, hosts, timedelta(days=days), grant if hosts else None)
    except FileNotFoundError:
        raise CtlError(f"{directory} has no authority: run `primacy certs init` first", Exit.NOT_FOUND) from None
    except OSError as error:
        raise unusable(directory, error) from None
    change_roles(directory, lambda roles: roles.granting(name, grant))
    return certificate


def _value(certificate: Certificate, grant: Grant) -> dict[str, object]:
    return {
        "cert_file": str(certificate.cert),
        "key_file": str(certificate.key),
        "ca_file": str(certificate.ca),
        "role": str(grant),
    }
