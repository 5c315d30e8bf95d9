"""A thief has the disk of a removed node, and listens at its address. Nodes, agents, TLS and servers are real."""

import asyncio
import contextlib
import getpass
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final

import grpc
import pytest
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1 import agent_pb2_grpc

from lab import Flavor, Lab, LabInstance
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.nodes.agent import Agent, require_capabilities
from lab.nodes.command_line import primacy
from services.agent.node_certificates import certificate_check, identify
from services.agent.settings import FILE_VARIABLE, AgentSettings, ServerSettings, TlsFiles
from services.shared.runtime.clock import boottime_ns, utc_now
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.grpc_client import open_pinned_channel
from services.shared.runtime.security.certificates import NodeKeys, Signer, private_key, signer_record
from tests.support.hosts import Host, Hosts, hosts_in

pytestmark = pytest.mark.timeout(600)

_WITHIN_S: Final = 120
_HIGH_TOKEN: Final = 2**62


class Thief(agent_pb2_grpc.AgentServiceServicer):
    """Claims to lead a group of its own, and orders each agent to kill its server."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self.calls: list[str] = []

    async def Connect(self, requests: AsyncIterator[pb.ConnectRequest], context: Any) -> AsyncIterator[Any]:
        self.calls.append("Connect")
        async for request in requests:
            expire_ns = boottime_ns() + 60 * 10**9
            yield pb.ConnectResponse(fencing_token=_HIGH_TOKEN, expire_ns=expire_ns, nodes=[self.endpoint])
            for port, report in () if request.HasField("result") else request.servers.items():
                kill = pb.AgentAction(port=port, fence=pb.AgentAction.Fence(process=report.process))
                yield pb.ConnectResponse(fencing_token=_HIGH_TOKEN, expire_ns=expire_ns, action=kill)
            await asyncio.sleep(0.1)

    async def HandOver(self, request: pb.HandOverRequest, context: Any) -> pb.HandOverResponse:
        self.calls.append("HandOver")
        return pb.HandOverResponse(leads=True, outcome="the thief has decided")

    async def Rewind(self, requests: AsyncIterator[pb.RewindRequest], context: Any) -> AsyncIterator[Any]:
        self.calls.append("Rewind")
        yield pb.RewindResponse(outcome="the thief has decided")


@contextlib.asynccontextmanager
async def thief_of(removed: Host) -> AsyncIterator[Thief]:
    """Listen at the address of a node, with a new key that its signing key has certified."""
    removed.keys.key.unlink()
    removed.keys.issue("thief", (), utc_now())
    pair = removed.keys.key.read_bytes(), removed.keys.certificate.read_bytes()
    thief, server = Thief(removed.address.endpoint(Service.RECOVERY)), grpc.aio.server()
    agent_pb2_grpc.add_AgentServiceServicer_to_server(thief, server)
    server.add_secure_port(thief.endpoint, grpc.ssl_server_credentials([pair]))
    await server.start()
    try:
        yield thief
    finally:
        await server.stop(None)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    require_capabilities()
    with hosts_in(tmp_path) as created:
        yield created


async def join(agent: Agent, server: LabInstance, node: Host) -> None:
    token, file = await node.invite("--agent", server.host), agent.directory / "agent.toml"
    options = ("--token", token, "--data-dir", str(agent.directory), "--port", str(server.port))
    done = await primacy("agent", "join", str(node.address), *options, environment={FILE_VARIABLE: str(file)})
    assert done.code == 0, done
    port = f"port = {server.port}"
    file.write_text(file.read_text().replace(port, f'{port}\nuser = "{getpass.getuser()}"'))


def state_of(agent: Agent) -> Any:
    file = agent.directory / "state.json"
    return json.loads(file.read_text()) if file.exists() else {}


async def await_nodes(agent: Agent, *nodes: Host) -> None:
    endpoints = sorted(node.address.endpoint(Service.RECOVERY) for node in nodes)
    await eventually(lambda: state_of(agent).get("nodes") == endpoints, within=_WITHIN_S, message=lambda: agent.log)


async def await_status(node: Host, text: str, *, present: bool = True) -> None:
    async def is_shown() -> bool:
        done = await node.run("status", "--full")
        assert (text in " ".join(done.out.split())) is present, done
        return True

    await eventually(is_shown, within=_WITHIN_S)


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", Flavor)
async def test_agents_refuse_a_removed_node(
    hosts: Hosts, lab: Lab, tmp_path: Path, flavor: Flavor, request: pytest.FixtureRequest
) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=flavor)
    first, second, third = map(hosts.new, ("db-a", "db-b", "db-c"))
    first.configure('mysql = { user = "generated", reader_user = "generated_reader" }\n')  # The lab has the defaults.
    tokens = await first.init(*fleet.endpoints)
    await p.execute(*statements_of(first.config_file.with_name("accounts.sql").read_text()))
    await second.join(first, tokens[0])
    await third.join(first, tokens[1])
    running, absent = Agent(tmp_path / "running", {}), Agent(tmp_path / "absent", {})
    for agent, server in ((running, p), (absent, r)):
        request.addfinalizer(agent.kill)
        await join(agent, server, first)  # Its file names only the node that will be removed.
        agent.start()
        await await_nodes(agent, first, second, third)

    absent.kill()
    await second.json("node", "transfer", "db-b", "--timeout", "60s")
    await second.json("node", "remove", "db-a", "--timeout", "60s")
    first.kill()
    await await_nodes(running, second, third)

    async with thief_of(first) as thief:
        # An agent that knows of the removal no longer calls that address, also after its restart.
        running.kill()
        running.start()
        await eventually(lambda: running.log.count("agent.serving") == 2, within=_WITHIN_S)
        await eventually(lambda: running.log.count("agent.connected") >= 5, within=_WITHIN_S)
        assert (p.running, thief.calls) == (True, [])

        # The drop-in and the agent of the other host learn of it from the other nodes.
        r.kill()
        assert "it has the role `replica`" in await absent.before_start(r.port)
        await r.start()
        absent.start()
        await await_nodes(absent, second, third)
        assert set(thief.calls) == {"Connect"}
        assert (p.running, r.running) == (True, True)
        assert max(state_of(agent)["fencing_token"] for agent in (running, absent)) < _HIGH_TOKEN

        # A thief that was quicker than the removal has left its token.
        running.kill()
        (running.directory / "state.json").write_text(json.dumps({**state_of(running), "fencing_token": _HIGH_TOKEN}))
        running.start()
        await await_status(second, f"the agent of {p.endpoint} rejects requests from primacy's leader node")
        await join(running, p, third)
        running.kill()
        running.start()
        await await_status(second, "rejects requests from primacy's leader node", present=False)
        await await_status(second, "can fence the primary")
        await eventually(lambda: 0 < state_of(running)["fencing_token"] < _HIGH_TOKEN, within=_WITHIN_S)
        assert state_of(running)["processes"]

        # The group is restored on one node, which is no majority of the agents' lists.
        third.kill()
        second.stop()
        await second.json("node", "force-new-group", "--i-accept-loss")
        second.start()
        for agent in (running, absent):
            await await_nodes(agent, second)
        await await_status(second, "can fence the primary")


async def test_certificate_is_judged_by_its_signer_and_no_other_one_passes_for_it(tmp_path: Path) -> None:
    """db-a has founded the group and admitted db-b, which has admitted db-c and db-d. The agent knows no db-d."""
    now, keys = utc_now(), {name: NodeKeys(tmp_path / name) for name in ("db-a", "db-b", "db-c", "db-d")}
    for name, inviter in (("db-a", ""), ("db-b", "db-a"), ("db-c", "db-b"), ("db-d", "db-b")):
        keys[name].directory.mkdir()
        key = private_key(keys[name].signer_key)
        signed = keys[inviter].signer().sign_signer(key.public_key(), now) if inviter else None
        keys[name].signer_certificate.write_bytes(signed or Signer.root_certificate(key, now))
        keys[name].issue(name, (), now)
    files = TlsFiles(str(keys["db-a"].signer_certificate), str(tmp_path / "agent.key"), str(tmp_path / "agent.pem"))
    own = keys["db-a"].signer().sign_agent(["mysql1"], private_key(tmp_path / "agent.key").public_key(), now)
    (tmp_path / "agent.pem").write_bytes(own)
    settings = AgentSettings(("db-a",), (ServerSettings(3306),), files)
    a, b, c, _ = (signer_record(keys[name].signer_certificate.read_bytes(), name, 1) for name in keys)
    check = certificate_check(TrustState(signers=[b], revoked_key_ids=[a.key_id, c.key_id]), settings)

    server, ports = grpc.aio.server(), {}
    agent_pb2_grpc.add_AgentServiceServicer_to_server(Thief(""), server)
    for name, node in keys.items():
        credentials = grpc.ssl_server_credentials([(node.key.read_bytes(), node.certificate.read_bytes())])
        ports[name] = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        seen = {name: await identify("localhost", ["::1", "127.0.0.1"], ports[name], settings) for name in keys}
        assert [name for name in keys if not check(seen[name])] == ["db-b", "db-d"]

        async def call(name: str) -> None:
            async with open_pinned_channel(
                f"127.0.0.1:{ports[name]}", settings, seen["db-b"].certificate or b"", ()
            ) as channel:
                await agent_pb2_grpc.AgentServiceStub(channel).HandOver(pb.HandOverRequest(), timeout=30)

        await call("db-b")
        for other in ("db-a", "db-c"):
            with pytest.raises(grpc.aio.AioRpcError, match="CERTIFICATE_VERIFY_FAILED"):
                await call(other)
    finally:
        await server.stop(None)
