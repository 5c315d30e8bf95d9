"""`primacy access certs` and `authority`, and `node restore-keys`: certificates of the group, and of a directory."""

from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Final, TypedDict

import typer
from primacy.consensus.v1 import access_pb2
from primacy.consensus.v1.registry_pb2 import READ_CONSISTENCY_LINEARIZABLE, READ_CONSISTENCY_UNSPECIFIED
lazy from cryptography import x509

from services.ctl.certificates import (
    HERE,
    Authority,
    Certificate,
    DirectoryOption,
    RoleOption,
    check_name,
    parse_grant,
    unusable,
)
from services.ctl.client import ACCESS
from services.ctl.command import Output, command
from services.ctl.commands.access import ReasonOption, origin
from services.ctl.encrypted_keys import PassphraseOption, read_passphrase
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.session import CommandSession
from services.ctl.text import good, line, strong
from services.shared.runtime.config.values import ALL_SERVICES
from services.shared.runtime.security.roles import Grant, Role
lazy from services.ctl.node_files import NodeFiles  # It imports the settings of all services.
lazy from services.ctl.views.access import SHOWN_DIGITS, certificate_lines
lazy from services.shared.runtime.security.certificates import AGENT, key_id, names_in

app = typer.Typer(help="List and revoke the certificates of the group.", no_args_is_help=True)
authority = typer.Typer(help="Sign certificates with an authority that is on no node.", no_args_is_help=True)

_NODE: Final = Grant(Role.NODE)
DaysOption = Annotated[int, typer.Option(min=1, max=3650, help="Validity of the certificate.")]


class NewAuthority(TypedDict):
    ca_file: str


class SignedCertificate(TypedDict):
    cert_file: str
    key_file: str
    ca_file: str
    role: str


class RevokedKeys(TypedDict):
    key_ids: list[str]


class RestoredKeys(TypedDict):
    keys: list[str]


@command(authority)
def create(output: Output[NewAuthority], directory: DirectoryOption = HERE) -> None:
    """Create a certificate authority; all nodes accept the certificates that it signs. Keep ca.key on a safe host."""
    try:
        Authority.create(directory)
    except FileExistsError:
        raise CtlError(
            f"{directory} already has an authority; a new one would invalidate its certificates", Exit.REFUSED
        ) from None
    except OSError as error:
        raise unusable(directory, error) from None
    message = line(
        good("made"),
        " an authority in ",
        strong(str(directory)),
        "; next: primacy access authority sign-node NAME --host HOST",
    )
    output.show([message], {"ca_file": str(directory / "ca.pem")})


@command(authority)
def sign_node(
    output: Output[SignedCertificate],
    name: Annotated[str, typer.Argument(help="Name of the node: the setting NODE of its services.")],
    host: Annotated[list[str] | None, typer.Option(help="Host name or address of the node; repeatable.")] = None,
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
) -> None:
    """Sign a certificate for the services of a node, or renew it."""
    issued = _issue(directory, name, (name, *(host or ()), "localhost", "127.0.0.1"), days, _NODE)
    variables = ["TLS_CERT_FILE", "TLS_KEY_FILE", "TLS_CA_FILE"]
    files = [issued.cert, issued.key, issued.ca]
    settings = [line(f"  {ALL_SERVICES}{setting}={file}") for setting, file in zip(variables, files, strict=True)]
    heading = line(good("signed"), f" {issued.cert} for {days} days; settings of the node:")
    output.show([heading, *settings], _value(issued, _NODE))


@command(authority)
def sign_agent(
    output: Output[SignedCertificate],
    hosts: Annotated[list[str], typer.Argument(metavar="HOST...", help="The database host, as the nodes name it.")],
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
) -> None:
    """Sign a certificate for the agent of a database host, or renew it."""
    issued = _issue(directory, f"agent-{hosts[0].replace(':', '-')}", tuple(hosts), days, AGENT)
    files = {"ca_file": issued.ca, "key_file": issued.key, "cert_file": issued.cert}
    heading = line(good("signed"), f" {issued.cert} for {days} days; for the table [tls] of agent.toml:")
    output.show([heading, *(line(f'  {key} = "{file}"') for key, file in files.items())], _value(issued, AGENT))


@command(authority)
def sign_user(
    output: Output[SignedCertificate],
    name: Annotated[str, typer.Argument(help="Name of a user or program.")],
    role: RoleOption = "viewer",
    days: DaysOption = 365,
    directory: DirectoryOption = HERE,
) -> None:
    """Sign or renew a certificate for a user or program, which contains its role."""
    grant = parse_grant(role)
    issued = _issue(directory, name, (), days, grant)
    files = (
        f"PRIMACY_CTL_TLS_CERT_FILE={issued.cert} PRIMACY_CTL_TLS_KEY_FILE={issued.key} "
        f"PRIMACY_CTL_TLS_CA_FILE={issued.ca}"
    )
    heading = line(good("signed"), f" {issued.cert} for {days} days, with the role {grant}; settings for `primacy`:")
    output.show([heading, line(f"  {files}")], _value(issued, grant))


@command(app, "list")
async def list_certificates(session: CommandSession[access_pb2.ListCertificatesResponse]) -> None:
    """List the certificates that the group has issued, and all that it has revoked.

    A certificate of a user or an agent that is listed as valid stays so when the node that signed it is removed.
    """
    listed = await _certificates(session)
    session.show(lambda: certificate_lines(listed.certificates), listed)


@command(app)
async def revoke(
    session: CommandSession[RevokedKeys],
    certificate: Annotated[
        str,
        typer.Argument(
            metavar="NAME|KEY|FILE",
            help="A name or a key in `primacy access certs list`, or the PEM file of one that it does not list.",
        ),
    ],
    reason: ReasonOption = "",
) -> None:
    """Refuse a certificate on all nodes, within a second and for good.

    A name stands for the certificates that it has now, so it can get a new one. All certificates for the same key are
    refused. The certificates of a node end with `primacy node remove`.
    """
    holders = _in_file(Path(certificate))
    holders = holders or _selected((await _certificates(session, from_leader=True)).certificates, certificate)
    for key, holder in holders.items():
        request = access_pb2.RevokeCertificateRequest(key_id=key, holder=holder, **origin(reason))
        await session.suite.leader(ACCESS.call(lambda stub: stub.RevokeCertificate, request))
    lines = [
        line(good("Revoked"), f" the certificate of {holder}, key {key[:SHOWN_DIGITS]}.")
        for key, holder in holders.items()
    ]
    session.show(lambda: lines, {"key_ids": list(holders)})


@command()
def restore_keys(
    output: Output[RestoredKeys],
    passphrase_file: PassphraseOption = None,
    new_authority: Annotated[
        bool, typer.Option("--new-authority", help="Create a new root instead; all clients need new certificates.")
    ] = False,
) -> None:
    """Give this node its secrets again, after unpacking a backup and before `primacy node force-new-group`."""
    if (passphrase_file is not None) == new_authority:
        raise CtlError("give the --passphrase-file of the backup, or else --new-authority", Exit.USAGE)

    with file_errors():
        files = NodeFiles.of(None)
        if passphrase_file is None:
            files.create_authority()
            keys = [files.keys.signer_key, files.keys.key]
            lines = [line(good("Created"), " a new authority. Invite all nodes, agents and users again.")]
            lines += map(line, files.read_backup_notice())
        else:
            keys = files.decrypt_keys(read_passphrase(passphrase_file))
            lines = [line(good("Decrypted"), f" {', '.join(map(str, keys))}.")]
    output.show(lines, {"keys": list(map(str, keys))})


async def _certificates(
    session: CommandSession[Any], *, from_leader: bool = False
) -> access_pb2.ListCertificatesResponse:
    request = access_pb2.ListCertificatesRequest(
        consistency=READ_CONSISTENCY_LINEARIZABLE if from_leader else READ_CONSISTENCY_UNSPECIFIED
    )
    return await session.suite.all(ACCESS, lambda stub: stub.ListCertificates, request, from_leader=from_leader)


def _in_file(file: Path) -> dict[str, str]:
    """Return the name in a certificate file by its key id; nothing if there is no such file."""
    if not file.is_file():
        return {}
    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
    except OSError as error:
        raise unusable(file, error) from None
    except ValueError:
        raise CtlError(f"{file} has no certificate in PEM", Exit.USAGE) from None
    return {key_id(certificate.public_key()): next(iter(names_in(certificate)), "")}


def _selected(listed: Sequence[access_pb2.Certificate], text: str) -> dict[str, str]:
    """Return the names of the certificates with a name or a key, by key id; raise `CtlError` if there is none."""
    matching = [
        entry
        for entry in listed
        if text in entry.names or (len(text) >= SHOWN_DIGITS and entry.key_id.startswith(text))
    ]
    if not matching:
        raise CtlError(
            f"`primacy access certs list` has no certificate {text}; for one of "
            "`primacy access authority sign-user` or of another PKI, give its PEM file",
            Exit.NOT_FOUND,
        )
    left = [entry for entry in matching if entry.state != entry.STATE_REVOKED] or matching
    # An agent may have the name of the node on its host.
    chosen = [entry for entry in left if entry.role != str(_NODE)] or left
    return {entry.key_id: next(iter(entry.names), "") for entry in chosen}


def _issue(directory: Path, name: str, hosts: tuple[str, ...], days: int, grant: Grant) -> Certificate:
    check_name(name)
    try:
        return Authority(directory).issue(name, hosts, timedelta(days=days), grant)
    except FileNotFoundError:
        raise CtlError(
            f"{directory} has no authority: run `primacy access authority create` first", Exit.NOT_FOUND
        ) from None
    except OSError as error:
        raise unusable(directory, error) from None


def _value(certificate: Certificate, grant: Grant) -> SignedCertificate:
    return {
        "cert_file": str(certificate.cert),
        "key_file": str(certificate.key),
        "ca_file": str(certificate.ca),
        "role": str(grant),
    }
