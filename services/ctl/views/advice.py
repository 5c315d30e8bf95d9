"""The view of what an operator can do: as sentences in lists, and as numbered steps in `primacy status`."""

from collections.abc import Iterator

from primacy.advice.v1.advice_pb2 import Advice

from services.ctl.text import Line, Span, dim, indent, line, strong
lazy from services.shared.advice.advice import AdviceStep, Option, Request, RunSql
lazy from services.shared.advice.convert import advice_from_proto, labelled


def advice_lines(advice: Advice) -> list[Line]:
    options = enumerate(labelled(advice))
    return [line((dim if number else strong)(f"{label}: "), text) for number, (label, text) in options]


def to_do_lines(message: Advice, *, full: bool, label: str = "To do") -> list[Line]:
    """Return the steps of what is recommended; with `full`, also those of the alternatives."""
    advice, lines = advice_from_proto(message), list[Line]()
    shown = advice if full else advice.recommended
    for index, option in enumerate(shown.options):
        lines += _option_lines("Or" if index else label, option)
    return lines if shown == advice else [*lines, line(dim("Alternatives are shown with --full."))]


def _option_lines(label: str, option: Option) -> list[Line]:
    head = strong(f"{label}, if {option.condition}:" if option.condition else f"{label}:")
    if len(option.steps) == 1 and not isinstance(option.steps[0], Request | RunSql):
        return [line(head, " ", option.steps[0].text)]
    lines = [line(head)]
    for number, step in enumerate(option.steps, 1):
        first, *rest = _step_lines(step)
        lines += indent([line(f"{number}. ", first), *indent(rest, 3)])
    return lines


def _step_lines(step: AdviceStep) -> Iterator[Line]:
    match step:
        case Request():
            yield line(Span(f"primacy {step.command}", is_command=True))
            if step.result:
                yield line(dim(f"This {step.result}."))
        case RunSql():
            yield line(f"run on {step.instance}", step.purpose and f", to {step.purpose}", ":")
            yield from (line(Span(f"{statement};", is_command=True)) for statement in step.statements)
        case _:
            yield line(step.text)
