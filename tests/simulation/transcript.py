"""A transcript: a scenario as text, and the output that is expected of it, as in the test data of etcd-io/raft.

    # A comment says what the round is about.
    topology p@dc1 -> r1@dc2          a field of `Layout` or `Scenario`, unless it has its default
    day rare                          only safety and truth are judged; other faults appear in the output as `LIMIT`
    declines_default the reason       the round needs another durability; without this line it has the default
    xfail two_writers: the reason     a violation that is a known fault of the product
    reaches step=fence instance=p     a milestone: a part of a line of the verbose timeline, after the previous one
    after 1.5 s: kill hold_s=3        an `Event`: the pause before it, the action, `secondary`, and its other fields
    ----
    the outline of the round

The output has no times, IDs or numbers, so that only a change of behaviour or of the wording of `status` changes it.
"""

import dataclasses
import enum
import re
import shlex
import types
import typing
from collections.abc import Iterable, Iterator, Mapping
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lab.sites import Layout
from tests.faults.claims import Violation
from tests.faults.plan import Action, Fault
from tests.simulation.rounds import Outcome, play
from tests.simulation.scenario import Event, Scenario

DIRECTORY: Final = Path(__file__).parent / "transcripts"

_RULE: Final = "----\n"
_UUID: Final = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_MASKS: Final = (
    (re.compile(r":3306\b"), ""),
    (re.compile(rf"{_UUID}(?::[\d-]+)+(?:,\s*{_UUID}(?::[\d-]+)+)*"), "GTIDS"),
    (re.compile(_UUID), "ID"),
    (re.compile(r"\b(?:\d{4}-\d\d-\d\d )?\d\d:\d\d:\d\d(?:\.\d+)?(?: UTC)?"), "TIME"),
    (re.compile(r"\b\d+-\d+-[\d-]+(?:,\d+-\d+-[\d-]+)*"), "GTIDS"),
    (re.compile(r"\b(?=[a-f]*\d)(?=\d*[a-f])[0-9a-f]{8}\b|\b\d{8}\b"), "ID"),
    (re.compile(r"\b[\d.]+ (?:ms|s|min|h)\b(?: \d+ (?:s|min)\b)?"), "TIME"),
    (re.compile(r"just now"), "TIME ago"),
    (re.compile(r"\b\d+ (transaction|row|write)s?\b"), r"N \1s"),
)


@dataclass(frozen=True, slots=True)
class Transcript:
    """The content of a file.

    Attributes:
        comment: Its first lines, without `#`.
        known_faults: The violations that the round has until the product is repaired, each with its cause.
        milestones: What the round is about. A change of timing can remove that, which a rewrite must not accept.
        why_declined: Why the round does not have the default durability.
    """

    scenario: Scenario
    comment: str = ""
    known_faults: Mapping[Violation, str] = field(default_factory=dict)
    output: str = ""
    milestones: tuple[str, ...] = ()
    why_declined: str = ""

    @classmethod
    def parse(cls, text: str) -> Transcript:
        """Return the transcript in a text; raise `KeyError` or `ValueError` for an unknown name or value."""
        head, _, output = text.partition(_RULE)
        comments, known_faults, events, values = [], {}, [], {"name": "transcript", "seed": "0"}
        milestones, why_declined = [], ""
        values["has_default_durability"] = "yes"
        for line in filter(None, head.splitlines()):
            word, _, rest = line.partition(" ")
            if word == "#":
                comments.append(rest)
            elif word == "xfail":
                violation, _, cause = rest.partition(": ")
                known_faults[Violation(violation)] = cause
            elif word == "reaches":
                milestones.append(rest)
            elif word == "declines_default":
                values["has_default_durability"], why_declined = "no", rest
            elif word == "after":
                events.append(_parse_event(rest))
            else:
                values[word] = rest
        of_layout = {name: values.pop(name) for name in typing.get_type_hints(Layout) if name in values}
        layout = Layout(**_parse_fields(Layout, of_layout))
        scenario = Scenario(layout=layout, events=tuple(events), **_parse_fields(Scenario, values))
        return cls(scenario, "\n".join(comments), known_faults, output, tuple(milestones), why_declined)

    def play(self) -> Outcome:
        return play(self.scenario, verbose=bool(self.milestones))

    def missed_milestone(self, outcome: Outcome) -> str:
        """Return the first milestone that a round has not reached in order; empty if it has reached all."""
        lines = (masked(text) for _, text in outcome.timeline)
        return next((milestone for milestone in self.milestones if not any(milestone in line for line in lines)), "")

    def __str__(self) -> str:
        layout = self.scenario.layout
        values = {"topology": layout.topology, "flavor": _format(layout.flavor)}
        values |= _format_fields(layout, "name") | _format_fields(self.scenario, "layout", "events")
        values.pop("has_default_durability", None)
        if not self.scenario.has_default_durability:
            values = {"declines_default": self.why_declined} | values
        lines = [
            *(f"# {line}".rstrip() for line in self.comment.splitlines()),
            *(f"xfail {violation}: {cause}" for violation, cause in self.known_faults.items()),
            *(f"reaches {milestone}" for milestone in self.milestones),
            *(f"{name} {value}".rstrip() for name, value in values.items()),
            "",
            *map(_format_event, self.scenario.events),
        ]
        return "".join(f"{line}\n" for line in lines) + _RULE + self.output


def paths() -> list[Path]:
    return sorted(DIRECTORY.glob("*.txt"))


def output_of(outcome: Outcome) -> str:
    """Return the outline of a round. What primacy repeats between two events is listed once."""
    lines: list[str] = []
    section: set[str] = set()
    for line in map(masked, outcome.outline):
        if line not in section:
            lines.append(line)
            section = section | {line} if line.startswith(" ") else {line}
    return "".join(f"{line}\n" for line in lines)


def masked(text: str) -> str:
    """Return a text with placeholders for what depends on the exact timing."""
    for pattern, placeholder in _MASKS:
        text = pattern.sub(placeholder, text)
    return text


def rounded(scenario: Scenario) -> Scenario:
    """Return a scenario with its times in hundredths of a second."""

    def of[T: (Scenario, Event)](value: T) -> T:
        times = {name: time_s for name, time_s in _items(value) if name.endswith(("pause_s", "hold_s")) and time_s}
        return replace(value, **{name: round(time_s, 2) for name, time_s in times.items()})

    return replace(of(scenario), events=tuple(map(of, scenario.events)))


def _parse_event(text: str) -> Event:
    pause_s, _, rest = text.partition(" s: ")
    action, *words = shlex.split(rest)
    values = {"pause_s": pause_s, "hold_s": "none", "seed": "0"}
    values |= (word.partition("=")[::2] for word in words if word != "secondary")
    return Event(Fault(Action(action), "secondary" in words), **_parse_fields(Event, values))


def _format_event(event: Event) -> str:
    values = _format_fields(event, "fault", "pause_s")
    words = [event.fault.action.value, *["secondary"] * event.fault.secondary]
    words += (f"{name}={shlex.quote(value)}" for name, value in values.items() if value != "none")
    return f"after {_format(event.pause_s)} s: {' '.join(words)}"


def _items(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields of a dataclass that do not have their default."""
    for entry in dataclasses.fields(value):
        if (content := getattr(value, entry.name)) != entry.default:
            yield entry.name, content


def _format_fields(value: Any, *omitted: str) -> dict[str, str]:
    return {name: _format(content) for name, content in _items(value) if name not in omitted}


def _format(value: Any) -> str:
    match value:
        case enum.Enum():
            return value.name.lower()
        case bool():
            return "yes" if value else "no"
        case float():
            return repr(value).removesuffix(".0")
        case tuple():
            return " ".join(map(_format, value))
        case _:
            return "none" if value is None else str(value)


def _parse_fields(kind: type, values: Mapping[str, str]) -> dict[str, Any]:
    hints = typing.get_type_hints(kind)
    return {name: _parse(hints[name], text) for name, text in values.items()}


def _parse(kind: Any, text: str) -> Any:
    arguments: Iterable[Any] = typing.get_args(kind)
    if isinstance(kind, types.UnionType):
        return None if text == "none" else _parse(next(iter(arguments)), text)
    if typing.get_origin(kind) is tuple:
        return tuple(_parse(next(iter(arguments)), word) for word in text.split())
    if issubclass(kind, enum.Enum):
        return kind[text.upper()]
    return {"yes": True, "no": False}[text] if kind is bool else kind(text)
