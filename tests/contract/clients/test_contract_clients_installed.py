"""The Python library with its extras, installed outside the repository, under writes."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, ended_recovery, is_strict_in_force
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from tests.contract.clients.libraries import Libraries
from tests.contract.tools import ROOT

pytestmark = pytest.mark.timeout(900)
NAMED = {"PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT 'shop' AS cluster_alias"}


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    environment = tmp_path_factory.mktemp("pip")
    subprocess.run((sys.executable, "-m", "venv", "--without-pip", environment), check=True)
    install = (ROOT / ".tools/bin/uv", "pip", "install", "--quiet", "--python", environment / "bin/python")
    subprocess.run((*install, f"{ROOT}/clients/python[asyncio,django]", "aiomysql", "pymysql"), check=True)
    return environment / "bin/python"


@contextlib.asynccontextmanager
async def django_site(python, directory, fleet, nodes):
    """Yield a function that writes a row by a request, and returns the server that took it, or else None."""
    account, options = fleet.credentials.app, {"primacy": {"cluster": "shop", "nodes": nodes, "cache": False}}
    database = {"ENGINE": "primacy.client.django", "NAME": "app", "USER": account.user, "PASSWORD": account.password}
    process = await asyncio.create_subprocess_exec(
        python,
        shutil.copy(Path(__file__).with_name("django_site.py"), directory),
        json.dumps({**database, "OPTIONS": options}),
        env={},
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
    )

    def write(row):
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/{row}", timeout=90) as page:
                return page.read().decode()
        except urllib.error.HTTPError as error:
            return error.close()

    try:
        url = f"http://127.0.0.1:{int(await process.stdout.readline())}"
        yield partial(asyncio.to_thread, write)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


@pytest.mark.mariadb
async def test_django_and_asyncio_write_through_a_failover(lab, python, go_program, tmp_path):
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    old, acknowledged, failures = fleet.primary, {}, []
    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=NAMED) as suite:
        await suite.settled(fleet)
        await eventually(partial(is_strict_in_force, suite.node(1)), within=90, message=suite.logs)
        await suite.caught_up()
        nodes = [suite.node(1).node.endpoint(Service.RECOVERY)]

        async def keep_requesting():
            for row in itertools.count(1_000_000):
                if server := await request(row):
                    acknowledged["site", row] = server
                else:
                    failures.append("site")

        async def keep_writing():
            while True:
                for library, reply in (await applications.call("write")).items():
                    if "error" in reply:
                        assert reply["was_open"], reply
                        failures.append(library)
                    else:
                        acknowledged[library, reply["id"]] = f"127.0.0.1:{reply['port']}"

        def have_written_to(server):
            writers = {name for (name, _), endpoint in acknowledged.items() if endpoint == server.endpoint}
            return writers >= {"site", "django", "asyncio"}

        async with (
            django_site(python, tmp_path, fleet, nodes) as request,
            Libraries(go_program, tmp_path, python).started(fleet, nodes) as applications,
            asyncio.TaskGroup() as tasks,
        ):
            writers = [tasks.create_task(write()) for write in (keep_requesting, keep_writing)]
            await eventually(partial(have_written_to, old), within=60, message=applications.logs)
            old.kill()
            await ended_recovery(suite, old)
            new = await assert_failed_over(suite, fleet, old)
            await eventually(partial(have_written_to, new), within=60, message=applications.logs)
            for writer in writers:
                writer.cancel()

    assert len(failures) == len(set(failures)), "only a transaction that was open at the crash may fail"
    assert {row for _, row in acknowledged} <= {row["id"] for row in await new.query("SELECT id FROM app.writes")}
