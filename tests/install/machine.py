"""Debian systems that boot systemd in a container of systemd-nspawn. Needs root and debootstrap."""

import asyncio
import contextlib
import os
import re
import select
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil

from lab.cache import cache_directory, made_once
from lab.errors import LabError, MissingPrerequisite
from lab.eventually import eventually
from lab.packages import PackageSource, debian_mirror, loaded
from lab.process import ServerProcess
from lab.sites.network import Host
from lab.sites.programs import run
from lab.stores import find_program

_SUITE: Final = "bookworm"
_NSPAWN: Final = PackageSource("systemd-container", _SUITE, ("systemd-container",), "")
_BOOT_S: Final = 120.0
_COMMAND_S: Final = 600.0
_WITHIN_S, _PAUSE_S = 300.0, 2.0
_REBOOT_EXIT: Final = 133
"""The exit code with which systemd-nspawn asks its supervisor for a restart."""
_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}

# Each container gets a cgroup and a /run of its own, so that it depends neither on the init system of this machine nor
# on its version of cgroups.
_ISOLATE: Final = """
echo $$ >"$0/cgroup.procs"
exec unshare --mount sh -ec '
  mount -t tmpfs tmpfs /run
  mount -t tmpfs tmpfs /sys/fs/cgroup
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  exec "$@"' sh "$@"
"""
# The container survives systemd-nspawn. This script ends it when its input is closed, also if this process dies.
_POWER_OFF: Final = """
read -r _
echo 1 >"$0/cgroup.kill"
until grep -q 'populated 0' "$0/cgroup.events"; do sleep 0.1; done
find "$0" -depth -type d -delete
"""


def empty_debian() -> Path:
    """Return the root directory of a minimal Debian with systemd and HAProxy, and without Python; it is cached."""
    root = cache_directory() / f"debian-{_SUITE}-haproxy"
    with made_once(root) as scratch:
        if scratch:
            debootstrap = shutil.which("debootstrap", path=_ENVIRONMENT["PATH"])
            if debootstrap is None:
                raise MissingPrerequisite("installing Debian needs debootstrap: apt install debootstrap")
            print(f"installing Debian {_SUITE} into {root}", file=sys.stderr)
            scratch.chmod(0o755)
            # The unit of HAProxy reloads with /bin/kill, but its package does not depend on procps.
            options = ("--variant=minbase", "--include=systemd-sysv,dbus,ca-certificates,haproxy,procps")
            subprocess.run(
                [debootstrap, *options, _SUITE, scratch, debian_mirror()], stdout=subprocess.DEVNULL, check=True
            )
            for download in (*scratch.glob("var/cache/apt/archives/*.deb"), *scratch.glob("var/lib/apt/lists/*_*")):
                download.unlink()
            (scratch / "etc/machine-id").write_text("")
            (scratch / "etc/resolv.conf").write_text("")
    return root


def debian_with_downloads(*packages: str) -> Path:
    """Return the root directory of that system, in which `apt install` finds some packages without a network."""
    root = cache_directory() / "-".join(("debian", _SUITE, *packages))
    with made_once(root) as scratch:
        if scratch:
            run("cp", "--archive", f"{empty_debian()}/.", scratch)
            (scratch / "etc/apt/apt.conf.d/test").write_text('APT::Install-Recommends "false";\n')
            apt = ("apt-get", "--quiet=2", f"-oDir={scratch}", f"-oDir::State::status={scratch}/var/lib/dpkg/status")
            subprocess.run([*apt, "update"], check=True)
            subprocess.run([*apt, "install", "--download-only", "--no-install-recommends", *packages], check=True)
    return root


class Machine:
    """One system. It ends with this process at the latest."""

    def __init__(
        self, name: str, host: Host, directory: Path, addresses: Mapping[str, str], image: Path | None = None
    ) -> None:
        """Install it in a new directory; `addresses` are the entries of its /etc/hosts, by name."""
        self.name = name
        self.root = directory / "root"
        self.host = host
        self._cgroup = _cgroups() / f"primacy-test-{os.getpid()}-{name}"
        self._nspawn: ServerProcess | None = None
        self._power: subprocess.Popen[bytes] | None = None
        self.init_pid = 0
        directory.mkdir()
        run("cp", "--archive", image or empty_debian(), self.root)
        (self.root / "etc/hostname").write_text(f"{name}\n")
        (self.root / "etc/dpkg/dpkg.cfg.d/test").write_text("force-unsafe-io\n")  # All systems share one disk.
        entries = {"localhost": "127.0.0.1", name: "127.0.1.1", **addresses}  # As Debian's installer writes them.
        (self.root / "etc/hosts").write_text("".join(f"{address} {alias}\n" for alias, address in entries.items()))

    def __repr__(self) -> str:
        return self.name

    @property
    def mounted_root(self) -> Path:
        """Its root directory while it runs, with the file systems that it has mounted, such as `/run`."""
        return Path(f"/proc/{self.init_pid}/root")

    async def boot(self) -> None:
        """Start systemd and wait until it has started all units."""
        programs = find_program(_NSPAWN)
        loader, option, libraries, program = loaded(programs, Path("usr/bin/systemd-nspawn"))
        command = (
            *("sh", "-ec", _ISOLATE, str(self._cgroup), "env", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1"),
            *(loader, option, f"{libraries}:{programs}/usr/lib/x86_64-linux-gnu/systemd", program),
            *("--boot", f"--directory={self.root}", f"--machine={self.name}", "--register=no", "--keep-unit"),
            *(f"--network-namespace-path={self.host.namespace}", "--resolv-conf=off", "--link-journal=no"),
            *("--console=read-only", "--capability=CAP_NET_ADMIN"),  # As on a real host; the agent needs it.
        )
        self._cgroup.mkdir()
        self._power = subprocess.Popen(  # noqa: ASYNC220  Returns at once.
            ["sh", "-c", _POWER_OFF, self._cgroup], stdin=subprocess.PIPE, start_new_session=True
        )
        nspawn = self._nspawn = ServerProcess(command, directory=self.root.parent)

        async def booted() -> bool:
            if not nspawn.running:
                raise LabError(f"{self} does not boot:\n{(self.root.parent / 'output.log').read_text()[-2000:]}")
            children = psutil.Process(nspawn.pid).children()
            self.init_pid = next((child.pid for child in children if child.name() == "systemd"), 0)
            assert self.init_pid, "systemd has not started"
            state = await self.run("systemctl is-system-running --wait || systemctl --failed")
            assert state.strip() == "running", state
            return True

        await eventually(booted, within=_BOOT_S, retry_on=psutil.Error, message=f"{self} boots")

    async def reboot(self) -> None:
        nspawn = self._nspawn
        assert nspawn is not None
        await self.run("systemctl --no-block reboot")
        await eventually(lambda: nspawn.exit_code == _REBOOT_EXIT, within=_BOOT_S, message=f"{self} shuts down")
        self.power_off()
        await self.boot()

    async def run(self, script: str) -> str:
        """Run shell commands as root, without a terminal, and return their standard output.

        Raises:
            AssertionError: A command failed; the text has its output.
        """
        result = await asyncio.to_thread(
            subprocess.run,
            self._entering(script),
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_COMMAND_S,
            start_new_session=True,
        )
        assert result.returncode == 0, f"{self}# {script}\n{result.stdout}{result.stderr}exit code {result.returncode}"
        return result.stdout

    async def run_at_terminal(self, script: str) -> str:
        """Run shell commands as `run` does, but at a terminal; return all output.

        The questions of `init` and `join` get only Enter, and all others get yes.
        """
        code, output = await asyncio.to_thread(_agree_at_terminal, self._entering(script), _ENVIRONMENT, _COMMAND_S)
        assert code == 0, f"{self}# {script}\n{output}exit code {code}"
        return output

    def _entering(self, script: str) -> tuple[str, ...]:
        return ("nsenter", f"--target={self.init_pid}", "--all", "bash", "-eo", "pipefail", "-c", f"cd; {script}")

    def power_off(self) -> None:
        """Kill all its processes; harmless when repeated."""
        if self._power is not None:
            self._power.communicate(timeout=_BOOT_S)
            self._power = None


def _agree_at_terminal(command: Sequence[str], environment: Mapping[str, str], silence_s: float) -> tuple[int, str]:
    """Return the exit code and the output of a command; it is killed after `silence_s` without output."""
    agrees = not re.search(r"primacy (init|join) ", command[-1])
    keyboard, terminal = os.openpty()
    plain = {**environment, "TERM": "dumb", "NO_COLOR": "1"}
    process = subprocess.Popen(
        command, env=plain, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True
    )
    os.close(terminal)
    output, answer_count = b"", 0
    with contextlib.suppress(OSError):  # The read fails when the command has closed the terminal.
        while select.select([keyboard], [], [], silence_s)[0]:
            output += os.read(keyboard, 65536)
            if len(questions := re.findall(rb"\[y/N]|\[Y/n]", output)) > answer_count:
                answer_count += 1
                os.write(keyboard, b"y\n" if questions[-1] == b"[y/N]" and agrees else b"\n")
        process.kill()
    code = process.wait()
    os.close(keyboard)
    return code, output.decode(errors="replace").replace("\r\n", "\n")


async def until_success(machine: Machine, command: str) -> str:
    """Repeat a command until it succeeds, and return its output."""

    async def attempt() -> list[str]:
        try:
            return [await machine.run(command)]
        except AssertionError:
            await asyncio.sleep(_PAUSE_S)  # Each attempt starts Python.
            raise

    return (await eventually(attempt, within=_WITHIN_S, message=command))[0]


def _cgroups() -> Path:
    for mount in psutil.disk_partitions(all=True):
        if mount.fstype == "cgroup2":
            return Path(mount.mountpoint)
    raise MissingPrerequisite("systemd needs a mounted cgroup2 file system")
