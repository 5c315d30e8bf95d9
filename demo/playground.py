"""`python -m demo.playground`: MySQL servers, three nodes and an application, with faults on request, until Ctrl-C."""

import argparse
import asyncio
import contextlib
import io
import signal
import sys
import threading
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from google.protobuf import json_format
from primacy.recovery.v1 import recovery_pb2

from demo.agreement import healthy, settled
from demo.failure import StoryFailed
from demo.narrator import Narrator
from demo.servers import keep_running
from demo.suite import NODE_COUNT, run_command, running_suite, work_directory
from lab import Fleet, Lab, LabError, LabInstance, Writer
from lab.eventually import eventually
from services.ctl.client import Suite
from services.ctl.failure import CtlError
from services.ctl.text import bad, columns, good, line, strong, warn
from services.ctl.views.recoveries import recovery_cells
from services.shared.runtime.config.nodes import NodeAddress, Service

_TOPOLOGY: Final = "db1 -> db2 db3"
_POLICY: Final = ("--rebuild-automatically", "--block-period=1s", "--reason=playground")
"""With these options of `primacy policy set`, the cluster heals after any number of faults without an operator."""
_CLUSTER: Final = "shop"
_COMMANDS: Final = {
    "kill": "end the server with SIGKILL",
    "freeze": "stop it with SIGSTOP: its connections stay open, and it does not respond",
    "resume": "continue a frozen server",
    "restart": "start a killed server, or shut down a running one and start it",
}
_CALL_TIMEOUT_S: Final = 3.0
_WRITE_PAUSE_S: Final = 0.05
_FIRST_WRITE_S: Final = 60.0
_POLL_S: Final = 0.5
_OUTAGE_NS: Final = 2_000_000_000
"""A shorter pause between two writes to the same server is not reported."""


def main() -> int:
    """Run the playground; return the exit code."""
    argparse.ArgumentParser(prog="python -m demo.playground", description=__doc__).parse_args()
    narrator = Narrator()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        asyncio.run(_run(narrator))
    except (StoryFailed, LabError, CtlError) as error:
        narrator.say(bad("the playground failed: "), str(error))
        return 1
    except KeyboardInterrupt:
        narrator.say("all processes ended, all files removed")
    return 0


async def _run(narrator: Narrator) -> None:
    narrator.stage("Starting three MySQL servers")
    async with Lab() as lab:
        fleet = await lab.deploy(_TOPOLOGY)
        narrator.stage(f"Starting {NODE_COUNT} nodes of primacy")
        with work_directory(narrator) as directory:
            async with running_suite(fleet, directory, partial(_print_event, narrator, fleet)) as nodes:
                await _configure(narrator, fleet, nodes)
                with Writer(list(fleet), pause_s=_WRITE_PAUSE_S) as writer:
                    await eventually(lambda: writer.count, within=_FIRST_WRITE_S, message="the first write")
                    _print_instructions(narrator, fleet, nodes, directory)
                    await _play(narrator, fleet, writer)


async def _configure(narrator: Narrator, fleet: Fleet, nodes: Sequence[NodeAddress]) -> None:
    narrator.stage(f"Waiting until the cluster {_CLUSTER} is protected")
    async with Suite(nodes, _CALL_TIMEOUT_S) as suite:
        await settled(suite, len(fleet))
        await run_command(nodes, "cluster", "name", "set", fleet.primary.endpoint, _CLUSTER)
        await run_command(nodes, "policy", "set", "fleet", *_POLICY)
        narrator.say(await healthy(suite, fleet))


def _print_instructions(narrator: Narrator, fleet: Fleet, nodes: Sequence[NodeAddress], directory: Path) -> None:
    narrator.stage("The playground is ready; Ctrl-C stops it")
    root = fleet.credentials.root
    places = {
        "web console": f"http://{nodes[0].endpoint(Service.GATEWAY)}/",
        "servers": ", ".join(f"{server.name} {server.endpoint}" for server in fleet),
        "SQL login": f"{root.user}, with the password in {root.password_file(directory)}",
        "logs": str(directory / "data"),
    }
    narrator.show(columns([(name, strong(place)) for name, place in places.items()]))
    narrator.show([line(), line("In another terminal:")])
    narrator.say(strong(f"  export PATH={Path(sys.executable).parent}:$PATH PRIMACY_NODES={nodes[0]}"))
    narrator.say(strong("  primacy status"), "    whether the cluster is healthy, and what a failover would do")
    narrator.say(strong("  primacy status --full"), "  why no recovery starts")
    narrator.show([line(), line(f"An application writes to the writable server, {fleet.primary.name}. Type here:")])
    narrator.show(columns([(strong(f"  {verb} {fleet.primary.name}"), effect) for verb, effect in _COMMANDS.items()]))
    narrator.show([line()])


def _print_event(narrator: Narrator, fleet: Fleet, event: dict[str, Any]) -> None:
    """Print the recoveries and crashes that `primacy up` reports."""
    if event["event"] == "recovery":
        recovery = json_format.ParseDict(event["recovery"], recovery_pb2.Recovery())
        names = {server.endpoint: server.name for server in fleet}
        recovery.instance = names.get(recovery.instance, recovery.instance)
        recovery.successor = names.get(recovery.successor, recovery.successor)
        narrator.show(columns([(f"recovery {recovery.recovery_id[:8]}", *recovery_cells(recovery)[1:5])]))
    elif event["event"] in {"crashed", "misconfigured"}:
        narrator.say(bad(f"{event['node']} ended"), f": {event['last_words']}")


async def _play(narrator: Narrator, fleet: Fleet, writer: Writer) -> None:
    """Execute typed commands, and report the outages of the application; runs until cancelled."""
    killed: set[str] = set()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_print_outages(narrator, fleet, writer))
        for server in fleet:
            tasks.create_task(_supervise(narrator, server, killed))
        servers, typed = {server.name: server for server in fleet}, _typed_lines()
        while True:
            match (await typed.get()).split():
                case [verb, name] if verb in _COMMANDS and name in servers:
                    narrator.say(await _execute(verb, servers[name], killed))
                case [_, *_]:
                    narrator.say(warn(f"type {' or '.join(_COMMANDS)}, then {' or '.join(servers)}"))


async def _supervise(narrator: Narrator, server: LabInstance, killed: set[str]) -> None:
    while True:
        try:
            await keep_running(server, killed)
        except LabError as error:
            if server.name not in killed:  # Otherwise it was killed while it started.
                killed.add(server.name)
                narrator.say(bad(f"{server.name} does not start"), f": {error}")


async def _execute(verb: str, server: LabInstance, killed: set[str]) -> str:
    """Execute one of `_COMMANDS`, and return its result as a sentence."""
    name = f"{server.name} ({server.endpoint})"
    if verb == "restart":
        killed.add(server.name)
        await server.shutdown()
        killed.discard(server.name)
        return f"{name} is starting, read-only"
    if not server.running:
        return f"{name} is not running; type: restart {server.name}"
    if verb == "kill":
        killed.add(server.name)
        server.kill()
        return f"{name} was killed; to start it, type: restart {server.name}"
    if verb == "freeze":
        server.stop()
        return f"{name} is frozen; to continue it, type: resume {server.name}"
    server.resume()
    return f"{name} is running"


def _typed_lines() -> asyncio.Queue[str]:
    """Return a queue that receives the lines of standard input."""
    lines: asyncio.Queue[str] = asyncio.Queue()
    loop = asyncio.get_running_loop()

    def read() -> None:
        # Unbuffered: Python cannot exit while a thread holds the lock of `sys.stdin`.
        with contextlib.suppress(OSError, RuntimeError), io.FileIO(0, closefd=False) as keyboard:
            for typed in keyboard:
                loop.call_soon_threadsafe(lines.put_nowait, typed.decode(errors="replace"))

    threading.Thread(target=read, name="keyboard", daemon=True).start()
    return lines


async def _print_outages(narrator: Narrator, fleet: Fleet, writer: Writer) -> None:
    names = {server.endpoint: server.name for server in fleet}
    reported = 1
    while True:
        await asyncio.sleep(_POLL_S)
        writes = writer.acknowledged
        for index in range(reported, len(writes)):
            previous, write = writes[index - 1], writes[index]
            gap_ns = write.time_ns - previous.time_ns
            if write.endpoint != previous.endpoint or gap_ns > _OUTAGE_NS:
                target = good(f"{names[write.endpoint]} ({write.endpoint})")
                narrator.say("the application writes to ", target, f" after an outage of {gap_ns / 1e6:.0f} ms")
        reported = max(reported, len(writes))


if __name__ == "__main__":
    sys.exit(main())
