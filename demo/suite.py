"""A suite of three nodes, started as an operator would: by `primacy up`."""

import asyncio
import contextlib
import json
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from demo.failure import StoryFailed
from demo.narrator import Narrator
from lab import Fleet
from lab.nodes.suite import free_base_port
from services.ctl.failure import CtlError, Exit
from services.ctl.nodes import parse_nodes
from services.ctl.text import strong
from services.ctl.up.processes import child_command
from services.shared.runtime.config.nodes import NodeAddress

NODE_COUNT: Final = 3
_CRASHES_AT_MOST: Final = 3
_START_TIMEOUT_S: Final = 120.0
_STOP_TIMEOUT_S: Final = 20.0
_SETTINGS_PREFIX: Final = "PRIMACY_"
_MAX_EVENT_BYTES: Final = 1 << 24

Report = Callable[[dict[str, Any]], None]


@contextlib.contextmanager
def work_directory(narrator: Narrator) -> Iterator[Path]:
    """Create a directory for the suite. It is removed at the end, but kept for its logs after a failure."""
    directory = Path(tempfile.mkdtemp(prefix="primacy-demo-"))
    failed = False
    try:
        yield directory
    except Exception:
        failed = True
        raise
    finally:
        if failed:
            narrator.say("logs are in ", strong(str(directory / "data")))
        else:
            shutil.rmtree(directory)


async def run_command(nodes: Sequence[NodeAddress], *arguments: str) -> str:
    """Run a command of `primacy` and return its last line, or raise `StoryFailed` with that line."""
    process = await asyncio.create_subprocess_exec(
        *child_command("-m", "services.ctl", *arguments, f"--nodes={','.join(map(str, nodes))}"),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    outcome = output.decode().strip().rpartition("\n")[2]
    if process.returncode:
        raise StoryFailed(outcome)
    return outcome


@contextlib.asynccontextmanager
async def running_suite(fleet: Fleet, directory: Path, report: Report) -> AsyncIterator[tuple[NodeAddress, ...]]:
    """Run three nodes that watch a fleet; yield where they are once all services listen.

    Args:
        fleet: The servers to watch.
        directory: Empty; for data, logs and the password.
        report: Called with every event of `primacy up`.

    Raises:
        CtlError: The suite does not come up.
    """
    process = await _start(fleet, directory)
    ready: asyncio.Future[tuple[NodeAddress, ...]] = asyncio.get_running_loop().create_future()
    following = asyncio.create_task(_follow(process, report, ready))
    try:
        yield await asyncio.wait_for(ready, _START_TIMEOUT_S)
    except TimeoutError:
        raise CtlError(f"the suite did not come up within {_START_TIMEOUT_S:.0f} s", Exit.UNAVAILABLE) from None
    finally:
        await _stop(process)
        await following
        for account in (fleet.credentials.management, fleet.credentials.reader):
            account.password_file(directory).unlink()


async def _start(fleet: Fleet, directory: Path) -> asyncio.subprocess.Process:
    account, reader = fleet.credentials.management, fleet.credentials.reader
    options = {
        "--nodes": str(NODE_COUNT),
        "--data": str(directory / "data"),
        "--base-port": str(free_base_port(NODE_COUNT)),
        "--mysql-user": account.user,
        "--mysql-password-file": str(account.password_file(directory)),
        "--reader-user": reader.user,
        "--reader-password-file": str(reader.password_file(directory)),
        "--seed": fleet.primary.endpoint,
        "--policy": "act",
        "--output": "json",
    }
    arguments = [word for option in options.items() for word in option]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_SETTINGS_PREFIX)}
    environment["PRIMACY_CONSENSUS_ALLOW_VOLATILE_STORE"] = "true"  # Temporary files are in memory on many machines.
    return await asyncio.create_subprocess_exec(
        *child_command("-m", "services.ctl", "up", *arguments),
        env=environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
        limit=_MAX_EVENT_BYTES,
    )


async def _follow(
    process: asyncio.subprocess.Process, report: Report, ready: asyncio.Future[tuple[NodeAddress, ...]]
) -> None:
    """Report every event until the suite has ended; the first `ready` tells where the nodes are."""
    assert process.stdout is not None
    crashes: Counter[str] = Counter()
    async for text in process.stdout:
        event = json.loads(text)
        report(event)
        if ready.done():
            continue
        if event["event"] == "ready":
            ready.set_result(parse_nodes(event["nodes"]))
        elif event["event"] == "crashed":
            name = event["node"]
            crashes[name] += 1
            if crashes[name] == _CRASHES_AT_MOST:
                ready.set_exception(CtlError(f"{name} does not stay up: {event['last_words']}", Exit.UNAVAILABLE))
    if not ready.done():
        ready.set_exception(CtlError("the suite ended before it was ready", Exit.UNAVAILABLE))


async def _stop(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
    try:
        await asyncio.wait_for(process.wait(), _STOP_TIMEOUT_S)
    except TimeoutError:
        process.kill()
        await process.wait()
