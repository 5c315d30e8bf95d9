"""`primacy up` with the real services: one node that comes up, heals, and goes away."""

import asyncio
import contextlib
import json
import os
import re
import resource
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.suite import free_base_port
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.process import user_name
from tests.support.http import fetch
from tests.support.other_user import NOBODY, needs_root, relay_of


class Up:
    """A running `primacy up` and what it has said so far."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.events: list[dict[str, Any]] = []

    async def follow(self) -> None:
        """Collect what it says until it ends."""
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.events.append(json.loads(line))

    def said(self, event: str) -> list[dict[str, Any]]:
        """Return its events of one kind."""
        return [said for said in self.events if said["event"] == event]


@contextlib.asynccontextmanager
async def up(data: Path, base_port: int, *options: str, **settings: str) -> AsyncIterator[Up]:
    """Run one node; whatever happens, end it."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "services.ctl", "up", "--data", str(data)),
        *("--base-port", str(base_port), "--output", "json", *options),
        env={**os.environ, "PRIMACY_CONSENSUS_ALLOW_VOLATILE_STORE": "true", **settings},
        stdout=asyncio.subprocess.PIPE,
    )
    running = Up(process)
    following = asyncio.create_task(running.follow())
    try:
        yield running
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await following


async def test_node_is_one_process_whose_services_stop_in_order(tmp_path: Path) -> None:
    base_port = free_base_port(2)
    nodes = f"127.0.0.1:{base_port}"
    async with up(tmp_path, base_port) as node:
        await eventually(lambda: node.said("ready"), within=60, message=lambda: node.events)
        await eventually(lambda: _leads(nodes), within=30, message="one node leads itself")

        assert {event["pid"] for event in node.said("listening")} == {node.process.pid}
        assert not psutil.Process(node.process.pid).children()

        await eventually(lambda: _is_logged(tmp_path, "recovery.lease_acquired"), within=60)
        node.process.terminate()
        assert await asyncio.wait_for(node.process.wait(), 30) == 0

    assert node.said("ready")[0]["console"] == f"http://127.0.0.1:{base_port + 5}/"
    assert [event["event"] for event in node.events] == [*["listening"] * 5, "ready", "stopped"]
    stops = [(line["service"], line["event"]) for line in _log(tmp_path) if line["event"].endswith(".stopped")]
    assert stops == [(name, f"{name}.stopped") for name in ("gateway", "recovery", "analysis", "consensus")]
    assert {line["service"] for line in _log(tmp_path)} == {service.label for service in Service}


@pytest.mark.parametrize(
    ("options", "settings", "mode"),
    [((), {}, "observe"), (("--policy", "act"), {}, "act"), ((), {"PRIMACY_RECOVERY_POLICY": "act"}, "act")],
    ids=["default", "option", "variable"],
)
async def test_node_only_observes_unless_told_otherwise(
    tmp_path: Path, options: tuple[str, ...], settings: dict[str, str], mode: str
) -> None:
    async with up(tmp_path, free_base_port(2), *options, **settings) as node:
        await eventually(lambda: node.said("ready"), within=120, message=lambda: node.events)
        await eventually(lambda: _is_logged(tmp_path, "recovery.serving"), within=60)

    assert [line["policy"] for line in _log(tmp_path) if line["event"] == "recovery.serving"] == [mode]
    assert node.said("ready")[0]["mode"] == mode


@needs_root
async def test_node_serves_another_user_only_with_a_role(tmp_path: Path) -> None:
    base_port = free_base_port(2)
    nodes = f"127.0.0.1:{base_port}"
    async with up(tmp_path, base_port) as node, relay_of(NOBODY, f"127.0.0.1:{base_port + 5}") as theirs:
        await eventually(lambda: node.said("ready"), within=120, message=lambda: node.events)
        await eventually(lambda: _leads(nodes), within=60)

        async def reading(port: int, status: int) -> bool:
            return (await fetch(port, "/api/clusters")).status == status

        their_port = int(theirs.rpartition(":")[2])
        await eventually(lambda: reading(base_port + 5, 200), within=30)
        refused = await fetch(their_port, "/api/clusters")
        assert refused.status == 401
        (command,) = re.findall("`primacy (.*)`", refused.json["Message"])
        assert command == f"access role set unix:{user_name(NOBODY)} viewer"

        assert (await primacy(*command.split(), "--nodes", nodes)).code == 0
        await eventually(lambda: reading(their_port, 200), within=30)


async def test_node_restarts_as_a_whole_when_a_service_fails(tmp_path: Path) -> None:
    base_port = free_base_port(2)
    nodes = f"127.0.0.1:{base_port}"
    async with up(tmp_path, base_port) as node:
        await eventually(lambda: node.said("ready"), within=120, message=lambda: node.events)
        await eventually(lambda: _is_logged(tmp_path, "recovery.lease_acquired"), within=60)
        _, hard_limit = resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (0, hard_limit))  # Each write to a file fails.
        write = "setting", "set", "recoveries", "off", "--reason=test", "--nodes", nodes
        change = asyncio.create_task(primacy(*write, within_s=240))  # It waits through the restart.
        await eventually(lambda: node.said("crashed"), within=120, message=lambda: node.events)
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (hard_limit, hard_limit))
        await eventually(lambda: len(node.said("ready")) == 2, within=120, message=lambda: node.events)
        await eventually(lambda: _leads(nodes), within=60)
        await change

    assert node.said("crashed")[0]["service"] == "consensus"


async def test_invalid_setting_of_one_service_ends_the_node(tmp_path: Path) -> None:
    async with up(tmp_path, free_base_port(2), PRIMACY_DISCOVERY_POLL="soon") as node:
        assert await asyncio.wait_for(node.process.wait(), 120) == 1

    assert [(event["event"], event.get("service")) for event in node.events] == [
        ("misconfigured", "discovery"),
        ("stopped", None),
    ]
    assert "PRIMACY_DISCOVERY_POLL" in node.events[0]["last_words"]


def _log(data: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (data / "node1/node.log").read_text(encoding="utf-8").splitlines()]


def _is_logged(data: Path, event: str) -> bool:
    return event in (data / "node1/node.log").read_text(encoding="utf-8")


def nodes_in(data: Path) -> list[Path]:
    """Return the nodes that a data directory has."""
    return list(data.glob("node*"))


async def _leads(nodes: str) -> bool:
    done = await primacy("status", "--full", "--nodes", nodes, "--output", "json")
    if done.code not in {0, 5}:
        return False
    (node,) = json.loads(done.out)["nodes"]
    return bool(node.get("group", {}).get("role") == "ROLE_LEADER")


async def test_taken_port_is_refused_before_anything_starts(tmp_path: Path) -> None:
    base_port = free_base_port(2)
    async with await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", base_port + 4):
        done = await primacy("up", "--data", str(tmp_path), "--base-port", str(base_port))

    assert done.code == 1
    assert done.err == (
        f"primacy: port {base_port + 4} of node1 consensus is in use; "
        "stop its listener, or choose another --base-port\n"
    )
    assert nodes_in(tmp_path) == []
