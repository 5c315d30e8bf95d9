"""A cluster with one node, for tests that compare its semi-sync settings with the registry."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql
from primacy.consensus.v1 import registry_pb2

from lab import Fleet, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.outcome import is_writable
from lab.nodes.suite import Suite


class Cluster:
    """A fleet with one node, and the observations that the tests share."""

    def __init__(self, fleet: Fleet, directory: Path, *, asynchronous: bool = True) -> None:
        """Begin without the default, for tests of the command that sets a durability."""
        account = fleet.credentials.replication
        settings = {
            "PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT data_center FROM lab.placement",
            "PRIMACY_DISCOVERY_POLL": "1s",
            "PRIMACY_DISCOVERY_DEAD_POLL_MAX": "1s",
            "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
            "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
        }
        self.fleet = fleet
        self.suite = Suite(fleet, directory / "suite", nodes=1, settings=settings, asynchronous=asynchronous)

    async def settle(self) -> None:
        await self.suite.set_policy(failure_timeout=timedelta(seconds=2), rejoin_automatically=True)
        await self.suite.settled(self.fleet)

    async def run(self, *command: str) -> Done:
        (primary,) = (await self.suite.node(1).primaries()).values()
        return await primacy(*command, primary.cluster_id, "--reason=test", f"--nodes={self.suite.node(1).node}")

    async def set(self, durability: str) -> Done:
        return await self.run("policy", "set", f"--durability={durability}")

    async def until(self, condition: Callable[[], Awaitable[object]]) -> None:
        errors = (pymysql.MySQLError, grpc.aio.AioRpcError)
        await eventually(condition, within=40, retry_on=errors, message=self.suite.logs)

    async def protected(self, primary: LabInstance, *acknowledgers: LabInstance) -> None:
        """Wait until a primary waits for exactly these replicas, and the registry and discovery show that."""
        node = self.suite.node(1)

        async def is_in_force() -> bool:
            listed = await node.registry.ListDurabilityStates(registry_pb2.ListDurabilityStatesRequest(), timeout=5)
            states = [(state.primary, set(state.acknowledgers)) for state in listed.durability_states]
            status = await semi_sync(primary, "STATUS")
            return (
                states == [(primary.endpoint, {replica.endpoint for replica in acknowledgers})]
                and (status["status"], status["clients"]) == ("ON", str(len(acknowledgers)))
                and (await node.instances())[primary.endpoint].semi_sync.clients == len(acknowledgers)
                and await is_writable(primary)
                and all(recovery.HasField("end_time") for recovery in await node.recoveries())
            )

        await self.until(is_in_force)


async def semi_sync(server: LabInstance, kind: str = "VARIABLES") -> dict[str, str]:
    """Return the variables or the status of the source side, without the prefix of their names."""
    shown = await server.query(f"SHOW GLOBAL {kind} LIKE 'rpl_semi_sync%'")
    parts = ((row["Variable_name"].split("_", 4), row["Value"]) for row in shown)
    return {name[4]: value for name, value in parts if name[3] in ("source", "master")}
