"""One service as a process: its settings, its log, its end, and a channel to it."""

import asyncio
import json
import os
import signal
from pathlib import Path
from typing import Any, Final

import grpc

from lab.eventually import eventually
from lab.nodes.forked import ForkedProcess

_END_TIMEOUT_S: Final = 30.0


class StandaloneService:
    """`python -m services.NAME` on a free port, with a store in its directory unless its settings say otherwise."""

    def __init__(self, name: str, directory: Path, **settings: str) -> None:
        """Start it in a directory, which is made if need be; names of settings have no prefix."""
        self.name = name
        self.directory = directory
        given = {"LISTEN": "127.0.0.1:0", "PEERS": "[]", **({"CONSENSUS_ENDPOINT": ""} if name == "discovery" else {})}
        given |= settings
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PRIMACY_")}
        self._environment = inherited | {f"PRIMACY_{name}_{each}".upper(): value for each, value in given.items()}
        directory.mkdir(exist_ok=True)
        self._log = directory / "output.log"
        self._log.touch()
        self._channel: grpc.aio.Channel | None = None
        self._start()

    def _start(self) -> None:
        self._begin = self._log.stat().st_size
        self._process = ForkedProcess(f"services.{self.name}", self._environment, self.directory)

    @property
    def pid(self) -> int:
        """Process id."""
        return self._process.pid

    @property
    def output(self) -> str:
        """What it wrote in its present life, or in the last one."""
        return self._log.read_bytes()[self._begin :].decode()

    @property
    def errors(self) -> list[str]:
        """The lines it wrote that are no log entries."""
        return [line for line in self.output.splitlines() if not line.startswith("{")]

    def logged(self, event: str) -> list[dict[str, Any]]:
        """Return the log entries of an event."""
        complete = self.output.rpartition("\n")[0]
        entries = (json.loads(line) for line in complete.splitlines() if line.startswith("{"))
        return [entry for entry in entries if entry["event"] == event]

    async def serving(self) -> None:
        """Wait until it serves, and open a channel to it."""
        (entry,) = await eventually(lambda: self.logged(f"{self.name}.serving"), within=30, message=lambda: self.output)
        self.port = int(entry["port"])
        self._channel = grpc.aio.insecure_channel(self.endpoint)

    @property
    def endpoint(self) -> str:
        """Where it serves."""
        return f"127.0.0.1:{self.port}"

    @property
    def channel(self) -> grpc.aio.Channel:
        """The channel to it."""
        assert self._channel is not None
        return self._channel

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._process.signal(signal.SIGTERM)

    async def ended(self) -> int:
        """Wait until it has ended; return its exit code."""
        await asyncio.to_thread(self._process.wait, _END_TIMEOUT_S)
        return self._process.exit_code

    async def stop(self) -> int:
        """End it as an operator would; return its exit code."""
        if self._channel is not None:
            await self._channel.close()
        self.terminate()
        return await self.ended()

    async def restart(self) -> None:
        """Start it again after its end, with the same settings and store."""
        self._start()
        await self.serving()
