"""Converts advice to and from proto messages. Importing this module lets `mapping` convert fields of that type."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from primacy.advice.v1 import advice_pb2 as pb

from services.shared.advice import advice as values
from services.shared.advice.advice import Advice, AdviceStep, Option
from services.shared.mapping import Pair, convert_with, mapping

_KINDS: Final[Mapping[type[Any], str]] = {
    values.Request: "request",
    values.StartServer: "start_server",
    values.Upgrade: "upgrade",
    values.FreeDisk: "free_disk",
    values.RunSql: "run_sql",
    values.StopClients: "stop_clients",
    values.ByHand: "by_hand",
    values.WaitUntil: "wait_until",
}
"""The field of each kind of step; its message has the name of its class."""
_PAIRS: Final[Mapping[str, Pair]] = {name: mapping(kind, getattr(pb, kind.__name__)) for kind, name in _KINDS.items()}


def advice_to_proto(advice: Advice) -> pb.Advice:
    """Return advice with its sentences."""
    options = [
        pb.Option(steps=map(_step_to_proto, option.steps), condition=option.condition, text=option.text)
        for option in advice.options
    ]
    return pb.Advice(options=options, text=advice.text)


def _step_to_proto(step: AdviceStep) -> pb.AdviceStep:
    kind = _KINDS[type(step)]
    return pb.AdviceStep(text=step.text, **{kind: _PAIRS[kind][0](step)})


def advice_from_proto(message: pb.Advice) -> Advice:
    return Advice(tuple(map(_option_from_proto, message.options)))


def _option_from_proto(message: pb.Option) -> Option:
    """Return an option; one with a step of a later version becomes work by hand."""
    kinds = [step.WhichOneof("kind") for step in message.steps]
    steps = [_PAIRS[kind][1](getattr(step, kind)) for step, kind in zip(message.steps, kinds, strict=True) if kind]
    return Option(tuple(steps), message.condition) if all(kinds) else Option((values.ByHand(message.text),))


def labelled(message: pb.Advice) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each option, as the command line and alerts show them."""
    return (("Or" if number else "To do", option.text) for number, option in enumerate(message.options))


convert_with(Advice, advice_to_proto, advice_from_proto)
