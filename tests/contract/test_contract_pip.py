"""`pip install .` in a clean environment leads to a node that works, outside the repository."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from lab import Lab
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.process import ServerProcess
from lab.writer import Writer
from tests.contract.tools import ROOT, run
from tests.support.hosts import Host

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    environment = tmp_path_factory.mktemp("pip")
    subprocess.run((sys.executable, "-m", "venv", environment), check=True)
    subprocess.run((environment / "bin/pip", "install", "--quiet", "--no-compile", ROOT), cwd=environment, check=True)
    return environment / "bin/primacy"


@pytest.mark.mysql  # Without an agent, MariaDB would need a roll before its first failover.
async def test_node_is_set_up_started_and_fails_over(program: Path, lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b")
    host = Host(tmp_path, "node")
    host.configure('mysql = { user = "generated", reader_user = "generated_reader" }\n')  # The lab has the defaults.
    primacy = ("env", "-i", f"--chdir={tmp_path}", f"PRIMACY_CONFIG={host.config_file}", str(program))

    async def is_protected() -> bool:
        _, out, _ = await run(*primacy, "status", fleet.primary.endpoint, "--output", "json")
        return out.count("ROLE_REPLICA") >= 2 and "STATE_PROVEN_NONE" in out

    _, out, err = await run(*primacy, "init", "--seed", ",".join(fleet.endpoints), *host.options, deadline_s=300)
    assert "`primacy up` starts it" in out, out + err
    await fleet.primary.execute(*statements_of(host.config_file.with_name("accounts.sql").read_text()))
    node = ServerProcess((*primacy, "up"), directory=host.directory)
    try:
        await eventually(lambda: "all services listen" in host.logs(), within=300, message=host.logs)
        await eventually(is_protected, within=120, message=host.logs)
        with Writer(tuple(fleet), pause_s=0.1) as writer:
            await eventually(lambda: writer.count, within=60)
            fleet.primary.kill()
            await eventually(lambda: writer.outage(fleet.primary.endpoint), within=120, message=host.logs)
    finally:
        node.signal(signal.SIGTERM)
        node.wait(60)

    host.config_file.write_text(f"misspelled = 1\n{host.config_file.read_text()}")
    code, _, err = await run(*primacy, "up")
    assert (code, "misspelled" in err) == (1, True), err


def test_stubs_of_another_version_are_refused(program: Path, tmp_path: Path) -> None:
    (tmp_path / "primacy").mkdir()
    (tmp_path / "primacy/descriptors.binpb").write_bytes(b"another version")
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run((program, "up", "--help"), env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, "Uninstall primacy-client" in done.stderr) == (1, True), done
