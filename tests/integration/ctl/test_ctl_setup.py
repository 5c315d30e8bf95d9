"""`primacy init`, `join`, `invite` and `login`, with real processes."""

import asyncio
import json
import re
import shutil
import signal
import ssl
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from http.client import HTTPSConnection
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lab import Lab
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.forked import ForkedProcess
from lab.nodes.outcome import writable
from services.agent.settings import FILE_VARIABLE, read_settings
from services.ctl.certificates import Authority
from services.ctl.enrollment import enroll, signing_request
from services.ctl.failure import CtlError
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.security.certificates import (
    AGENT_LIFETIME,
    NODE_LIFETIME,
    key_id,
    names_in,
    new_key,
    read_key,
)
from services.shared.runtime.security.enrollment import PATH, Enrollment, EnrollmentRequest, Invitation, authority_pin
from tests.integration.ctl.enrolling import redeem, refusal, verify_strictly
from tests.support.hosts import Host, Hosts, hosts_in

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path) as created:
        yield created


def variables_of(node: Host, certificate: Path, key: Path, authority: Path) -> dict[str, str]:
    """Return the environment of a client that calls only this node."""
    files = {"CERT": certificate, "KEY": key, "CA": authority}
    return {"PRIMACY_NODES": str(node.address), **{f"PRIMACY_CTL_TLS_{kind}_FILE": str(files[kind]) for kind in files}}


async def exits_with(code: int, command: str, variables: dict[str, str], message: str = "") -> bool:
    done = await primacy(*command.split(), environment=variables)
    assert done.code == code, done
    assert message in done.err
    return True


@pytest.mark.mysql
async def test_nodes_that_cannot_read_the_servers_do_not_lead(hosts: Hosts, lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    first, second, voter = map(hosts.new, ("db-a", "db-b", "db-c"))
    first.configure('mysql = { user = "generated", reader_user = "generated_reader" }\n')
    tokens = await first.init(*fleet.endpoints)
    await fleet.primary.execute(*statements_of(first.config_file.with_name("accounts.sql").read_text()))
    await second.join(first, tokens[0])
    await voter.join(first, tokens[1], "--preference", "0")

    def lock_out(host: Host) -> None:
        host.kill()
        for file in ("password", "reader_password"):
            host.config_file.with_name(file).write_text("wrong")
        host.start()

    async def status_has(host: Host, text: str, code: int) -> bool:
        done = await host.run("status", "--full")
        assert (done.code, text in " ".join(done.out.split())) == (code, True), done.out
        return True

    lock_out(voter)
    await eventually(lambda: status_has(voter, "healthy", 0), within=120)
    await eventually(lambda: status_has(second, "healthy", 0), within=30)  # It asks the voter's services by itself.

    lock_out(first)
    await eventually(
        lambda: status_has(second, "db-a cannot be leader: it cannot probe any server, although db-b can", 5),
        within=120,
    )
    await second.run("node", "transfer", "db-a")  # As if it had won an election.
    fleet["p"].kill()
    await eventually(lambda: writable(fleet.replicas), within=120)


@pytest.mark.mysql
async def test_group_replaces_its_first_node_and_fails_over(hosts: Hosts, lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    first, second, third = map(hosts.new, ("db-a", "db-b", "db-c"))
    first.configure('mysql = { user = "generated", reader_user = "generated_reader" }\n')  # The lab has the defaults.
    tokens = await first.init(*fleet.endpoints)
    await fleet.primary.execute(*statements_of(first.config_file.with_name("accounts.sql").read_text()))
    assert await second.join(first, tokens[0]) == ["db-a", "db-b"]
    assert await third.join(second, tokens[1]) == ["db-a", "db-b", "db-c"]

    # Eight clients race for one token, at three nodes.
    token = await third.invite()
    attempts = (redeem(host, token, new_key()) for host in (*hosts.all, *hosts.all, first, second))
    results = await asyncio.gather(*attempts, return_exceptions=True)
    assert sum(isinstance(result, Enrollment) for result in results) == 1, results

    successor, token = hosts.new("db-a", first.address), await second.invite()
    join = ("join", str(third.address), "--token", token, *successor.options)
    assert "same name; take another --name" in await refusal(successor, *join)
    assert "stop it before you replace it" in await refusal(successor, *join, "--replace", "db-a")
    first.kill()
    shutil.rmtree(first.directory)

    async def is_lost() -> bool:
        return "if it is lost, add --replace db-a" in (await successor.run(*join)).err

    await eventually(is_lost, within=120)
    assert await successor.join(third, token, "--replace", "db-a") == ["db-a", "db-b", "db-c"]
    assert verify_strictly(second.keys.authority, successor.keys.certificate, "sslserver")
    keys = [file.read_bytes() for host in (second, third, successor) for file in host.directory.rglob("*.key")]
    assert len(set(keys)) == 6

    async def succeeds(*command: str) -> bool:
        done = await successor.run(*command)
        assert done.code == 0, done
        return True

    await eventually(lambda: succeeds("cluster", "name", "set", fleet.primary.endpoint, "shop"), within=120)
    await eventually(
        lambda: succeeds("policy", "set", "shop", "--durability", "strict", "--reason", "test"), within=120
    )
    await eventually(lambda: succeeds("status"), within=120)
    fleet["p"].kill()

    async def has_new_primary() -> bool:
        return {"read_only": 0} in [
            (await replica.query("SELECT @@read_only AS read_only"))[0] for replica in fleet.replicas
        ]

    await eventually(has_new_primary, within=120, message=successor.logs)
    password = second.config_file.with_name("password").read_text().strip()
    assert not any(secret in host.logs() for host in hosts.all for secret in (password, token, *tokens))


async def test_token_admits_one_key_until_it_expires(hosts: Hosts) -> None:
    host, key = hosts.new("db-a"), new_key()
    token, _ = await host.init()
    enrollment = await redeem(host, token, key)
    assert enrollment.files.keys() == {"password", "reader_password", "replication_password", "clone_password"}
    assert b"PRIVATE" not in msgspec.msgpack.encode(enrollment)
    assert (await redeem(host, token, key)).files == enrollment.files, "an interrupted client repeats its request"
    with pytest.raises(CtlError, match="already used"):
        await redeem(host, token, new_key())
    invitation = Invitation.parse(token)
    with pytest.raises(CtlError, match="unknown"):
        await redeem(host, Invitation("join", invitation.pin).token, key)

    # The public key is in the certificate that the admitted node shows to every client.
    thief = new_key()
    thiefs, admitted = (
        one.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint) for one in (thief, key)
    )
    forged = x509.load_pem_x509_csr(signing_request(thief)).public_bytes(Encoding.DER).replace(thiefs, admitted)
    for request in (x509.load_der_x509_csr(forged).public_bytes(Encoding.PEM), b"", b"-----BEGIN"):
        context = ssl.create_default_context(cafile=host.keys.authority)
        with closing(HTTPSConnection(host.address.endpoint(Service.GATEWAY), context=context)) as connection:
            connection.request("POST", PATH, msgspec.json.encode(EnrollmentRequest(invitation.secret, request)))
            assert connection.getresponse().status == 400

    short_lived = await host.invite("--expires", "1s")

    async def has_expired() -> bool:
        try:
            await redeem(host, short_lived, key)
        except CtlError as error:
            return "unknown or has expired" in str(error)
        return False

    await eventually(has_expired, within=60)
    records = (await host.json("history", "--method", "RedeemJoinToken", "--text", key_id(key.public_key())))["calls"]
    assert "127.0.0.1:" in json.loads(records[-1]["arguments"])["client_address"]
    assert "CreateJoinToken" in (await host.run("history", "--calls", "--limit", "1000")).out

    host.kill()
    host.start()

    async def is_still_used() -> bool:
        with pytest.raises(CtlError) as refused:
            await redeem(host, token, new_key())
        return "already used" in str(refused.value)

    await eventually(is_still_used, within=60)


async def test_user_gets_the_invited_role_and_nothing_more(hosts: Hosts, tmp_path: Path) -> None:
    host, laptop = hosts.new("db-a"), tmp_path / "laptop"
    await host.init()
    token = await host.invite("--user", "ann", "--role", "admin")
    done = await primacy(
        "access", "login", str(host.address), "--token", token, "--directory", str(laptop), "--output", "json"
    )
    assert done.code == 0, done
    variables = json.loads(done.out)["variables"]
    assert (
        await primacy("policy", "set", "fleet", "--mode", "advise", "--reason", "test", environment=variables)
    ).code == 0

    async def is_recorded() -> bool:
        return "cert:ann" in (await primacy("history", "--calls", environment=variables)).out

    await eventually(is_recorded, within=60)
    assert verify_strictly(laptop / "ca.pem", laptop / "user.pem", "sslclient")
    assert not verify_strictly(laptop / "ca.pem", laptop / "user.pem", "sslserver")
    refused = await primacy("access", "invite", environment=variables)
    assert (refused.code, "needs the role node" in refused.err) == (1, True)

    # The group's record decides what a token gives, not its prefix.
    disguised = (await host.invite("--user", "eve")).replace("primacy_login_", "primacy_join_")
    enrollment = await redeem(host, disguised, new_key())
    certificate = x509.load_pem_x509_certificate(enrollment.certificate)
    assert (enrollment.config, enrollment.files, names_in(certificate)) == ("", {}, ("eve", "primacy:role:viewer"))
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca

    enrollment = await redeem(host, await host.invite("--router", "app1", "--role", "admin"), new_key())
    certificate = x509.load_pem_x509_certificate(enrollment.certificate)
    assert (enrollment.files, names_in(certificate)) == ({}, ("app1", "primacy:role:router"))
    assert certificate.not_valid_after_utc > utc_now() + timedelta(days=3600)

    assert "name of a node" in await refusal(host, "access", "invite", "--user", "db-a")
    assert "cannot be a name" in await refusal(host, "access", "invite", "--user", "primacy:role:node")
    assert "belongs to a member" in await refusal(host, "access", "certs", "revoke", "db-a")
    await exits_with(2, "access role set ann node", variables, "not a role of a person")


async def test_an_agent_joins_and_may_only_report_and_its_certificate_is_renewed(hosts: Hosts, tmp_path: Path) -> None:
    host, directory = hosts.new("db-a"), tmp_path / "agent"
    await host.init()
    token, variables = await host.invite("--agent", "Mysql1,10.0.0.5"), {FILE_VARIABLE: str(directory / "agent.toml")}
    join = ("agent", "join", str(host.address), "--token", token, "--data-dir", str(directory))
    done = await primacy(*join, "--port", "3307", environment=variables)
    assert "mysql1, 10.0.0.5" in done.out, done
    assert (await primacy(*join, environment=variables)).code == 0
    assert [server.port for server in read_settings(directory / "agent.toml").servers] == [3307]
    assert not verify_strictly(directory / "ca.pem", directory / "agent.pem", "sslserver")
    files = {"CERT": "agent.pem", "KEY": "agent.key", "CA": "ca.pem"}
    as_agent = {f"PRIMACY_CTL_TLS_{kind}_FILE": str(directory / name) for kind, name in files.items()}
    assert (
        "has agent"
        in (await primacy("history", "--calls", environment={**as_agent, "PRIMACY_NODES": str(host.address)})).err
    )

    key, long_ago = read_key(directory / "agent.key").public_key(), utc_now() - AGENT_LIFETIME * 0.9
    old = host.keys.signer().sign_agent(["mysql1", "10.0.0.5"], key, long_ago)
    (directory / "agent.pem").write_bytes(old)
    agent = ForkedProcess("services.agent", variables, directory)
    try:
        await eventually(lambda: (directory / "agent.pem").read_bytes() != old, within=30, message=host.logs)
    finally:
        agent.signal(signal.SIGKILL)
        agent.wait(30)
    renewed = x509.load_pem_x509_certificate((directory / "agent.pem").read_bytes())
    assert (names_in(renewed), renewed.public_key()) == (("mysql1", "10.0.0.5", "primacy:role:agent"), key)
    listed = {entry["role"]: entry for entry in (await host.json("access", "certs", "list"))["certificates"]}
    assert datetime.fromisoformat(listed["agent"]["expire_time"]) == renewed.not_valid_after_utc

    # A host with a revoked certificate keeps its name, and gets a new key.
    await host.json("access", "certs", "revoke", "mysql1")
    again = ("agent", "join", str(host.address), "--token", await host.invite("--agent", "mysql1,10.0.0.5"))
    assert (await primacy(*again, "--data-dir", str(directory), environment=variables)).code == 0
    assert read_key(directory / "agent.key").public_key() != key
    await exits_with(1, "history --calls", {**as_agent, "PRIMACY_NODES": str(host.address)}, "has agent")


@pytest.mark.parametrize("offered", ["own", "genuine", "both", "hidden"])
async def test_no_other_authority_is_trusted(tmp_path: Path, offered: str) -> None:
    genuine, hostile = (Authority.create(tmp_path / name) for name in ("genuine", "hostile"))
    genuine_pem, hostile_pem = ((authority.directory / "ca.pem").read_bytes() for authority in (genuine, hostile))
    bundle = {
        "own": hostile_pem,
        "genuine": genuine_pem,
        "both": genuine_pem + hostile_pem,
        "hidden": genuine_pem + hostile_pem.replace(b" CERTIFICATE", b" TRUSTED CERTIFICATE"),
    }[offered]
    certificate = (genuine if offered == "hidden" else hostile).issue("db-a", ("127.0.0.1",), timedelta(days=1))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.cert, certificate.key)
    methods = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            methods.append((await reader.readuntil(b"\r\n\r\n")).split()[0])
            body = bundle
            if methods[-1] == b"POST":
                await reader.readuntil(b"}")
                body = msgspec.json.encode(Enrollment(b""))
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
        node = NodeAddress("127.0.0.1", server.sockets[0].getsockname()[1] - Service.GATEWAY.value)
        enrolling = asyncio.to_thread(enroll, node, Invitation("join", authority_pin(genuine_pem)), new_key())
        if offered == "hidden":  # The attacker has changed the first response, and passes the second request on.
            assert (await enrolling)[0] == genuine_pem
        else:
            with pytest.raises(CtlError, match="was not sent"):
                await enrolling
            assert methods == [b"GET"]


async def test_interrupted_commands_are_completed_and_no_store_is_overwritten(hosts: Hosts) -> None:
    first, second = hosts.new("db-a"), hosts.new("db-b")
    init = ("init", "--seed", "127.0.0.1:1", *first.options)
    first.configure("sight = 1\n")
    assert "sight: unknown setting" in await refusal(first, *init)
    password = first.config_file.with_name("password").read_text()
    first.configure()
    assert password.strip() not in (await first.run(*init)).out
    authority = first.keys.authority.read_bytes()
    interrupt_before_last_step(first)
    token, other_token = await first.init()
    assert (first.keys.authority.read_bytes(), first.config_file.with_name("password").read_text()) == (
        authority,
        password,
    )
    assert "set up with site" in await refusal(first, *init, "--site", "elsewhere")
    assert "never overwritten" in await refusal(first, "join", str(first.address), "--token", token, *first.options)

    join = ("join", str(first.address), "--token", token, *second.options)
    assert (await second.json(*join))["voters"] == ["db-a"], "a node that has not caught up does not vote"
    interrupt_before_last_step(second)
    assert await second.join(first, token) == ["db-a", "db-b"]
    assert "has joined a group" in await refusal(second, "init", "--seed", "127.0.0.1:1", *second.options)

    await first.json("node", "transfer", "db-a", "--timeout", "30s")
    await first.json("node", "remove", "db-b", "--timeout", "30s")
    assert "not a member of this group any more" in await refusal(second, *join)
    second.kill()
    shutil.rmtree(second.data_dir)
    assert await second.join(first, other_token) == ["db-a", "db-b"]

    # A first node that has lost its store must not found a second group, which would also change the servers.
    first.kill()
    for file in first.data_dir.glob("consensus*"):
        file.unlink()
    assert "--replace db-a" in await refusal(first, *init)
    second.kill()
    first.start(Service.CONSENSUS)

    async def status() -> str:
        return (await first.run("node", "list", "--output", "json")).out

    assert "db-a" not in await eventually(status, within=60, message=first.logs)


def interrupt_before_last_step(host: Host) -> None:
    host.config_file.rename(host.config_file.with_name("primacy.toml.new"))


async def test_certificate_is_renewed_and_used_without_a_restart(hosts: Hosts) -> None:
    host = hosts.new("db-a")
    host.configure()
    await host.json("init", "--seed", "127.0.0.1:1", "--host", "db-a.example.org", *host.options)
    names = names_in(x509.load_pem_x509_certificate(host.keys.certificate.read_bytes()))
    host.keys.issue("db-a", names[1:-1], utc_now() - NODE_LIFETIME - timedelta(days=1))
    others = [service for service in Service if service is not Service.GATEWAY]
    host.start(*others)
    await eventually(
        lambda: all(f"{service.label}.serving" in host.logs() for service in others), within=60, message=host.logs
    )
    assert (await host.run("node", "status", "--timeout", "1s")).code == 4

    host.start(Service.GATEWAY)

    async def all_serve() -> bool:
        nodes = json.loads((await host.run("status", "--full", "--output", "json")).out)["nodes"]
        return set(nodes[0]["health"].values()) == {"serving"} and bool(nodes[0].get("group", {}).get("leases"))

    await eventually(all_serve, within=90, message=host.logs)
    assert names_in(x509.load_pem_x509_certificate(host.keys.certificate.read_bytes())) == names
    assert verify_strictly(host.keys.authority, host.keys.certificate, "sslserver")


async def test_nodes_with_another_pki_keep_their_certificates(hosts: Hosts, tmp_path: Path) -> None:
    authority, (first, second) = Authority.create(tmp_path / "pki"), map(hosts.new, ("db-a", "db-b"))

    def configure(host: Host, more: str = "") -> None:
        files = authority.issue(host.name, (host.name, "127.0.0.1"), timedelta(days=30))
        paths = f'cert_file = "{files.cert}", key_file = "{files.key}", ca_file = "{files.ca}"'
        host.configure(f"tls = {{ {paths}{more} }}\n")

    configure(first)
    assert "does not have the role node" in await refusal(first, "init", "--seed", "127.0.0.1:1", *first.options)
    configure(first, ', node_names = ["db-*"]')
    token, _ = await first.init()
    assert "another PKI" in await refusal(second, "join", str(first.address), "--token", token, *second.options)
    assert "another PKI" in await refusal(first, "access", "invite", "--user", "ann")
    configure(second)
    assert await second.join(first, token) == ["db-a", "db-b"]
    assert not [file for host in hosts.all for file in host.directory.rglob("*.pem")]

    ann = authority.issue("ann", (), timedelta(days=1))
    as_ann = variables_of(second, ann.cert, ann.key, ann.ca)
    await eventually(lambda: exits_with(0, "history --calls", as_ann), within=60)
    await exits_with(1, "access token revoke ci", as_ann, "needs the role admin")
    await first.json("access", "role", "set", "ann", "admin")
    await eventually(lambda: exits_with(0, "access token create ci", as_ann), within=60)
    assert re.fullmatch(r"primacy_[\w-]+\n", (await first.run("access", "token", "create", "ci")).out)
    assert "give its PEM file" in await refusal(first, "access", "certs", "revoke", "ann")
    await first.json("access", "certs", "revoke", str(ann.cert))
    await eventually(lambda: exits_with(1, "history --calls", as_ann, "was revoked"), within=60)
