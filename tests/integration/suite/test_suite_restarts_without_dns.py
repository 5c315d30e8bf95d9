"""Restarts of an IO thread whose source has a name, while DNS fails. Each runs this module in a network of its own."""

import asyncio
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.topology.v1 import topology_pb2

from lab import Flavor, Fleet, Lab, LabInstance
from lab.distribution import find_distribution
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, suite_of
from lab.nodes.suite import Suite
from lab.template import find_template
from services.shared.topology.key import is_address
from tests.support.name_server import NameServer, Response, name_server, require_isolated_python

pytestmark = pytest.mark.timeout(400)
HEARTBEAT_S = 5
"""Two heartbeats take longer than the failure timeout, so they prove a failure only during its connection test."""
_STATUS_COLUMNS = (("Source_Host", "Master_Host"), ("Replica_IO_Running", "Slave_IO_Running"))


def endpoint_of(server: LabInstance) -> str:
    return f"{server.name}.test:{server.port}"


@dataclass
class Cluster:
    fleet: Fleet
    suite: Suite
    dns: NameServer

    async def until(self, condition: Callable[[], Awaitable[object]]) -> None:
        await eventually(condition, within=90, retry_on=grpc.aio.AioRpcError, message=self.suite.logs)

    async def run(self, command: str, code: int = 0) -> None:
        """Run a command in which `{p}` stands for the endpoint of the server `p`."""
        endpoints = {server.name: endpoint_of(server) for server in self.fleet}
        await Operator(self.suite, self.fleet).run(command.format(**endpoints), code=code, within_s=120)

    async def ended(self, kind: pb.RecoveryKind.ValueType) -> list[pb.Recovery]:
        """Wait for the end of a recovery of a kind, and return all that have ended."""

        async def list_ended() -> list[pb.Recovery]:
            recoveries = await self.suite.node(1).recoveries()
            return [recovery for recovery in recoveries if recovery.kind == kind and recovery.HasField("end_time")]

        await self.until(list_ended)
        return await list_ended()

    async def has_addresses(self) -> bool:
        return all(server.addresses for server in (await self.suite.node(1).instances()).values())

    async def has_heartbeat(self, period_s: int) -> bool:
        (channel,) = (await self.suite.node(1).instances())[endpoint_of(self.fleet["r"])].channels
        return channel.HasField("last_heartbeat_time") and channel.heartbeat_period.ToSeconds() == period_s


@asynccontextmanager
async def named_cluster(directory: Path, flavor: Flavor, topology: str) -> AsyncIterator[Cluster]:
    async with name_server(directory, "timeout:20 attempts:1") as dns, Lab() as lab:
        options = {
            name: ["--bind-address=0.0.0.0", f"--report-host={name}.test"] for name in re.findall(r"\w+", topology)
        }
        p, *replicas = fleet = await lab.deploy(topology, flavor=flavor, semi_sync=True, options_for=options)
        is_mariadb = flavor is Flavor.MARIADB
        source, change = ("MASTER", "CHANGE MASTER") if is_mariadb else ("SOURCE", "CHANGE REPLICATION SOURCE")
        await p.execute(f"SET GLOBAL rpl_semi_sync_{source}_timeout = 1000")
        for replica in replicas:
            await replica.execute(
                "STOP REPLICA",
                f"SET GLOBAL {'slave' if is_mariadb else 'replica'}_net_timeout = 60",
                f"{change} TO {source}_HOST = 'p.test', {source}_HEARTBEAT_PERIOD = {HEARTBEAT_S}",
                "START REPLICA",
            )
        # Not the default: the scenarios set a durability while DNS fails.
        async with suite_of(fleet, directory, list(map(endpoint_of, fleet)), asynchronous=True) as suite:
            cluster = Cluster(fleet, suite, dns)
            await cluster.until(suite.node(1).primaries)
            await cluster.until(partial(cluster.has_heartbeat, HEARTBEAT_S))
            await cluster.until(cluster.has_addresses)
            yield cluster


async def replica_is_started_after_a_slow_connection_test(cluster: Cluster, response: Response) -> None:
    """A semi-synchronous IO thread of MariaDB looks its source up before it ends, so its stop outlasts a step."""
    p, r = cluster.fleet
    await cluster.run("server rule set {r} must-not")
    cluster.dns.faults = {"p": response}
    p.stop()
    await cluster.ended(pb.RECOVERY_KIND_RECONNECT)
    cluster.dns.faults = {}
    p.resume()
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")
    await cluster.until(partial(r.query, "SELECT id FROM app.writes"))


async def failover_cancels_a_slow_connection_test(cluster: Cluster, response: Response) -> None:
    p, r = cluster.fleet
    cluster.dns.faults = {"p": response}
    p.stop()
    (test,) = await cluster.ended(pb.RECOVERY_KIND_RECONNECT)
    assert test.state == pb.Recovery.STATE_CANCELLED, test

    async def is_promoted() -> bool:
        return not await is_read_only(r)

    await cluster.until(is_promoted)


async def new_policy_keeps_the_replica_connected(cluster: Cluster, response: Response) -> None:
    p, _ = cluster.fleet
    cluster.dns.faults = {"p": response}
    await cluster.run("policy set fleet --durability strict --reason test")
    reconciliations = await cluster.ended(pb.RECOVERY_KIND_RECONCILE)
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")
    assert "DNS does not resolve p.test" in reconciliations[-1].error, reconciliations
    cluster.dns.faults = {}
    await cluster.until(partial(cluster.has_heartbeat, 1))


async def use_alias(cluster: Cluster, replica: LabInstance) -> None:
    """Give a MariaDB replica a name for the primary that the nodes do not connect to."""
    await replica.execute("STOP REPLICA", "CHANGE MASTER TO MASTER_HOST = 'alias.test'", "START REPLICA")

    async def is_seen() -> bool:
        (channel,) = (await cluster.suite.node(1).instances())[endpoint_of(replica)].channels
        return "alias.test" in str(channel) and channel.io_state == topology_pb2.THREAD_STATE_ON

    await cluster.until(is_seen)


async def read_connection(replica: LabInstance) -> list[str]:
    """Return the host of a replica's source, and the state of its IO thread."""
    (status,) = await replica.query("SHOW REPLICA STATUS")
    return [status.get(new) or status[old] for new, old in _STATUS_COLUMNS]


async def is_connected(replica: LabInstance) -> bool:
    return (await read_connection(replica))[1] == "Yes"


async def await_strict_commit(cluster: Cluster) -> None:
    """Wait until the replica has reconnected by address, and has acknowledged a commit."""
    p, r = cluster.fleet

    async def is_connected_by_address() -> bool:
        return is_address((await read_connection(r))[0]) and await is_connected(r)

    await cluster.until(is_connected_by_address)
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")


async def new_policy_meets_a_name_that_only_the_replica_uses(cluster: Cluster, response: Response) -> None:
    await use_alias(cluster, cluster.fleet["r"])
    cluster.dns.faults = {"alias": response}
    await cluster.run("policy set fleet --durability strict --reason test")
    await await_strict_commit(cluster)


async def strict_replica_restarts(cluster: Cluster, response: Response) -> None:
    await cluster.run("policy set fleet --durability strict --reason test")
    await cluster.ended(pb.RECOVERY_KIND_RECONCILE)
    cluster.dns.faults = {"p": response}
    await cluster.fleet["r"].restart()
    await await_strict_commit(cluster)


async def replica_follows_a_changed_address(cluster: Cluster, response: Response) -> None:
    p, r = cluster.fleet
    await strict_replica_restarts(cluster, response)
    await cluster.run("server rule set {r} must-not")

    async def knows_address() -> bool:
        """Whether discovery has logged in there. It cannot tell later whose address that was."""
        return (
            f"{cluster.dns.address}:{p.port}"
            in (await cluster.suite.node(1).instances())[endpoint_of(p)].other_endpoints
        )

    await cluster.until(knows_address)
    cluster.dns.faults = {}
    cluster.dns.move_servers()
    await p.restart()

    async def has_followed() -> bool:
        return await read_connection(r) == [cluster.dns.address, "Yes"]

    await cluster.until(has_followed)


async def replica_keeps_its_name_if_the_address_fails_too(cluster: Cluster, response: Response) -> None:
    p, r = cluster.fleet
    await cluster.run("policy set fleet --durability strict --reason test")
    await cluster.ended(pb.RECOVERY_KIND_RECONCILE)
    account = f"ALTER USER {cluster.fleet.credentials.replication.user} ACCOUNT"
    await p.execute("SET SESSION sql_log_bin = 0", f"{account} LOCK")
    cluster.dns.faults = {"p": response}
    await r.restart()
    attempt, *_ = await cluster.ended(pb.RECOVERY_KIND_STOPPED_REPLICA)
    assert "either" in attempt.error, attempt

    async def has_name() -> bool:
        return (await read_connection(r))[0] == "p.test"

    await cluster.until(has_name)
    cluster.dns.faults = {}
    await p.execute("SET SESSION sql_log_bin = 0", f"{account} UNLOCK")
    await cluster.until(partial(is_connected, r))
    await cluster.until(partial(cluster.has_heartbeat, 1))
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")


async def failed_switchover_leaves_no_replica_stopped(cluster: Cluster, response: Response) -> None:
    """The leader does not see that the lookup of the sibling hangs, so its stop outlasts the switchover."""
    p, _, sibling = cluster.fleet
    await use_alias(cluster, sibling)
    cluster.dns.faults = {"alias": response}
    await cluster.run("switchover {p} --to {r}", code=1)
    await cluster.ended(pb.RECOVERY_KIND_STOPPED_REPLICA)
    cluster.dns.faults = {}
    await p.execute("INSERT INTO app.writes (id) VALUES (1)")
    await cluster.until(partial(sibling.query, "SELECT id FROM app.writes"))


async def switchover_moves_a_replica_only_after_the_promotion(cluster: Cluster, response: Response) -> None:
    _, r, sibling = cluster.fleet
    cluster.dns.faults = {"p": response}
    await cluster.run("switchover {p} --to {r}")
    await r.execute("INSERT INTO app.writes (id) VALUES (1)")
    await cluster.until(partial(sibling.query, "SELECT id FROM app.writes"))


@pytest.mark.parametrize(
    ("scenario", "topology", "flavor", "response"),
    [
        pytest.param(scenario.__name__, topology, flavor, response, marks=getattr(pytest.mark, flavor.value))
        for scenario, topology, flavor, response in [
            (replica_is_started_after_a_slow_connection_test, "p -> r", Flavor.MARIADB, Response.NONE),
            (failover_cancels_a_slow_connection_test, "p -> r", Flavor.MARIADB, Response.NONE),
            (new_policy_keeps_the_replica_connected, "p -> r", Flavor.MARIADB, Response.NONE),
            (new_policy_keeps_the_replica_connected, "p -> r", Flavor.MYSQL, Response.SERVFAIL),
            (new_policy_meets_a_name_that_only_the_replica_uses, "p -> r", Flavor.MARIADB, Response.NONE),
            (strict_replica_restarts, "p -> r", Flavor.MYSQL, Response.NONE),
            (replica_follows_a_changed_address, "p -> r", Flavor.MARIADB, Response.SERVFAIL),
            (replica_keeps_its_name_if_the_address_fails_too, "p -> r", Flavor.MARIADB, Response.SERVFAIL),
            (failed_switchover_leaves_no_replica_stopped, "p -> r sibling", Flavor.MARIADB, Response.NONE),
            (switchover_moves_a_replica_only_after_the_promotion, "p -> r sibling", Flavor.MARIADB, Response.NONE),
        ]
    ],
)
async def test_restart(tmp_path: Path, scenario: str, topology: str, flavor: Flavor, response: Response) -> None:
    python = require_isolated_python()
    # A download needs the machine's network.
    await asyncio.to_thread(lambda: find_template(find_distribution(flavor)))
    module = "tests.integration.suite.test_suite_restarts_without_dns"
    command = *python, "-m", module, str(tmp_path), scenario, topology, flavor.value, response.name
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert not result.returncode, result.stderr


async def main(directory: str, scenario: str, topology: str, flavor: str, response: str) -> None:
    async with named_cluster(Path(directory), Flavor(flavor), topology) as cluster:
        await globals()[scenario](cluster, Response[response])


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
