"""Nothing outlives a test run, and a machine without servers is told what it lacks."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import Flavor, Lab, LabError, LabInstance, ServerFailed
from lab.directory import sweep
from lab.eventually import eventually
from lab.packet_loss import PacketLoss, require_network_admin
from lab.process import ServerProcess

_REPOSITORY = Path(__file__).resolve().parents[3]
_FORKS = """
import signal, sys
from pathlib import Path
from lab.nodes.forked import ForkedProcess
settings = {"PRIMACY_ANALYSIS_LISTEN": "127.0.0.1:0"}
print(*(ForkedProcess("services.analysis", settings, Path(sys.argv[1])).pid for _ in range(2)), flush=True)
signal.pause()
"""

_DROPS = """
import signal, sys
from lab.packet_loss import PacketLoss, require_network_admin
loss = PacketLoss([int(sys.argv[1])], group=int(sys.argv[1]), connections=[(1, 2), (3, 4)])
print("dropping", flush=True)
signal.pause()
"""


@pytest.fixture
def orphan(tmp_path: Path) -> Iterator[int]:
    """The process id of a server whose lab was killed."""
    command = [sys.executable, "-m", "lab", "up", "lone", "--flavor", "mariadb"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=_REPOSITORY, env=environment, stderr=subprocess.PIPE, text=True) as parent:
        assert parent.stderr is not None
        line = next(line for line in parent.stderr if line.startswith("lone"))
        pid = int(line.split()[3])
        assert _runs(pid)
        parent.kill()
        yield pid


@pytest.fixture
async def forked(tmp_path: Path) -> list[int]:
    """The process ids of two services whose tests were killed; the second is stopped."""
    parent = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _FORKS, str(tmp_path), cwd=_REPOSITORY, stdout=subprocess.PIPE
    )
    assert parent.stdout is not None
    pids = [int(pid) for pid in (await parent.stdout.readline()).split()]
    await eventually(lambda: all(_is_named(pid, "analysis") for pid in pids), within=10)
    os.kill(pids[1], signal.SIGSTOP)
    parent.kill()
    await parent.wait()
    return pids


def _is_named(pid: int, name: str) -> bool:
    return Path(f"/proc/{pid}/comm").read_text().strip() == name


def _runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def _run_directories(parent: Path) -> tuple[Path, ...]:
    return tuple(parent.glob("primacy-lab-run-*"))


@pytest.mark.mariadb
async def test_servers_die_with_their_lab_and_the_next_lab_sweeps_their_files(orphan: int, tmp_path: Path) -> None:
    await eventually(lambda: not _runs(orphan), within=10)

    left = _run_directories(tmp_path)
    assert len(left) == 1
    # The lab's own process may take a moment longer to end than its servers.
    await eventually(lambda: sweep(tmp_path) == left, within=10)
    assert _run_directories(tmp_path) == ()


async def test_services_die_with_their_tests(forked: list[int]) -> None:
    await eventually(lambda: not any(_runs(pid) for pid in forked), within=10)


@pytest.mark.mariadb
async def test_leaving_the_lab_kills_servers_and_removes_files(tmp_path: Path) -> None:
    async with Lab(tmp_path) as lab:
        fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
        pids = [instance.pid for instance in fleet]
        fleet["p"].stop()
        assert all(_runs(pid) for pid in pids)

    assert not any(_runs(pid) for pid in pids)
    assert _run_directories(tmp_path) == ()


@pytest.mark.mariadb
async def test_server_that_does_not_start_shows_its_error_log(lab: Lab) -> None:
    with pytest.raises(ServerFailed, match=r"p: ended while starting(?s:.*)no-such-option"):
        await lab.deploy("p", flavor=Flavor.MARIADB, options=["--no-such-option"])


@pytest.mark.mariadb
async def test_network_of_an_instance_without_proxy_can_not_be_broken(lab: Lab) -> None:
    instance: LabInstance = (await lab.deploy("p", flavor=Flavor.MARIADB)).primary

    with pytest.raises(LabError, match="behind_proxies=True"):
        _ = instance.network


def test_machine_without_apt_is_told_which_packages_to_install(tmp_path: Path) -> None:
    environment = {**os.environ, "PATH": str(tmp_path), "PRIMACY_LAB_CACHE": str(tmp_path / "cache")}

    done = subprocess.run(
        [sys.executable, "-m", "lab", "install-stores"],
        cwd=_REPOSITORY,
        env=environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert done.returncode == 0
    assert "installing etcd 3 needs apt-get" in done.stderr
    assert "(packages apt and dpkg): the tests that use it will be skipped" in done.stderr
    assert "Traceback" not in done.stderr


async def test_packets_pass_again_when_the_lab_is_killed() -> None:
    require_network_admin()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        parent = await asyncio.create_subprocess_exec(
            sys.executable, "-c", _DROPS, str(address[1]), cwd=_REPOSITORY, stdout=subprocess.PIPE
        )
        assert parent.stdout is not None
        assert await parent.stdout.readline() == b"dropping\n"
        with pytest.raises(TimeoutError):
            socket.create_connection(address, timeout=0.1)

        parent.kill()
        await parent.wait()

        await eventually(lambda: _connects(address), within=5, retry_on=TimeoutError)


def _connects(address: tuple[str, int]) -> bool:
    socket.create_connection(address, timeout=0.1).close()
    return True


async def test_connections_that_a_vanished_server_opens_get_no_answer(tmp_path: Path) -> None:
    group = 21_000
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        connect = f"import socket; socket.create_connection(('127.0.0.1', {port}), timeout=0.2)"
        loss = PacketLoss([group], group=group, connections=())
        try:
            vanished = ServerProcess((sys.executable, "-c", connect), directory=tmp_path, group=group)
            other = ServerProcess((sys.executable, "-c", connect), directory=tmp_path)
            vanished.wait(10)
            other.wait(10)
        finally:
            loss.end()

    assert (tmp_path / "output.log").read_text().count("TimeoutError") == 1
