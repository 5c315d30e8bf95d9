"""The read-only trial of docs/tutorials/own-servers.md, with the commands of that page."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.suite import free_base_port

_PAGE = Path(__file__).parents[3] / "docs/tutorials/own-servers.md"


@pytest.mark.mysql
async def test_trial_needs_only_the_read_only_account(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("db1 -> db2 db3")
    await fleet["db2"].execute("SET GLOBAL sync_binlog = 0")
    page = _PAGE.read_text(encoding="utf-8").replace("\\\n", "")
    page = page.replace("-file password", f"-file {fleet.credentials.reader.password_file(tmp_path)}")
    for server in fleet:
        page = page.replace(f"{server.name}:3306", server.endpoint)
    up, topology, preflight, _ = map(shlex.split, re.findall("^primacy (.+)$", page, re.MULTILINE))
    base_port = free_base_port(1)
    nodes = ("--nodes", f"127.0.0.1:{base_port}")

    async def shows_all_servers() -> bool:
        shown = await primacy(*topology, *nodes)
        return all(endpoint in shown.out for endpoint in fleet.endpoints)

    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "services.ctl", *up, "--data", f"{tmp_path}/data", "--base-port", str(base_port)),
        env={**os.environ, "PRIMACY_CONSENSUS_ALLOW_VOLATILE_STORE": "true"},  # Test directories may be on tmpfs.
    )
    try:
        await eventually(shows_all_servers, within=120)
        report = await primacy(*preflight, *nodes)
        assert "sync_binlog" in report.out, report.err
        assert "REPLICATION_SLAVE_ADMIN" in report.out
    finally:
        node.terminate()
        await node.wait()
