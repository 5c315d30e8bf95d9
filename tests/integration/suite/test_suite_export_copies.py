"""The export of a rebuild may be the only copy of lost writes, so it must outlast the node that has made it."""

import re
import shutil
from pathlib import Path

import pytest

from lab.eventually import eventually
from lab.nodes.operator import named_shop
from lab.nodes.suite import Suite
from lab.supervised import supervised
from services.shared.runtime.config.nodes import Service

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(200)]


def exports_of(node):
    return Path(node.processes[Service.RECOVERY].spec.environment["PRIMACY_RECOVERY_DATA_DIR"], "exports")


async def test_data_is_replaced_only_when_a_second_node_has_the_export(lab, tmp_path):
    _, _, b = fleet = await lab.deploy("p -> a b", options=["--plugin-load-add=mysql_clone.so"])
    async with Suite(fleet, tmp_path / "suite", nodes=3) as suite, supervised(b):
        operator = await named_shop(suite, fleet)
        leader = await suite.leader()
        others = [suite.node(number) for number in (1, 2, 3) if suite.node(number) is not leader]
        write = "INSERT INTO app.writes (id) VALUES (4711)"
        await b.execute("SET GLOBAL super_read_only = OFF", write, "SET GLOBAL super_read_only = ON")

        async def is_reported():
            return "errant" in await operator.run("status", code=None)

        await eventually(is_reported, within=30)

        for node in others:
            exports_of(node).write_text("A file in place of the directory.")
        refused = " ".join((await operator.run("server rebuild {b}", code=None, within_s=120)).split())
        assert "no other node has stored a copy" in refused, refused
        assert await b.query("SELECT 1 FROM app.writes WHERE id = 4711")

        exports_of(others[0]).unlink()
        await operator.run("server rebuild {b}", within_s=120)
        assert not await b.query("SELECT 1 FROM app.writes WHERE id = 4711")
        name = max(path.name for path in exports_of(leader).iterdir())
        shutil.rmtree(exports_of(leader))
        await operator.run(f"server errant export {{b}} --saved {name} --directory {tmp_path}")
        assert re.search(r"\b4711\b", (tmp_path / name / "changes.jsonl").read_text())
