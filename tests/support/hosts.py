"""Hosts that are set up with `primacy init` and `primacy join`: two directories and six ports of this machine."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.forked import ForkedProcess
from lab.ports import ports_in_a_row
from services.ctl.certificates import Certificate
from services.shared.runtime.config.nodes import LAST_OFFSET, NodeAddress, Service
from services.shared.runtime.security.certificates import NodeKeys

_WITHIN_S: Final = 100.0
_FOR_TESTS: Final = '[consensus]\nprofile = "wan"\nallow_volatile_store = true\n'
"""Long timers for a busy machine, whose temporary files may be in memory."""


class Host:
    """One host. The test starts its services, in place of systemd."""

    def __init__(self, directory: Path, name: str, address: NodeAddress | None = None) -> None:
        self.name = name
        self.directory = directory
        self.address = address or NodeAddress("127.0.0.1", ports_in_a_row(LAST_OFFSET + 1))
        self.config_file = directory / "etc" / "primacy.toml"
        self.data_dir = directory / "data"
        self.keys = NodeKeys(self.data_dir / "tls")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PRIMACY_")}
        self.environment = {**inherited, "PRIMACY_CONFIG": str(self.config_file)}
        self._processes: dict[Service, ForkedProcess] = {}
        self.config_file.parent.mkdir(parents=True)

    async def run(self, *arguments: str) -> Done:
        """Run `primacy` as root does on this host."""
        return await primacy(*arguments, environment=self.environment, within_s=_WITHIN_S)

    async def json(self, *arguments: str) -> Any:
        """Return the output of a command that must succeed."""
        done = await self.run(*arguments, "--output", "json")
        assert done.code == 0, f"{done}\n{self.logs()}"
        return json.loads(done.out)

    @property
    def options(self) -> tuple[str, ...]:
        """The options of `init` and `join` that describe this host."""
        place = ("--address", str(self.address), "--data-dir", str(self.data_dir))
        return ("--name", self.name, "--site", f"site-{self.name}", *place)

    def configure(self, text: str = "") -> None:
        """Write `primacy.toml` before `init`, with further lines at its start."""
        self.config_file.write_text(text + _FOR_TESTS, encoding="utf-8")

    async def init(self, *seeds: str) -> list[str]:
        """Found a group, start the node, and return two tokens."""
        if not self.config_file.exists():
            self.configure()
        answer = await self._set_up("init", "--seed", ",".join(seeds or ("127.0.0.1:1",)))
        return list(answer["tokens"])

    async def join(self, inviter: Host, token: str, *options: str) -> list[str]:
        """Join a group, start the node, and return the names of all voters."""
        return list((await self._set_up("join", str(inviter.address), "--token", token, *options))["voters"])

    async def _set_up(self, *command: str) -> Any:
        await self.json(*command, *self.options)
        self.start()

        async def serves() -> Any:
            answer = await self.json(*command, *self.options)
            return answer["serving"] and answer

        return await eventually(serves, within=_WITHIN_S, message=self.logs)

    async def invite(self, *options: str) -> str:
        """Return a new token."""
        return str((await self.json("access", "invite", "--timeout", "30s", *options))["token"])

    async def login(self, directory: Path, user: str, role: str = "viewer") -> Certificate:
        """Invite a user, and return the files that `primacy access login` has written."""
        token = await self.invite("--user", user, "--role", role)
        done = await primacy("access", "login", str(self.address), "--token", token, "--directory", str(directory))
        assert done.code == 0, done
        return Certificate(directory / "user.pem", directory / "user.key", directory / "ca.pem")

    def start(self, *services: Service) -> None:
        """Start those of the services, by default all, that do not run."""
        for service in services or Service:
            if service not in self._processes or not self._processes[service].running:
                self._processes[service] = ForkedProcess(f"services.{service.label}", self.environment, self.directory)

    def stop(self) -> None:
        """End all services as systemd does, and wait for them."""
        for process in self._processes.values():
            process.signal(signal.SIGTERM)
        while self._processes:
            self._processes.popitem()[1].wait(_WITHIN_S)

    def kill(self, *services: Service) -> None:
        """End the services, by default all, as a power cut would."""
        for service in services or Service:
            if process := self._processes.pop(service, None):
                process.signal(signal.SIGKILL)
                process.wait(_WITHIN_S)

    def logs(self) -> str:
        """Return everything that its services have written."""
        file = self.directory / "output.log"
        return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""


class Hosts:
    """Creates hosts; see `hosts_in`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.all: list[Host] = []

    def new(self, name: str, address: NodeAddress | None = None) -> Host:
        """Return an empty host, by default with its own ports."""
        self.all.append(Host(self._directory / f"host{len(self.all) + 1}", name, address))
        return self.all[-1]


@contextmanager
def hosts_in(directory: Path) -> Iterator[Hosts]:
    """Yield a source of hosts, whose services are killed after the block."""
    hosts = Hosts(directory)
    try:
        yield hosts
    finally:
        for host in hosts.all:
            host.kill()
