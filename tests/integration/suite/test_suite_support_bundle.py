"""The archive for support has the evidence of all nodes, and neither a password nor a row."""

import json
import tarfile

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]
ROW = "ann@example.com"


def unpack(path):
    with tarfile.open(path) as archive:
        return {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}


async def test_bundle_has_all_nodes_and_no_secret(lab: Lab, tmp_path):
    p, a, _ = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    await p.execute("CREATE TABLE app.users (mail VARCHAR(50) PRIMARY KEY)")
    insert = f"INSERT INTO app.users VALUES ('{ROW}')"
    async with Suite(fleet, tmp_path, nodes=3) as suite:
        await suite.settled(fleet, within=120)
        operator = Operator(suite, fleet)
        await a.execute("SET sql_log_bin = 0", insert)
        await p.execute(insert)

        async def shows_the_row():
            return ROW in await operator.run("server list --output json")

        await eventually(shows_the_row, within=30)
        await operator.run(f"node support-bundle {tmp_path}/whole.tar.gz")
        assert "exists" in await operator.run(f"node support-bundle {tmp_path}/whole.tar.gz", code=1)
        suite.node(3).processes[Service.DISCOVERY].kill()
        partial = await operator.run(f"node support-bundle {tmp_path}/partial.tar.gz", code=4)

    files = unpack(tmp_path / "whole.tar.gz")
    assert {"status.json", "topology.json", "incidents.json", "recoveries.json", "policies.json"} < files.keys()
    assert "Duplicate entry '(removed)" in files["topology.json"]
    logs = [list(map(json.loads, text.splitlines())) for name, text in files.items() if name.endswith("log.jsonl")]
    assert [{entry["service"] for entry in log} for log in logs] == [
        {"discovery", "analysis", "recovery", "consensus"}
    ] * 3
    discovery = next(json.loads(text) for name, text in files.items() if name.endswith("discovery.json"))
    assert discovery["version"]
    assert (discovery["settings"]["log_level"], discovery["settings"]["store_url"]) == ("INFO", "(hidden)")
    accounts = fleet.credentials.management, fleet.credentials.reader, fleet.credentials.replication
    for secret in (ROW, *(account.password for account in accounts)):
        assert [name for name, text in files.items() if secret in text] == []

    assert "discovery.json is missing" in partial
    assert len(json.loads(unpack(tmp_path / "partial.tar.gz")["missing.json"])) == 1
