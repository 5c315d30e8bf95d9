"""The trial of docs/how-to/try-it.md, with the commands of that page."""

import asyncio
import contextlib
import os
import re
import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.haproxy import HaProxy, RoutedWriter
from lab.nodes.command_line import primacy
from lab.nodes.suite import free_base_port
from lab.ports import ports_in_a_row

_PAGE = Path(__file__).parents[3] / "docs/how-to/try-it.md"


@contextlib.asynccontextmanager
async def running(arguments: Sequence[str], data: Path, base_port: int) -> AsyncIterator[None]:
    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "services.ctl", *arguments, "--data", str(data), "--base-port", str(base_port)),
        env={**os.environ, "PRIMACY_CONSENSUS_ALLOW_VOLATILE_STORE": "true"},  # Test directories may be on tmpfs.
    )
    try:
        yield
    finally:
        node.terminate()
        await node.wait()


@pytest.mark.mysql
@pytest.mark.timeout(600)
async def test_trial_begins_read_only_and_ends_with_a_routed_switchover(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("db1 -> db2 db3")
    await fleet["db2"].execute("SET GLOBAL sync_binlog = 0")
    base_port, port = free_base_port(1), ports_in_a_row(3)
    page = _PAGE.read_text(encoding="utf-8").replace("\\\n", "").replace(":6446", f":{port}")
    for name, account in (("password", fleet.credentials.reader), ("recovery_password", fleet.credentials.management)):
        page = page.replace(f"-file {name}", f"-file {account.password_file(tmp_path)}")
    for server in fleet:
        page = page.replace(f"{server.name}:3306", server.endpoint)
    scripts = "".join(re.findall("```sh(.*?)```", page, re.DOTALL))
    commands = [shlex.split(text) for text in re.findall("^primacy ([^>\n]+)", scripts, re.MULTILINE)]
    observe, look, preflight, act, name_cluster, apply, haproxy, script, switchover, status, forget = commands
    environment = {**os.environ, "PRIMACY_NODES": f"127.0.0.1:{base_port}"}

    async def require(*arguments: str) -> str:
        done = await primacy(*arguments, environment=environment, within_s=120)
        assert done.code == 0, done
        return done.out

    async def shows_all_servers() -> bool:
        shown = await require("topology")
        return all(endpoint in shown for endpoint in fleet.endpoints)

    async with running(observe, tmp_path / "data", base_port):
        await eventually(shows_all_servers, within=120)
        assert "Next step: let primacy replace a dead primary" in await eventually(lambda: require(*look), within=120)
        report = await primacy(*preflight, environment=environment)
        assert "sync_binlog" in report.out, report.err
        assert "read-only-account" in report.out

    async with running(act, tmp_path / "data", base_port):
        await eventually(lambda: require(*name_cluster), within=120)
        await eventually(lambda: require(*apply, "--yes"), within=120)
        assert "primacy router haproxy" in (await primacy("access", "invite", "--router", "app1")).err
        configuration = await require(*haproxy, "--relay-port", str(port + 2))
        async with HaProxy(configuration, Path(tempfile.gettempdir()), lua=await require(*script)):
            with RoutedWriter(f"127.0.0.1:{port}", fleet.credentials.app, fleet.primary.tls) as writer:
                await eventually(lambda: bool(writer.acknowledged), within=60)
                await require(*switchover)
                await eventually(lambda: writer.acknowledged[-1][1] == fleet["db2"].port, within=60)
                await eventually(lambda: require(*status), within=120)
        await require(*forget)
