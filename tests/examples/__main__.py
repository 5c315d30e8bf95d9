"""Runs the programs in `examples/` through a real failover; `make examples` builds them first.

The node that the programs call first is frozen, then the primary is killed. Each program must print the old primary and
then the new one.
"""

import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import grpc

from lab import Lab
from lab.engine_writer import application_url
from lab.eventually import eventually
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service

EXAMPLES: Final = Path(__file__).parents[2] / "examples"
COMMANDS: Final = {
    "go": ("build/follow",),
    "java": ("java", "-cp", "target/classes:target/dependency/*", "Follow"),
    "typescript": ("node", "build/follow.js"),
    "python": (sys.executable, "follow.py"),
}
_WITHIN_S: Final = 120


class Example:
    """The output of a running example."""

    def __init__(self, language: str, directory: Path) -> None:
        self.language = language
        self.output, self.errors = directory / f"{language}.out", directory / f"{language}.err"

    async def prints_ports(self, *ports: int) -> None:
        """Wait until it has printed exactly these primaries."""

        def has_printed() -> bool:
            return [line.rpartition(":")[2] for line in self.output.read_text().splitlines()] == list(map(str, ports))

        def describe() -> str:
            return f"{self.language} prints {ports}:\n{self.output.read_text()}{self.errors.read_text()[-2000:]}"

        await eventually(has_printed, within=_WITHIN_S, message=describe)


@contextlib.asynccontextmanager
async def running(example: Example, arguments: Sequence[str], environment: Mapping[str, str]) -> AsyncIterator[None]:
    with example.output.open("wb") as output, example.errors.open("wb") as errors:
        process = await asyncio.create_subprocess_exec(
            *COMMANDS[example.language],
            *arguments,
            cwd=EXAMPLES / example.language,
            env=environment,
            stdout=output,
            stderr=errors,
        )
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def main(languages: Sequence[str]) -> None:
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-examples-")))
        lab = await stack.enter_async_context(Lab())
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        suite = await stack.enter_async_context(Suite(fleet, directory))
        await suite.settled(fleet, within=_WITHIN_S)
        old, leader = fleet.primary, await suite.leader()
        frozen, other = (node for node in suite.nodes if node is not leader)
        cluster_id = (await leader.primaries())[old.endpoint].cluster_id
        arguments = (cluster_id, *(node.node.endpoint(Service.RECOVERY) for node in (frozen, other, leader)))
        environment = {**os.environ, "DATABASE_URL": application_url(fleet).render_as_string(hide_password=False)}

        examples = [Example(language, directory) for language in languages]
        for example in examples:
            await stack.enter_async_context(running(example, arguments, environment))
            await example.prints_ports(old.port)
        print(f"freezing {frozen.name}, killing the primary {old.endpoint}", flush=True)
        frozen.signal(signal.SIGSTOP)
        old.kill()

        async def new_port() -> int:
            (primary,) = (await leader.primaries()).values()
            return 0 if primary.port == old.port else primary.port

        port = await eventually(new_port, within=_WITHIN_S, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        for example in examples:
            await example.prints_ports(old.port, port)
            print(f"{example.language:<11}{', '.join(example.output.read_text().splitlines())}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:] or list(COMMANDS)))
