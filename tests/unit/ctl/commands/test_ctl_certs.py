"""`primacy access authority`: what it signs is accepted, and has the role that was asked for."""

import asyncio
import json
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from typer.testing import CliRunner

from services.ctl.app import app
from services.ctl.failure import CtlError
from services.shared.runtime.security.certificates import names_in
from services.shared.runtime.security.roles import ROLE_URI


def run(directory: Path, *arguments: str) -> dict[str, str]:
    result = CliRunner().invoke(
        app, ["access", "authority", *arguments, "--directory", str(directory), "--output", "json"]
    )
    if result.exception is not None:
        raise result.exception
    answer: dict[str, str] = json.loads(result.output)
    return answer


def role_in(file: Path) -> str:
    return names_in(x509.load_pem_x509_certificate(file.read_bytes()))[-1].removeprefix(ROLE_URI)


async def test_certificates_pass_strict_verification(tmp_path: Path) -> None:
    for command in (("create",), ("sign-node", "node1", "--host", "127.0.0.1"), ("sign-user", "ann")):
        run(tmp_path, *command)

    def strict(purpose: ssl.Purpose, name: str) -> ssl.SSLContext:
        context = ssl.create_default_context(purpose, cafile=tmp_path / "ca.pem")
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_cert_chain(tmp_path / f"{name}.pem", tmp_path / f"{name}.key")
        return context

    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"accepted")
        writer.close()

    node, user = strict(ssl.Purpose.CLIENT_AUTH, "node1"), strict(ssl.Purpose.SERVER_AUTH, "ann")
    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=node) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=user)
        assert await reader.read() == b"accepted"
        writer.close()
        await writer.wait_closed()


def test_certificates_are_private_and_have_their_roles(tmp_path: Path) -> None:
    directory = tmp_path / "certs"
    run(directory, "create")
    run(directory, "sign-node", "node1", "--host", "db1.example")
    made = run(directory, "sign-user", "ann", "--role", "admin")
    run(directory, "sign-user", "bob")
    assert made["role"] == "admin"
    for key in directory.glob("*.key"):
        assert key.stat().st_mode & 0o077 == 0, key
    assert [role_in(directory / f"{name}.pem") for name in ("node1", "ann", "bob")] == ["node", "admin", "viewer"]

    serving = []
    for name in ("node1", "ann", "bob"):
        certificate = x509.load_pem_x509_certificate((directory / f"{name}.pem").read_bytes())
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        serving.append(ExtendedKeyUsageOID.SERVER_AUTH in usages)
    assert serving == [True, False, False], "a person cannot impersonate a host"

    before = Path(made["cert_file"]).read_bytes()
    run(directory, "sign-user", "ann", "--role", "operator")
    assert Path(made["cert_file"]).read_bytes() != before
    assert role_in(directory / "ann.pem") == "operator"


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        pytest.param(("sign-user", "ann"), "access authority create", id="no-authority"),
        pytest.param(("sign-user", "../ann"), "name", id="name-that-is-a-path"),
        pytest.param(("sign-user", "ann", "--role", "node"), "is not a role", id="node-for-a-person"),
    ],
)
def test_what_cannot_be_signed_is_refused(tmp_path: Path, arguments: tuple[str, ...], says: str) -> None:
    with pytest.raises(CtlError, match=says):
        run(tmp_path, *arguments)


def test_authority_is_never_replaced(tmp_path: Path) -> None:
    run(tmp_path, "create")
    with pytest.raises(CtlError, match="has an authority"):
        run(tmp_path, "create")
