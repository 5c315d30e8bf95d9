"""The decorator of all commands. A command that calls no node needs only this, and so does not import gRPC."""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, get_args, get_origin

import typer
from google.protobuf.message import Message
from typer.core import TyperCommand

from services.ctl.completion import add_completion
from services.ctl.output import OutputFormat, json_line
from services.ctl.render import Renderer
from services.ctl.text import Line
from services.shared.runtime.config.values import split_list

OutputOption = Annotated[OutputFormat, typer.Option("--output", "-o", help="text, or json: one object per line.")]


class OptionGroup:
    """Options that several commands have; the parameters of the class method `of` declare them."""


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
        own = dict(inspect.signature(function).parameters)
        groups = {parameter.name: parameter.annotation for parameter in own.values() if _is_group(parameter.annotation)}
        declared_shape = next((argument for group in groups.values() for argument in get_args(group)), None)
        options = {name: inspect.signature(group.of).parameters for name, group in groups.items()}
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
            add_completion(parameter)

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
                group_values["session"].run(done)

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
        parameter for parameter in inspect.signature(function).parameters.values() if _is_group(parameter.annotation)
    ]
    own = inspect.signature(declared).parameters.values()
    functools.update_wrapper(function, declared)
    signature = inspect.Signature([parameter.replace(kind=parameter.KEYWORD_ONLY) for parameter in (*own, *groups)])
    setattr(function, "__signature__", signature)  # noqa: B010  Functions are not declared to have it.
    return function


def _is_group(annotation: Any) -> bool:
    kind = get_origin(annotation) or annotation
    return isinstance(kind, type) and issubclass(kind, OptionGroup)


def _is_argument(parameter: inspect.Parameter) -> bool:
    return any(isinstance(detail, typer.models.ArgumentInfo) for detail in get_args(parameter.annotation))
