"""What to do about a problem. Fields are as in `advice.proto`; every sentence of advice is made here. Pure."""

import enum
import json
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from services.shared.topology.key import InstanceKey
from services.shared.wording import quoted
lazy from services.shared.topology.instance import Instance


class Cost(enum.IntEnum):
    """What a step gives up, from least to most."""

    NOTHING = 1
    TIME = 2
    PROTECTION = 3
    DATA = 4


@dataclass(frozen=True, slots=True)
class Request:
    """A call of the public API, and the command that makes it."""

    method: str
    body: str
    command: str
    effect: str = ""
    gives_up: str = ""
    cost: Cost = Cost.NOTHING

    @classmethod
    def of(cls, method: str, fields: Mapping[str, object], *words: object) -> Request:
        """Return the call of a method with these fields, without empty texts, and the command of these words."""
        return cls(method, json.dumps(_as_json(fields)), " ".join(map(quoted, words)))

    def that(self, effect: str = "", *, gives_up: str = "", cost: Cost | None = None) -> Request:
        """Return the same call with what it does, and what it gives up: data, unless `cost` says otherwise."""
        return replace(self, effect=effect, gives_up=gives_up, cost=cost or (Cost.DATA if gives_up else self.cost))

    @property
    def result(self) -> str:
        """What it does and gives up, as the rest of a sentence; empty if the command says it all."""
        return ", and ".join(filter(None, (self.effect, self.gives_up and f"gives up {self.gives_up}")))

    @property
    def text(self) -> str:
        return f"`primacy {self.command}` {self.result}".rstrip()


def _as_json(value: object) -> object:
    if isinstance(value, Mapping):
        return {name: _as_json(field) for name, field in value.items() if field != ""}
    return str(value) if isinstance(value, InstanceKey) else value


@dataclass(frozen=True, slots=True)
class StartServer:
    """Start mysqld; if it `may_run`, it may hang or be cut off instead."""

    instance: InstanceKey
    with_data: bool = False
    may_run: bool = False

    @classmethod
    def of(cls, server: Instance, *, with_data: bool = False) -> StartServer:
        """Return the step that fits the failure of the last probe of a server."""
        return cls(server.key, with_data, server.reading.may_still_run)

    @property
    def text(self) -> str:
        check = f"check that {self.instance} is up and reachable, or restart its mysqld"
        start = check if self.may_run else f"start mysqld at {self.instance}"
        return start + (" (keep its data directory)" if self.with_data else "")


@dataclass(frozen=True, slots=True)
class Upgrade:
    """Restart a server with the version of the primary."""

    instance: InstanceKey
    version: str

    @property
    def text(self) -> str:
        return (
            f"upgrade {self.instance} to version {self.version}, because a replica must not be older than its primary"
        )


@dataclass(frozen=True, slots=True)
class FreeDisk:
    """Free space on the disks of a server, or repair them."""

    instance: InstanceKey

    @property
    def text(self) -> str:
        return f"free space on {self.instance}, or repair its storage"


@dataclass(frozen=True, slots=True)
class RunSql:
    """Execute statements on a server."""

    instance: InstanceKey
    statements: tuple[str, ...]
    purpose: str = ""

    @property
    def text(self) -> str:
        return f"run `{'; '.join(self.statements)}` on {self.instance}" + (self.purpose and f" to {self.purpose}")


@dataclass(frozen=True, slots=True)
class StopClients:
    """Stop the clients that write to a server despite `read_only`."""

    instance: InstanceKey

    @property
    def text(self) -> str:
        return f"stop the privileged clients that write to {self.instance} despite read_only"


@dataclass(frozen=True, slots=True)
class ByHand:
    """Work that needs the judgement of a person."""

    text: str
    instance: InstanceKey | None = None
    cost: Cost = Cost.NOTHING


@dataclass(frozen=True, slots=True)
class WaitUntil:
    """Nothing is to be done until an event: primacy acts, or the cause ends by itself."""

    event: str
    end_time: datetime | None = None

    @property
    def text(self) -> str:
        return f"wait until {self.event}"


AdviceStep = Request | StartServer | Upgrade | FreeDisk | RunSql | StopClients | ByHand | WaitUntil


@dataclass(frozen=True, slots=True)
class Option:
    """One way to end a problem: steps in order, and what a person must know to be true before the first."""

    steps: tuple[AdviceStep, ...]
    condition: str = ""

    @property
    def cost(self) -> Cost:
        """The most that one of its steps gives up."""
        return max((step.cost for step in self.steps if isinstance(step, Request | ByHand)), default=Cost.NOTHING)

    @property
    def text(self) -> str:
        return (self.condition and f"if {self.condition}: ") + "; then ".join(step.text for step in self.steps)


@dataclass(frozen=True, slots=True)
class Advice:
    """The recommended option, then its alternatives. It is false if empty."""

    options: tuple[Option, ...] = ()

    @classmethod
    def of(cls, *steps: AdviceStep, when: str = "") -> Advice:
        """Return one option, with a condition."""
        return cls((Option(steps, when),))

    def __bool__(self) -> bool:
        return bool(self.options)

    def __or__(self, other: Advice) -> Advice:
        """Return the options of both, by their cost; those of equal cost keep their order.

        An option with a condition keeps its place: it applies to another situation, so its cost is not comparable.
        """
        options = dict.fromkeys((*self.options, *other.options))
        by_cost = iter(sorted((option for option in options if not option.condition), key=lambda option: option.cost))
        return Advice(tuple(option if option.condition else next(by_cost) for option in options))

    @property
    def steps(self) -> tuple[AdviceStep, ...]:
        """The steps of the first option, if any."""
        return self.options[0].steps if self.options else ()

    @property
    def recommended(self) -> Advice:
        """The options up to the first one without a condition, because only a person knows which condition holds."""
        last = next((index for index, option in enumerate(self.options) if not option.condition), len(self.options))
        return Advice(self.options[: last + 1])

    def after(self, *steps: AdviceStep) -> Advice:
        """Return the advice with steps before those of each option, which then does not repeat them."""
        options = (replace(option, steps=tuple(dict.fromkeys((*steps, *option.steps)))) for option in self.options)
        return Advice(tuple(options))

    def then(self, *steps: AdviceStep) -> Advice:
        """Return the advice with steps after those of each option."""
        return Advice(tuple(replace(option, steps=(*option.steps, *steps)) for option in self.options))

    def when(self, condition: str) -> Advice:
        """Return the advice with a condition on each option."""
        return Advice(tuple(replace(option, condition=condition) for option in self.options))

    @property
    def text(self) -> str:
        first, *alternatives = self.options or (Option(()),)
        return first.text + "".join(f"; {'' if other.condition else 'or '}{other.text}" for other in alternatives)


NO_ADVICE: Final = Advice()


def by_hand(*texts: str) -> Advice:
    """Return advice whose options are each one piece of work for a person."""
    return Advice(tuple(Option((ByHand(text),)) for text in texts))


def back_up(server: InstanceKey) -> ByHand:
    return ByHand(f"back up {server}")


def fence_by_hand(server: InstanceKey) -> ByHand:
    return ByHand(f"make sure that {server} takes no writes")


def manual_repair(server: InstanceKey) -> Advice:
    """Return the advice for a problem of which every option was dropped."""
    return by_hand(f"repair {server} by hand, because primacy cannot do so in this state")
