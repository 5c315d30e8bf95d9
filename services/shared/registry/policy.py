"""Policies and settings of the registry, and the effective policy of a cluster or instance. Pure.

The policy of a narrower scope overrides that of a wider one part by part; parts that no policy sets have the default.
The loss rule and its limit are taken from the same policy, and so are the number of observers and the action without
them. A policy for an instance can only set the mode. The mode with which a node was started is an upper limit: a node
that was started in mode `observe` only observes, whatever the policies say. A value of a later version is None, as if
the policy did not set it.

A node that finds a primary dead may itself be cut off from the network, so the other nodes are asked. A node agrees if
its own finding calls for the same recovery, and differs if it has any other finding. Its view is unknown if it cannot
be reached, or reaches neither the instance nor its replicas.

Settings with unknown names are refused when they are written: `recoverys off` would leave automatic recoveries enabled.
"""

from __future__ import annotations

import difflib
import enum
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final, Generic, Literal, TypeVar

from primacy.consensus.v1 import registry_pb2 as pb

from services.shared.registry.items import Scope, author, scopes_of
from services.shared.runtime.values import parse_duration
from services.shared.topology.key import InstanceKey


class Mode(enum.Enum):
    """What automatic recovery may do."""

    OBSERVE = "observe"
    """Only observe: no server is ever changed, not even on request."""
    ADVISE = "advise"
    """Report the planned actions: no server is ever changed, not even on request."""
    ACT = "act"
    """Carry out recoveries."""


class LossRule(enum.Enum):
    """How much a failover may lose."""

    LOSSLESS = "lossless"
    BOUNDED = "bounded"
    AVAILABILITY_FIRST = "availability_first"


class WithoutObservers(enum.Enum):
    """What to do if too few nodes confirm that a primary is dead."""

    WAIT = "wait"
    ACT = "act"


MODES: Final = {
    pb.Policy.MODE_OBSERVE: Mode.OBSERVE,
    pb.Policy.MODE_ADVISE: Mode.ADVISE,
    pb.Policy.MODE_ACT: Mode.ACT,
}
LOSS_RULES: Final = {
    pb.Policy.LOSS_RULE_LOSSLESS: LossRule.LOSSLESS,
    pb.Policy.LOSS_RULE_BOUNDED: LossRule.BOUNDED,
    pb.Policy.LOSS_RULE_AVAILABILITY_FIRST: LossRule.AVAILABILITY_FIRST,
}
WITHOUT_OBSERVERS: Final = {
    pb.Policy.WITHOUT_OBSERVERS_WAIT: WithoutObservers.WAIT,
    pb.Policy.WITHOUT_OBSERVERS_ACT: WithoutObservers.ACT,
}
MODE_NUMBERS: Final = {mode: number for number, mode in MODES.items()}
LOSS_RULE_NUMBERS: Final = {rule: number for number, rule in LOSS_RULES.items()}
WITHOUT_OBSERVERS_NUMBERS: Final = {value: number for number, value in WITHOUT_OBSERVERS.items()}


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PolicyPart(Generic[T]):
    """One part of the effective policy, and its source.

    Attributes:
        value: The effective value.
        scope: Scope of the policy that sets it; None = the default, or the limit with which the node was started.
        written: Author of that policy, and the reason.
    """

    value: T
    scope: Scope | None = None
    written: pb.Written = field(default_factory=pb.Written)

    @property
    def source(self) -> str:
        """The source, for people."""
        return "the default" if self.scope is None else f"the policy of {self.scope}, set by {author(self.written)}"


@dataclass(frozen=True, slots=True)
class Defaults:
    """Values for parts that no policy sets; `limit` is the mode of this node, which no policy can exceed."""

    limit: Mode = Mode.ACT
    block_period: timedelta = timedelta(hours=1)
    loss_rule: LossRule = LossRule.AVAILABILITY_FIRST
    max_lost_transactions: int | None = None
    fence_required: bool = False
    min_observers: int | None = None
    without_observers: WithoutObservers | None = None


@dataclass(frozen=True, slots=True)
class EffectivePolicy:
    """The effective values. None = no limit, or for `min_observers` the service's default."""

    mode: PolicyPart[Mode]
    loss_rule: PolicyPart[LossRule]
    max_lost_transactions: PolicyPart[int | None]
    fence_required: PolicyPart[bool]
    min_observers: PolicyPart[int | None]
    without_observers: PolicyPart[WithoutObservers | None]
    block_period: PolicyPart[timedelta]


_ORDER: Final = (Mode.OBSERVE, Mode.ADVISE, Mode.ACT)


def effective_policy(
    policies: Mapping[Scope, pb.Policy],
    defaults: Defaults,
    cluster_id: str,
    instance: InstanceKey | None = None,
) -> EffectivePolicy:
    """Return the effective policy of a cluster or of one of its instances; without either, that of the whole fleet."""
    found = [policies[scope] for scope in scopes_of(cluster_id, instance) if scope in policies]
    on_loss = [policy for policy in found if policy.loss_rule in LOSS_RULES][:1]
    on_observers = [policy for policy in found if policy.HasField("min_observers")][:1]
    max_lost = None if on_loss else defaults.max_lost_transactions
    mode = _part(found, Mode.ACT, lambda each: MODES.get(each.mode))
    return EffectivePolicy(
        mode=PolicyPart(defaults.limit) if _ORDER.index(defaults.limit) < _ORDER.index(mode.value) else mode,
        loss_rule=_part(on_loss, defaults.loss_rule, lambda each: LOSS_RULES.get(each.loss_rule)),
        max_lost_transactions=_part(on_loss, max_lost, _optional("max_lost_transactions")),
        fence_required=_part(found, defaults.fence_required, _optional("fence_required")),
        min_observers=_part(on_observers, defaults.min_observers, _optional("min_observers")),
        without_observers=_part(
            on_observers, defaults.without_observers, lambda each: WITHOUT_OBSERVERS.get(each.without_observers)
        ),
        block_period=_part(found, defaults.block_period, _block_period),
    )


def _part(policies: Sequence[pb.Policy], default: T, say: Callable[[pb.Policy], T | None]) -> PolicyPart[T]:
    """Return the first value that a policy sets for a part, else the default."""
    for policy in policies:
        value = say(policy)
        if value is not None:
            return PolicyPart(value, Scope.of(policy), policy.written)
    return PolicyPart(default)


def _optional(field: Literal["max_lost_transactions", "fence_required", "min_observers"]) -> Callable[[pb.Policy], Any]:
    return lambda policy: getattr(policy, field) if policy.HasField(field) else None


def _block_period(policy: pb.Policy) -> timedelta | None:
    return policy.block_period.ToTimedelta() if policy.HasField("block_period") else None


SMALLEST_SUITE: Final = 3
"""With fewer nodes there is no majority without one of them, so by default the others need not agree."""


class ObserverStanding(enum.Enum):
    """How a node's view relates to the finding; the names are those of `analysis.proto`."""

    AGREES = "agrees"
    DIFFERS = "differs"
    BLIND = "blind"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class Observer:
    """One node's view of an instance: code and begin (by its clock) of its finding, if known."""

    node: str
    standing: ObserverStanding
    code: str = ""
    since: datetime | None = None

    def __str__(self) -> str:
        return f"{self.node} {self.standing.value}" + (f" ({self.code})" if self.code else "")


@dataclass(frozen=True, slots=True)
class Observation:
    """All nodes' views of an instance; while `waiting`, some have not had enough time to detect the failure."""

    observers: Sequence[Observer] = ()
    waiting: bool = False

    @property
    def agreeing(self) -> int:
        """Number of nodes that agree."""
        return sum(each.standing is ObserverStanding.AGREES for each in self.observers)

    @property
    def differing(self) -> Sequence[Observer]:
        """The nodes with a different finding."""
        return [each for each in self.observers if each.standing is ObserverStanding.DIFFERS]

    def asked(self, min_observers: int | None) -> int:
        """Return how many nodes must agree: as set in the policy, else a majority if there are at least three nodes."""
        if min_observers is not None:
            return min_observers
        nodes = len(self.observers)
        return nodes // 2 + 1 if nodes >= SMALLEST_SUITE else 1

    def reason_to_wait(self, min_observers: int | None, without: WithoutObservers | None) -> str:
        """Return why a recovery must wait and what would end the wait; empty = enough nodes agree.

        Args:
            min_observers: Number from the policy; None = not set.
            without: Action from the policy after the wait; None = keep waiting while a node has a different finding.
        """
        asked = self.asked(min_observers)
        if self.agreeing >= asked or (not self.observers and min_observers is None):
            return ""
        counted = f"{self.agreeing} of {len(self.observers)} nodes see the failure, {asked} are required: {self}"
        if self.waiting:
            return f"{counted}; waiting for the other nodes"
        if without is WithoutObservers.ACT or (without is None and not self.differing):
            return ""
        return f"{counted}; start it by hand, wait for more nodes, or set `act` without them in the policy"

    def __str__(self) -> str:
        return ", ".join(map(str, self.observers)) or "no node"


ANALYSIS: Final = "analysis."
"""Prefix of settings that override those with which the analysis service was started."""
AUDIT_KEEP: Final = "audit.keep"
"""How long the group keeps records of the audit log; at least a day, so that a call that shortens it stays recorded."""
DEFAULT_AUDIT_KEEP: Final = timedelta(days=90)
_LONGEST_KEPT: Final = timedelta(days=3650)
LONGEST: Final = timedelta(days=1)
"""A replica that lags more than a day counts as lagging in any case."""


def _one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in words:
            raise ValueError(f"{text!r} is not one of {', '.join(words)}")
        return text

    return parse


def _matching(pattern: str, said: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if re.fullmatch(pattern, text) is None:
            raise ValueError(f"{text!r} is not {said}")
        return text

    return parse


def _switch(text: str) -> bool:
    words = {"true": True, "on": True, "false": False, "off": False}
    if text.lower() not in words:
        raise ValueError(f"{text!r} is not true or false")
    return words[text.lower()]


def _span(text: str) -> timedelta:
    span = parse_duration(text)
    if not timedelta() < span <= LONGEST:
        raise ValueError(f"{text!r} is not above 0s and at most 1d")
    return span


def _keep(text: str) -> timedelta:
    span = parse_duration(text)
    if not timedelta(days=1) <= span <= _LONGEST_KEPT:
        raise ValueError(f"{text!r} is not between 1d and {_LONGEST_KEPT.days}d")
    return span


def _patterns(text: str) -> tuple[str, ...]:
    patterns = json.loads(text)
    if not isinstance(patterns, list) or not all(isinstance(each, str) for each in patterns):
        raise ValueError(f"{text!r} is not a JSON list of regular expressions")
    for pattern in patterns:
        re.compile(pattern)
    return tuple(patterns)


KNOWN: Final[Mapping[str, Callable[[str], Any]]] = {
    "recoveries": _one_of("on", "off"),
    "brake.recoveries": _matching(
        r"\d{1,4}|([1-9]\d?|100)%", "a number of recoveries, 0 for no brake, or a share of the clusters such as 40%"
    ),
    "brake.period": _matching(r"[1-9]\d{0,7}[smhd]", "a duration with a unit, such as 10m"),
    AUDIT_KEEP: _keep,
    f"{ANALYSIS}reasonable_replication_lag": _span,
    f"{ANALYSIS}reasonable_locked_semi_sync": _span,
    f"{ANALYSIS}enforce_exact_semi_sync_replicas": _switch,
    f"{ANALYSIS}recover_non_writeable_primary": _switch,
    f"{ANALYSIS}reduce_analysis_count": _switch,
    f"{ANALYSIS}recovery_ignore_hostname_filters": _patterns,
}
"""Parser of each setting; raises `ValueError` or `re.error` for an invalid value."""


@dataclass(frozen=True, slots=True)
class Objection:
    """Why a setting (or, with `about_name`, its name) is invalid, as part of a sentence."""

    about_name: bool
    said: str


def objection_to(name: str, value: str) -> Objection | None:
    """Return why a setting is invalid; None = it is valid."""
    parse = KNOWN.get(name)
    if parse is None:
        nearest = difflib.get_close_matches(name, KNOWN, n=1, cutoff=0.5)
        hint = f"did you mean {nearest[0]}" if nearest else f"known settings: {', '.join(KNOWN)}"
        return Objection(about_name=True, said=f"unknown setting {name!r}; {hint}")
    try:
        parse(value)
    except (ValueError, re.error) as error:
        return Objection(about_name=False, said=f"is invalid for {name}: {error}")
    return None
