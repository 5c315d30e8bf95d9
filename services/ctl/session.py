"""The decorator of all commands, their common options, and their client for the nodes."""

import asyncio
import contextlib
import functools
import getpass
import inspect
import socket
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args, get_origin

import typer
from google.protobuf.message import Message
from typer.core import TyperCommand

from services.ctl.arguments import parse_seconds
from services.ctl.client import Suite, load_ctl_settings
from services.ctl.completion import add_completion
from services.ctl.failure import CtlError, Exit
from services.ctl.nodes import DEFAULT_NODES, parse_nodes
from services.ctl.output import OutputFormat, json_line
from services.ctl.render import Renderer
from services.ctl.text import Line, wrapped
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.values import split_list

if TYPE_CHECKING:
    from services.ctl.settings import CtlSettings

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
OutputOption = Annotated[OutputFormat, typer.Option("--output", "-o", help="text, or json: one object per line.")]
TimeoutOption = Annotated[
    str, typer.Option("--timeout", metavar="DURATION", help="Timeout of each call, such as 500ms or 5s.")
]

DEFAULT_TIMEOUT = "5s"

"""The shape of what a command prints with `--output json`: a proto message or a `TypedDict`.

A command has one. mypy holds it to that, and `docs/reference/json.md` is made from it.
"""


def _user_at_host() -> str:
    try:
        user = getpass.getuser()
    except KeyError, OSError:
        user = "unknown"
    return f"{user}@{socket.gethostname()}"


@dataclass(frozen=True, slots=True)
class Shell:
    """What a command gets from the process that runs it: a client, an event loop, and the name of the user."""

    open_suite: Callable[[Sequence[NodeAddress], float, CtlSettings | None], Suite] = Suite
    run: Callable[[Coroutine[Any, Any, Exit | None]], Exit | None] = asyncio.run
    user: Callable[[], str] = _user_at_host


_REAL: Final = Shell()
SHELL: Final = ContextVar("shell", default=_REAL)
"""Only a simulation sets it."""


class OptionGroup:
    """Options that several commands have; the parameters of the class method `of` declare them."""


@dataclass(frozen=True, slots=True)
class CommandSession[JsonT: Message | Mapping[str, object]](OptionGroup):
    """The client and the output of one command."""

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
        try:
            asked = parse_nodes(nodes)
        except ValueError as error:
            raise CtlError(str(error), Exit.USAGE) from None
        settings = load_ctl_settings()
        if settings is not None and nodes == DEFAULT_NODES:
            asked = (settings.local_address,)
        return cls(SHELL.get().open_suite(asked, parse_seconds(timeout), settings), output, Renderer())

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


@dataclass(frozen=True, slots=True)
class Output[JsonT: Message | Mapping[str, object]](OptionGroup):
    """The output of a command without a session."""

    format: OutputFormat

    @classmethod
    def of(cls, output: OutputOption = OutputFormat.TEXT) -> Output[JsonT]:
        return cls(output)

    def show(self, lines: Iterable[Line], value: JsonT) -> None:
        """Print the lines, or the value as one line of JSON."""
        if self.format is OutputFormat.JSON:
            print(json_line(value), flush=True)
        else:
            Renderer().print(lines)


def json_shape(callback: Callable[..., Any]) -> Any:
    """Return the shape of the JSON of a command, given its function; None = it has no `--output`."""
    return vars(callback).get("json_shape")


class _Command(TyperCommand):
    """A command whose help has a section for each `rich_help_panel` of its options. Typer does that only with rich."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
        for parameter in self.get_params(ctx):
            if (record := parameter.get_help_record(ctx)) is not None:
                title = getattr(parameter, "rich_help_panel", None) or f"{parameter.param_type_name.capitalize()}s"
                sections.setdefault(title, []).append(record)
        for title, records in sections.items():
            if records:
                with formatter.section(title):
                    formatter.write_dl(records)


def command(
    app: typer.Typer | None = None, name: str | None = None, *, timeout: str = "", shape: Any = None
) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Turn a function into a command.

    A parameter that is an `OptionGroup` stands for the arguments of that group, in its place, and for its options,
    which follow the command's own ones. An option that the command declares itself, for example because it requires it,
    replaces the one of the group. A command that calls the nodes is a coroutine function with the parameter `session`;
    it returns its exit code, or None for success.

    Args:
        app: The app to add it to; None = the caller adds the command.
        name: Name of the command; None = the name of the function.
        timeout: Default of the option `--timeout`; empty = that of its group.
        shape: The shape of its JSON, for a function that several commands share; None = that of its group.
    """

    def turned(function: Callable[..., Any]) -> Callable[..., None]:
        own = dict(inspect.signature(function, eval_str=True).parameters)
        groups = {parameter.name: parameter.annotation for parameter in own.values() if _is_group(parameter.annotation)}
        declared_shape = next((argument for group in groups.values() for argument in get_args(group)), None)
        options = {name: inspect.signature(group.of, eval_str=True).parameters for name, group in groups.items()}
        parameters: dict[str, inspect.Parameter] = {}
        for own_name, parameter in own.items():
            if own_name in groups:
                parameters.update({name: option for name, option in options[own_name].items() if _is_argument(option)})
            else:
                parameters[own_name] = parameter
        for declared in options.values():
            parameters.update({name: option for name, option in declared.items() if name not in parameters})
        if timeout:
            parameters["timeout"] = parameters["timeout"].replace(default=timeout)
        for parameter in parameters.values():
            add_completion(parameter, lambda nodes: CommandSession.of(nodes or DEFAULT_NODES).suite)

        @functools.wraps(function)
        def run(**given: Any) -> None:
            for option, value in given.items():
                # Commas separate every list, except the words of a command that is passed on.
                if isinstance(value, list) and value and isinstance(value[0], str) and option != "words":
                    given[option] = split_list(value) or value
            group_values = {
                name: group.of(**{option: given[option] for option in options[name]}) for name, group in groups.items()
            }
            done = function(
                **group_values, **{name: value for name, value in given.items() if name in own.keys() - groups}
            )
            if inspect.iscoroutine(done):
                _complete(group_values["session"].suite, done)

        run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters.values()}
        signature = inspect.Signature(
            [parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in parameters.values()]
        )
        vars(run).update(__signature__=signature, json_shape=shape or declared_shape)
        if app is not None:
            app.command(name, cls=_Command)(run)
        return run

    return turned


def with_parameters_of(declared: Callable[..., None], function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function as if it had the name, the docstring and the parameters of one without a body.

    Its own groups of options follow; all other parameters reach it by name.
    """
    groups = [
        parameter
        for parameter in inspect.signature(function, eval_str=True).parameters.values()
        if _is_group(parameter.annotation)
    ]
    own = inspect.signature(declared, eval_str=True).parameters.values()
    functools.update_wrapper(function, declared)
    signature = inspect.Signature([parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in (*own, *groups)])
    setattr(function, "__signature__", signature)  # noqa: B010  Functions are not declared to have it.
    return function


def _is_group(annotation: Any) -> bool:
    kind = get_origin(annotation) or annotation
    return isinstance(kind, type) and issubclass(kind, OptionGroup)


def _is_argument(parameter: inspect.Parameter) -> bool:
    return any(isinstance(detail, typer.models.ArgumentInfo) for detail in get_args(parameter.annotation))


def _complete(suite: Suite, work: Coroutine[Any, Any, Exit | None]) -> None:
    """Run a command that calls the nodes, and exit with the code that it returns."""

    async def connected() -> Exit | None:
        async with suite:
            return await work or (Exit.UNAVAILABLE if suite.may_be_outdated else None)

    try:
        code = SHELL.get().run(connected())
    except KeyboardInterrupt:
        code = Exit.INTERRUPTED
    if code:
        raise typer.Exit(int(code))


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
