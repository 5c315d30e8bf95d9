"""Servers that an operator has excluded from promotion, with a list as people type it."""

from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.nodes.command_line import primacy
from lab.nodes.outcome import ended_recovery, protect
from lab.nodes.suite import Suite

pytestmark = [pytest.mark.timeout(200), pytest.mark.mariadb]


async def test_servers_in_a_list_with_commas_are_not_promoted(lab: Lab, tmp_path: Path) -> None:
    p, r1, r2, r3 = fleet = await lab.deploy("p -> r1 r2 r3", flavor=Flavor.MARIADB)
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        nodes, listed = f"--nodes={suite.node(1).node}", f"{r1.endpoint},{r2.endpoint}"
        assert (await primacy("server", "rule", "set", r1.endpoint, "prefer", nodes)).code == 0
        await suite.set_policy(promotion_ignore_hosts=(listed,))  # One item, as earlier releases have stored it.
        await suite.caught_up()

        p.kill()

        assert (await ended_recovery(suite, p)).successor == r3.endpoint
        done = await primacy("policy", "set", "fleet", f"--promotion-ignore-hosts={listed},db9", "--reason=x", nodes)
        assert f"{r2.endpoint} excludes {r2.endpoint}" in done.out, done.err
        assert "db9 matches no known server" in done.out
