"""Runs the Go connector, and HikariCP behind HAProxy, through real switchovers; `make pools` builds them first."""

import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from benchmarks.planned import installed, switch_over
from lab import Flavor
from lab.eventually import eventually
from services.shared.runtime.config.nodes import Service

_ROOT: Final = Path(__file__).parents[2]
_SWITCHOVERS: Final = 3
_COMMITS: Final = 60


@contextlib.asynccontextmanager
async def _running(command: Sequence[str], environment: Mapping[str, str], output: Path) -> AsyncIterator[None]:
    with output.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            *command, cwd=_ROOT, env={**os.environ, **environment}, stdout=file, stderr=file
        )
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _errors(output: Path) -> list[str]:
    return [line for line in output.read_text().splitlines() if line.startswith("error:")]


async def _await_commits(output: Path, port: int) -> None:
    def count() -> int:
        return output.read_text().splitlines().count(str(port))

    goal = count() + _COMMITS
    await eventually(lambda: count() >= goal, within=120, message=lambda: output.read_text()[-2000:])


async def main() -> int:
    """Print the errors of each client; return 1 if the Go connector had any."""
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-pools-")))
        installation = await stack.enter_async_context(installed(Flavor.MYSQL, node_count=1))
        account, node = installation.fleet.credentials.app, installation.suite.node(1).node
        environment = {
            "DSN": f"{account.user}:{account.password}@/app?tls=preferred",
            "DATABASE_USER": account.user,
            "DATABASE_PASSWORD": account.password,
        }
        url = f"jdbc:mysql://127.0.0.1:{installation.proxy_port}/app?allowPublicKeyRetrieval=true"
        commands = {
            "go": ("clients/go/build/write", installation.cluster, node.endpoint(Service.RECOVERY)),
            "hikari": ("java", "-cp", "examples/hikari/build/*", "examples/hikari/Write.java", url),
        }
        for name, command in commands.items():
            await stack.enter_async_context(_running(command, environment, directory / name))
        for number in range(_SWITCHOVERS + 1):
            if number:
                await switch_over(installation)
            primary = await installation.primary()
            await installation.suite.settled(installation.fleet, primary=primary)
            for name in commands:
                await _await_commits(directory / name, primary.port)
        for name in commands:
            errors = _errors(directory / name)
            print(f"{name}: {len(errors)} errors in {_SWITCHOVERS} switchovers", *sorted(set(errors)), sep="\n")
        return int(bool(_errors(directory / "go")))


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
