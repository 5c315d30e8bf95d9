"""The common options of the commands that call the nodes, and their client."""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, Any, Final
lazy import getpass

import typer
from google.protobuf.message import Message

from services.ctl.arguments import parse_seconds
from services.ctl.client import Suite
from services.ctl.client_settings import ClientSettings, read_client_settings
from services.ctl.command import OptionGroup, OutputOption
from services.ctl.failure import Exit, usage_errors
from services.ctl.nodes import DEFAULT_NODES, parse_nodes
from services.ctl.output import OutputFormat, json_line
from services.ctl.render import Renderer
from services.ctl.text import Line, wrapped
from services.shared.runtime.config.nodes import NodeAddress

NodesOption = Annotated[
    str,
    typer.Option(
        "--nodes",
        "-n",
        envvar="PRIMACY_NODES",
        metavar="HOST[:PORT],...",
        help="Nodes to contact, in this order; PORT is the first of a node's ports.",
    ),
]
TimeoutOption = Annotated[
    str, typer.Option("--timeout", metavar="DURATION", help="Timeout of each call, such as 500ms or 5s.")
]

DEFAULT_TIMEOUT = "5s"


def _user_at_host() -> str:
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = "unknown"
    return f"{user}@{socket.gethostname()}"


@dataclass(frozen=True, slots=True)
class Shell:
    """What a command gets from the process that runs it: a client, an event loop, and the name of the user."""

    open_suite: Callable[[Sequence[NodeAddress], float, ClientSettings], Suite] = Suite
    run: Callable[[Coroutine[Any, Any, Exit | None]], Exit | None] = asyncio.run
    user: Callable[[], str] = _user_at_host


_REAL: Final = Shell()
SHELL: Final = ContextVar("shell", default=_REAL)
"""Only a simulation sets it."""


@dataclass(frozen=True, slots=True)
class CommandSession[JsonT: Message | Mapping[str, object]](OptionGroup):
    """The client and the output of one command.

    `JsonT` is the shape of what it prints with `--output json`: a proto message or a `TypedDict`. mypy holds the
    command to that shape, and `docs/reference/json.md` is made from it.
    """

    suite: Suite
    output: OutputFormat
    renderer: Renderer

    @classmethod
    def of(
        cls,
        nodes: NodesOption = DEFAULT_NODES,
        output: OutputOption = OutputFormat.TEXT,
        timeout: TimeoutOption = DEFAULT_TIMEOUT,
    ) -> CommandSession[JsonT]:
        """Parse the common options, or raise `CtlError`."""
        with usage_errors():
            asked = parse_nodes(nodes)
        settings = read_client_settings(os.environ)
        if nodes == DEFAULT_NODES:
            asked = (settings.local_address,)
        return cls(SHELL.get().open_suite(asked, parse_seconds(timeout), settings), output, Renderer())

    def run(self, work: Coroutine[Any, Any, Exit | None]) -> None:
        """Run the command, and exit with the code that it returns."""

        async def connected() -> Exit | None:
            async with self.suite:
                return await work or (Exit.UNAVAILABLE if self.suite.may_be_outdated else None)

        try:
            code = SHELL.get().run(connected())
        except KeyboardInterrupt:
            code = Exit.INTERRUPTED
        if code:
            raise typer.Exit(int(code))

    def show(self, lines: Callable[[], Iterable[Line]], value: JsonT) -> None:
        """Print the lines, or the value as one line of JSON."""
        if self.output is OutputFormat.JSON:
            print(json_line(value), flush=True)
        else:
            self.renderer.print(lines())

    def show_progress(self, *lines: Line) -> None:
        """Wrap and print lines that precede the result; JSON output has only the result."""
        if self.output is OutputFormat.TEXT:
            self.renderer.print(wrapped(lines))


@contextlib.contextmanager
def continues(message: str) -> Iterator[None]:
    """Print a message if Ctrl-C ends the command inside: the services continue what it has started."""
    try:
        yield
    except asyncio.CancelledError:
        sys.stderr.write(f"primacy: {message}\n")
        raise


def requester() -> str:
    """Return `user@host`."""
    return SHELL.get().user()
