"""Roles, tokens, certificates and invitations are replicated: with real processes."""

import asyncio
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509

from lab.eventually import eventually
from services.ctl.certificates import Certificate
from services.ctl.failure import CtlError
from services.gateway.wrong_tokens import BURST
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.certificates import key_pem, names_in, new_key, read_key
from services.shared.runtime.security.enrollment import Invitation
from tests.integration.ctl.enrolling import redeem, refusal, verify_strictly
from tests.support.hosts import Host, Hosts, hosts_in
from tests.support.http import client_tls, fetch
from tests.support.thief import channel_of

pytestmark = pytest.mark.timeout(600)

WITHIN_S = 90
SERVICES = (Service.DISCOVERY, Service.ANALYSIS, Service.RECOVERY, Service.CONSENSUS)
STREAMS = {
    Service.DISCOVERY: "/primacy.discovery.v1.DiscoveryService/WatchTopology",
    Service.ANALYSIS: "/primacy.analysis.v1.AnalysisService/WatchFindings",
    Service.RECOVERY: "/primacy.recovery.v1.HealthService/WatchHealth",
    Service.CONSENSUS: "/primacy.consensus.v1.GroupService/WatchLeader",
}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path) as created:
        yield created


async def reason(host: Host, service: Service, certificate: Certificate, token: str = "") -> str:
    """Return why a service refuses a caller: `OK` = it does not, empty = it does not respond."""
    async with channel_of(certificate, host.address.endpoint(service)) as channel:
        metadata = (("authorization", f"Bearer {token}"),) if token else ()
        check: Any = channel.unary_unary("/grpc.health.v1.Health/Check")
        try:
            await check(b"", metadata=metadata, timeout=30)
        except grpc.aio.AioRpcError as error:
            return parse_error(error).reason
    return "OK"


async def becomes(expected: str, nodes: list[Host], certificate: Certificate, token: str = "") -> None:
    """Wait until all gRPC services of some nodes treat a caller in one way."""

    async def holds() -> bool:
        assert {await reason(node, service, certificate, token) for node in nodes for service in SERVICES} == {expected}
        return True

    await eventually(holds, within=WITHIN_S)


async def gateway_answers(expected: int, node: Host, certificate: Certificate) -> None:
    """Wait until the gateway of a node gives a caller an HTTP status: it starts, and follows the group, by itself."""

    async def holds() -> bool:
        port = node.address.base_port + Service.GATEWAY.value
        assert (await fetch(port, "/leader", tls=client_tls(certificate))).status == expected
        return True

    await eventually(holds, within=WITHIN_S, retry_on=OSError)


async def open_stream(stack: AsyncExitStack, host: Host, service: Service, certificate: Certificate) -> Any:
    """Return a stream that has delivered its first message."""
    channel = await stack.enter_async_context(channel_of(certificate, host.address.endpoint(service)))
    watch: Any = channel.unary_stream(STREAMS[service])
    stream = watch(b"", timeout=WITHIN_S)
    await stream.read()
    return stream


async def reason_of_end(stream: Any) -> str:
    """Read a stream to its end, and return the reason of its error."""
    try:
        while await stream.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        return parse_error(error).reason
    return "OK"


async def test_one_command_applies_on_all_nodes_also_on_one_that_was_down(hosts: Hosts, tmp_path: Path) -> None:
    first, second, third = nodes = [hosts.new(name) for name in ("db-a", "db-b", "db-c")]
    for host, token in zip((second, third), await first.init(), strict=True):
        await host.join(first, token)
    ann, bob = await first.login(tmp_path / "ann", "ann", "admin"), await second.login(tmp_path / "bob", "bob")
    token = (await third.json("access", "token", "create", "ci", "--role", "operator"))["token"]
    await becomes("OK", nodes, ann, token)
    assert (await first.json("access", "token", "list"))["bearer_tokens"][0]["digest"] == ""
    assert re.search(r"ann +admin +\w{12} +valid until .* db-a", (await first.run("access", "certs", "list")).out)

    eve = await first.login(tmp_path / "eve", "eve")
    await becomes("OK", nodes, eve)
    async with AsyncExitStack() as stack:
        streams = [await open_stream(stack, node, service, eve) for node in nodes for service in SERVICES]
        await third.json("access", "certs", "revoke", "eve")
        assert {await reason_of_end(stream) for stream in streams} == {"CERTIFICATE_REFUSED"}
    await becomes("CERTIFICATE_REFUSED", nodes, eve)
    for node in nodes:
        await gateway_answers(401, node, eve)

    third.kill()
    await eventually(partial(second.json, "access", "certs", "revoke", "ann"), within=WITHIN_S)
    await second.json("access", "token", "revoke", "ci")
    await becomes("CERTIFICATE_REFUSED", [first, second], ann)
    await becomes("TOKEN_REFUSED", [first, second], bob, token)
    # The third node must also catch up with a leader of which it has never heard.
    fourth = hosts.new("db-d")
    await fourth.join(second, await second.invite())
    await eventually(partial(second.json, "node", "update", "db-b", "--preference", "0"), within=WITHIN_S)
    for host in (first, second, fourth):
        host.kill()

    third.start()
    await becomes("TRUST_OUTDATED", [third], ann)
    await gateway_answers(503, third, ann)
    assert "db-c" in (await third.run("node", "list")).out, "root on the node needs no quorum"
    await third.run("node", "transfer", "--timeout", "1s")
    assert re.search(
        r"audit.call.*cert:db-c.*TransferLeadership|audit.call.*TransferLeadership.*cert:db-c", third.logs()
    )

    for host in (second, fourth):
        host.start()
    seen = set()

    async def has_caught_up() -> bool:
        seen.update(reasons := [await reason(third, service, ann) for service in SERVICES])
        return set(reasons) == {"CERTIFICATE_REFUSED"}

    await eventually(has_caught_up, within=WITHIN_S, message=third.logs)
    assert "OK" not in seen
    await becomes("OK", [third], await second.login(tmp_path / "ann", "ann"))


async def test_host_that_does_not_join_loses_its_access_with_the_invitation(hosts: Hosts) -> None:
    host, key = hosts.new("db-a"), new_key()
    await host.init()
    invitation, unused = await host.json("access", "invite"), await host.json("access", "invite")
    keys = hosts.new("db-b").keys
    keys.directory.mkdir(parents=True)
    keys.signer_key.write_bytes(key_pem(key))
    keys.signer_certificate.write_bytes((await redeem(host, invitation["token"], key)).certificate)
    keys.issue("db-b", (), utc_now())
    joining = Certificate(keys.certificate, keys.key, host.keys.authority)
    await becomes("OK", [host], joining)
    assert re.search(rf"{invitation['id']} +a node +redeemed", (await host.run("access", "invitation", "list")).out)

    assert "rotate the MySQL passwords" in (await host.run("access", "invitation", "cancel", invitation["id"])).out
    await becomes("CERTIFICATE_REFUSED", [host], joining)
    assert "got the MySQL passwords, but did not join" in (await host.run("access", "certs", "list")).out
    assert "has no invitation" in await refusal(host, "access", "invitation", "cancel", invitation["id"])
    await host.json("access", "invitation", "cancel", unused["id"])
    with pytest.raises(CtlError, match="unknown or has expired"):
        await redeem(host, unused["token"], new_key())

    pin = Invitation.parse(unused["token"]).pin
    guesses = (redeem(host, Invitation("join", pin).token, key) for _ in range(4 * BURST))
    assert any(
        "too many wrong tokens" in str(error) for error in await asyncio.gather(*guesses, return_exceptions=True)
    )


async def test_backup_has_no_usable_key_and_is_restored_with_its_passphrase_or_a_new_authority(
    hosts: Hosts, tmp_path: Path
) -> None:
    host, plain, encrypted = hosts.new("db-a"), tmp_path / "plain.tar", tmp_path / "encrypted.tar"
    host.configure()
    await host.json("init", "--seed", "127.0.0.1:1", *host.options)
    before = {file: file.read_bytes() for file in host.keys.directory.iterdir()}
    passphrase, wrong = host.config_file.with_name("passphrase"), tmp_path / "wrong"
    host.config_file.with_name("mysql-client.pem").write_bytes(key_pem(new_key()))
    assert "lacks the private keys" in (await host.run("node", "backup", str(plain))).out
    passphrase.write_text("correct horse battery staple\n")
    right = shutil.copy(passphrase, tmp_path / "right")
    wrong.write_text("wrong horse battery staple\n")
    await host.json("node", "backup", str(encrypted), "--passphrase-file", str(passphrase))
    assert not any(secret in file.read_bytes() for file in (plain, encrypted) for secret in (b"PRIVATE KEY", b"horse"))
    assert "has its keys" in await refusal(host, "node", "restore-keys", "--new-authority")

    def unpack(archive: Path) -> None:
        shutil.rmtree(host.directory)
        subprocess.run(("tar", "--extract", "--keep-old-files", "--file", archive, "--directory", "/"), check=True)

    unpack(encrypted)
    assert "passphrase is wrong" in await refusal(host, "node", "restore-keys", "--passphrase-file", str(wrong))
    assert not host.keys.signer_key.exists()
    await host.json("node", "restore-keys", "--passphrase-file", str(right))
    assert {file: file.read_bytes() for file in host.keys.directory.iterdir()} == before
    await host.json("node", "force-new-group", "--i-accept-loss")

    unpack(plain)
    await host.json("node", "restore-keys", "--new-authority")
    await host.json("node", "force-new-group", "--i-accept-loss")
    assert host.keys.authority.read_bytes() != before[host.keys.authority]
    assert verify_strictly(host.keys.authority, host.keys.certificate, "sslserver")
    old, new = map(x509.load_pem_x509_certificate, (before[host.keys.certificate], host.keys.certificate.read_bytes()))
    assert (names_in(new), new.public_key()) == (names_in(old), read_key(host.keys.key).public_key())
