"""A fleet that is changed by pull request, with labels, on real nodes and servers."""

import json
import os
import re

import pytest

from lab.errors import MissingPrerequisite
from lab.nodes.command_line import primacy
from lab.nodes.operator import named_shop
from lab.nodes.suite import Suite
from lab.ports import ports_in_a_row
from services.shared.topology.server import Flavor

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(330)]
NOBODY = 65534
"""The user of the services has every right, whatever its token."""


async def test_viewer_plans_and_lists_select_by_labels(lab, tmp_path):
    if os.geteuid():
        raise MissingPrerequisite("only root can run a command as another user")
    fleet, other = [await lab.deploy("p -> a", flavor=Flavor.MARIADB) for _ in range(2)]
    file = tmp_path / "fleet.toml"
    as_installed = {"PRIMACY_DISCOVERY_ALLOW_INSTANCES": "[]"}
    async with Suite(fleet, tmp_path / "suite", nodes=1, seeds=fleet.endpoints, settings=as_installed) as suite:
        operator = await named_shop(suite, fleet)
        await suite.await_group_version()
        token = re.search(r"primacy_[\w-]+", await operator.run("access token create ci --role viewer"))[0]

        async def as_viewer(*options):
            words = "apply", "-", *options, "--nodes", str(suite.node(1).node)
            environment = {**os.environ, "PRIMACY_CTL_TOKEN": token}
            done = await primacy(*words, environment=environment, given=file.read_text(), user=NOBODY, within_s=90)
            return done.code, " ".join((done.out + done.err).split())

        valid = (
            f"#{'.' * 1_500_000}\n"
            f'[clusters.shop]\nlabels.team = "payments"\npolicy.promotion_ignore_hosts = ["*.1:{fleet["a"].port}"]\n'
            f'[clusters.other]\nlabels.team = "mail"\nseeds = ["{other["p"].endpoint}"]\n'
        )
        gone = f'[clusters.gone]\nseeds = ["127.0.0.1:{ports_in_a_row(1)}"]\n'
        file.write_text(valid + gone)
        assert "line 9: clusters.gone.seeds: none can be read" in await operator.run(f"apply {file} --plan", code=2)
        code, plan = await as_viewer("--plan")  # A viewer cannot make a node connect to any port.
        assert (code, "unless a seed responds in each of these clusters: gone." in plan) == (5, True), plan
        assert f"excludes {fleet['a'].endpoint}" in plan
        assert set(await suite.node(1).instances()) == set(fleet.endpoints)

        file.write_text(valid)
        etag = re.search(r"--etag (\S+)", (await as_viewer("--plan"))[1])[1]
        assert "needs the role admin" in (await as_viewer("--reason", "test"))[1]
        file.write_text(valid.replace(other["p"].endpoint, other["a"].endpoint))
        assert "has changed since the plan" in await operator.run(f"apply {file} --etag {etag} --reason test", code=1)
        file.write_text(valid)
        await operator.run(f"apply {file} --etag {etag} --reason test", within_s=90)
        assert (await as_viewer("--plan"))[0] == 0
        assert 'team = "payments"' in await operator.run("export")

        async def list_names(command):
            listed = json.loads(await operator.run(f"{command} --label team=pay* --output json"))
            return [cluster["name"] for cluster in listed.get("clusters", ())] or [*listed["cluster_names"].values()]

        for command in ("cluster list", "cluster report", "server list"):
            assert await list_names(command) == ["shop"]

        await operator.run("policy set other --mode observe --for 30d --reason incident")
        code, plan = await as_viewer("--plan")
        assert (code, "other has the temporary policy mode = observe until" in plan) == (5, True), plan
