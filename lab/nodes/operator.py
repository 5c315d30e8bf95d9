"""An operator at the command line of a suite."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lab import Fleet, LabInstance
from lab.clock import WallClock
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import await_protection
from lab.nodes.suite import Suite


class Operator:
    """Runs commands against the first node of a suite."""

    def __init__(self, suite: Suite, fleet: Fleet) -> None:
        self._suite = suite
        self._fleet = fleet

    async def run(self, line: str, *, code: int | None = 0, within_s: float = 30.0) -> str:
        """Return the output of a command, in which `{name}` stands for the endpoint of a server."""
        words = line.format(**self._endpoints).split()
        end = words.index("--") if "--" in words else len(words)
        done = await primacy(*words[:end], "--nodes", str(self._suite.node(1).node), *words[end:], within_s=within_s)
        assert code in (None, done.code), (done, self._suite.logs())
        return done.out + done.err

    async def roles(self, cluster: str) -> dict[str, str]:
        """Return the role of each member in the record of a cluster, by endpoint."""
        records = (await self._status(cluster.format(**self._endpoints)))["clusters"]
        return {member["endpoint"]: member["role"] for record in records for member in record["members"]}

    async def reported(self, part: str) -> str:
        """Return the `findings`, or what is `blocked`, as the JSON of `primacy status --full` has it."""
        return json.dumps((await self._status("--full")).get(part, []), ensure_ascii=False)

    async def _status(self, argument: str) -> Any:
        done = await primacy("status", argument, "--output", "json", "--nodes", str(self._suite.node(1).node))
        assert done.out, (done, self._suite.logs())
        return json.loads(done.out)

    @property
    def _endpoints(self) -> dict[str, str]:
        return {server.name: server.endpoint for server in self._fleet}

    async def await_roles(self, cluster: str, roles: Mapping[str, str]) -> None:
        expected = {self._fleet[name].endpoint: f"ROLE_{role.upper()}" for name, role in roles.items()}
        seen: dict[str, str] = {}

        async def has_roles() -> bool:
            present = await self.roles(cluster)
            seen.clear()
            seen.update(present)
            return seen == expected

        await eventually(has_roles, within=60, message=lambda: f"{seen} != {expected}\n{self._suite.logs()}")


def suite_of(
    fleet: Fleet,
    directory: Path,
    seeds: Sequence[str] = (),
    clock: WallClock | None = None,
    *,
    asynchronous: bool = False,
    records_starts: bool = True,
) -> Suite:
    """Return one node that has every server as a seed, unless some are named, and knows the replication account."""
    account = fleet.credentials.replication
    settings = {
        "PRIMACY_DISCOVERY_POLL": "1s",
        "PRIMACY_DISCOVERY_DEAD_POLL_MAX": "1s",
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    if clock is not None:
        settings |= clock.environment
    return Suite(
        fleet,
        directory / "suite",
        nodes=1,
        seeds=seeds or fleet.endpoints,
        settings=settings,
        asynchronous=asynchronous,
        records_starts=records_starts,
    )


async def named_shop(suite: Suite, fleet: Fleet, *, is_protected: bool = True) -> Operator:
    """Name the cluster of the server `p`. Wait for the default durability, unless the test prevents it."""
    operator = Operator(suite, fleet)
    await fleet["p"].execute("CREATE DATABASE shop")
    await fleet.caught_up()
    await suite.settled(fleet)
    await operator.run("cluster name set {p} shop")
    await operator.await_roles("shop", {server.name: "replica" for server in fleet} | {"p": "primary"})

    async def has_distinct_start_times() -> bool:
        """A process is identified by the second of its start, and MariaDB can restart within that second."""
        return min([int(await server.status("Uptime")) for server in fleet]) >= 2

    await eventually(has_distinct_start_times, within=10)
    if is_protected and suite.protects:
        await await_protection(suite)
    return operator


async def promote_by_hand(server: LabInstance) -> None:
    await server.execute("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")


async def is_read_only(server: LabInstance) -> bool:
    (row,) = await server.query("SELECT @@read_only AS read_only")
    return row["read_only"] in (1, "ON")
