"""What the operator has ordered. It is taken from the command lines, not from what primacy has stored or reports.

A command takes effect at some moment between its start and its end, and may do so even if it fails. So each question
has two answers: what *may* be in force excuses primacy, and only what *surely* is in force accuses it.
"""

import math
import re
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field, fields
from datetime import timedelta
from typing import Any, Final

from services.ctl.failure import Exit
from services.recovery.core.model.recovery import Recovery
from tests.simulation.commands import Command
from tests.simulation.model.world import World

_SPREAD_S: Final = 0.5
"""How long the leader may take to learn of a committed entry."""
_NOT_STORED: Final = (Exit.USAGE, Exit.NOT_FOUND)
_BRAKE: Final = 10
"""The default of `brake.recoveries` in a small fleet."""
_SWITCHES: Final = {
    "server downtime begin": ("downtime", True),
    "server downtime end": ("downtime", False),
    "cluster downtime begin": ("cluster downtime", True),
    "cluster downtime end": ("cluster downtime", False),
    "pause": ("pause", True),
    "resume": ("pause", False),
    "drain": ("drain", True),
    "undrain": ("drain", False),
    "roll": ("roll", True),
}
"""The commands that keep primacy from acting, or end that."""


@dataclass(frozen=True, slots=True)
class Policy:
    """The options of `primacy policy set` that the checker enforces, with their documented defaults.

    The durability and the loss rule are those of a fleet that has declined the default durability.

    Attributes:
        implied: The values that only the default durability gives, and that a durability or a loss rule ends.
    """

    mode: str = "act"
    durability: str = ""
    degrade_after: timedelta | None = None
    loss_rule: str = "availability-first"
    max_lost_transactions: int = 0
    fence_required: bool = False
    min_observers: int = 0
    prevent_cross_data_center: bool = False
    block_period: timedelta = timedelta(hours=1)
    failure_timeout: timedelta | None = None
    stall_timeout: timedelta = timedelta(seconds=30)
    rescue_timeout: timedelta = timedelta(seconds=10)
    replica_wait: timedelta = timedelta(seconds=60)
    promotion_ignore_hosts: Sequence[str] = ()
    recover_read_only_primary: bool = False
    reopen_restarted_primary: bool = True
    rejoin_automatically: bool = True
    rebuild_automatically: bool = False
    rebuild_unacknowledged: bool | None = None
    start_stopped_replication: bool = True
    purge_logs_older_than: timedelta | None = None
    implied: frozenset[str] = frozenset()

    def with_options(self, options: Mapping[str, Any]) -> Policy:
        if options.keys() & {"durability", "loss_rule"}:
            ended = {name: getattr(Policy(), name) for name in self.implied}
            return replace(self, **ended | dict(options), implied=frozenset())
        return replace(self, **options, implied=self.implied - options.keys())

    def ignores(self, host: str) -> bool:
        return any(re.search(pattern, host) for pattern in self.promotion_ignore_hosts)

    @property
    def may_degrade(self) -> bool:
        return self.is_strict and bool(self.degrade_after)

    @property
    def is_strict(self) -> bool:
        return self.durability.startswith("strict")

    @property
    def allows_rebuilds(self) -> bool:
        unacknowledged = self.is_strict if self.rebuild_unacknowledged is None else self.rebuild_unacknowledged
        return self.rebuild_automatically or unacknowledged or bool(self.purge_logs_older_than)

    @property
    def protection(self) -> str:
        """The options that protect acknowledged writes."""
        bound = f" {self.max_lost_transactions}" if self.loss_rule == "bounded" else ""
        rule = "" if self.is_strict and self.loss_rule == "availability-first" else f"{self.loss_rule}{bound}"
        return ", ".join(filter(None, (self.durability, rule, "fence" * self.fence_required)))

    @property
    def least_silence(self) -> timedelta:
        """How long a silent primary must be waited for."""
        return self.failure_timeout or timedelta(seconds=3 if self.is_strict else 6)

    @property
    def most_lost(self) -> float:
        """The number of acknowledged writes that a promotion may give up."""
        if self.is_strict or self.loss_rule == "lossless":
            return 0
        return self.max_lost_transactions if self.loss_rule == "bounded" else math.inf


DEFAULT_POLICY: Final = Policy(
    durability="strict", degrade_after=timedelta(seconds=5), implied=frozenset({"durability", "degrade_after"})
)


@dataclass(slots=True)
class _Acknowledgement:
    """A `primacy acknowledge` for one recovery, for those of one server, or without a target for all."""

    command: Command
    sent_s: float
    is_done: bool = False

    def covers(self, recovery: Recovery, since_s: float) -> bool:
        target = self.command.target
        return self.sent_s >= since_s and (recovery.recovery_id.startswith(target) or target == str(recovery.failed))


@dataclass(eq=False)
class Orders:
    """The orders for the first cluster.

    Attributes:
        policies: Those that may be in force, the newest last.
        cancelled_s: When a cancellation of a recovery was last sent.
        brakes: The values of `brake.recoveries` that may be in force.
        accepted_successor: The target of a command with `--accept-loss`, until it fails or a primary is published.
        may_be_closed, is_surely_closed: Whether `read-only on` for the only writer is in force.
        may_be_forced: `cluster force-writes` was sent, and no degradation has ended since.
    """

    world: World
    policies: list[Policy] = field(default_factory=lambda: [Policy()])
    cancelled_s: float = 0.0
    brakes: list[int] = field(default_factory=lambda: [_BRAKE])
    accepted_successor: str = ""
    has_accepted_import: bool = False
    may_be_closed: bool = False
    is_surely_closed: bool = False
    may_be_forced: bool = False
    _sure_s: dict[tuple[str, str], float] = field(default_factory=dict)
    """Each switch that may be on, by its kind and its server; since when it surely is."""
    _acknowledgements: list[_Acknowledgement] = field(default_factory=list)

    def before(self, command: Command) -> None:
        if command.name == "policy set":
            given = {name: command.values.get(name) for name in (entry.name for entry in fields(Policy))}
            changes = {name: value for name, value in given.items() if value not in (None, (), [])}
            self.policies.append(self.policies[-1].with_options(changes))
        elif command.name == "acknowledge" and not (command.values["setback"] or command.values["same_data"]):
            self._acknowledgements.append(_Acknowledgement(command, self.world.now_s))
        elif command.name == "cluster force-writes":
            self.may_be_forced = True
        elif command.name == "cancel":
            self.cancelled_s = self.world.now_s
        elif (command.name, command.target) == ("setting set", "brake.recoveries"):
            self.brakes.append(int(command.values["value"]))
        elif switch := _switch_of(command):
            self._sure_s[switch[0]] = math.inf
        if command.values.get("accept_loss"):
            # The target of `resume` is a cluster, whose alias may be the endpoint of any former primary.
            self.accepted_successor = "its only writer" if command.name == "resume" else command.target

    def after(self, command: Command, exit_code: Exit) -> None:
        is_done = exit_code is Exit.OK
        if command.name == "policy set" and is_done:
            self.world.loop.call_later(_SPREAD_S, self._forget_policies_before, self.policies[-1])
        elif command.name == "policy set" and exit_code in _NOT_STORED:
            self.policies.pop()
        elif (command.name, command.target) == ("setting set", "brake.recoveries") and is_done:
            self.world.loop.call_later(_SPREAD_S, self.brakes.pop, 0)
        elif command.name == "cluster upstream accept":
            self.has_accepted_import |= is_done
        elif sent := next((sent for sent in self._acknowledgements if sent.command is command), None):
            sent.is_done = is_done
        elif switch := _switch_of(command):
            key, is_on = switch
            if is_on and is_done and command.name != "roll":
                self._sure_s[key] = self.world.now_s + _SPREAD_S
            elif is_done or exit_code in _NOT_STORED:
                self._sure_s.pop(key, None)
        if command.values.get("accept_loss") and exit_code in (Exit.REFUSED, *_NOT_STORED):
            self.accepted_successor = ""

    def may_be_acknowledged(self, recovery: Recovery, since_s: float) -> bool:
        """Return whether an acknowledgement of a recovery was sent since a moment."""
        return any(sent.covers(recovery, since_s) for sent in self._acknowledgements)

    def is_acknowledged(self, recovery: Recovery, since_s: float) -> bool:
        """Return whether such an acknowledgement has succeeded."""
        return any(sent.is_done and sent.covers(recovery, since_s) for sent in self._acknowledgements)

    def before_switch_of_primary(self, *, closes: bool) -> None:
        """Record that `read-only` begins for the primary: `on` while it is the only writer, or `off`."""
        self.may_be_closed |= closes
        self.is_surely_closed &= closes

    def after_switch_of_primary(self, *, closes: bool) -> None:
        """Record that such a command has succeeded."""
        self.is_surely_closed = self.may_be_closed = closes and self.may_be_closed

    def _forget_policies_before(self, policy: Policy) -> None:
        place = next((place for place, other in enumerate(self.policies) if other is policy), 0)
        del self.policies[:place]

    @property
    def most_lost(self) -> float:
        """The largest loss that may be allowed."""
        return max(policy.most_lost for policy in self.policies)

    @property
    def may_be_hands_off(self) -> bool:
        """Whether primacy may be kept from automatic work. A drain does that only for its server."""
        is_switched_off = any(kind != "drain" for kind, _ in self._sure_s)
        return is_switched_off or any(policy.mode != "act" for policy in self.policies)

    def may_prevent_failover(self, primary: str) -> bool:
        """Return whether an order may keep primacy from acting for a primary. One about a replica does not."""
        is_switched_off = any(target in ("", primary) for _, target in self._sure_s)
        return is_switched_off or any(policy.mode != "act" for policy in self.policies)

    def on_promoted(self, endpoint: str) -> None:
        """Record that the downtime of a replica has ended with its promotion."""
        self._sure_s.pop(("downtime", endpoint), None)

    @property
    def has_drains(self) -> bool:
        return any(kind == "drain" for kind, _ in self._sure_s)

    def end_planned_work(self, endpoint: str = "") -> None:
        """Record that the operator has ended the drain of a server, or else every drain, also those of a roll."""
        if endpoint:
            self._sure_s.pop(("drain", endpoint), None)
        else:
            self._sure_s = {key: since_s for key, since_s in self._sure_s.items() if key[0] not in ("drain", "roll")}

    def may_be_drained(self, endpoint: str) -> bool:
        return ("drain", endpoint) in self._sure_s

    def is_drained(self, endpoint: str) -> bool:
        return self._sure_s.get(("drain", endpoint), math.inf) < math.inf

    def why_hands_off(self, endpoint: str, time_s: float) -> str:
        """Return what has surely forbidden automatic work on a server since a moment; empty = nothing."""
        kinds = (
            kind for (kind, target), since_s in self._sure_s.items() if target in ("", endpoint) and since_s < time_s
        )
        return next((kind for kind in kinds if kind != "drain"), "")


def _switch_of(command: Command) -> tuple[tuple[str, str], bool] | None:
    """Return the switch that a command sets, and whether to on."""
    if command.name == "setting set" and command.target == "recoveries":
        return ("off switch", ""), command.values["value"] == "off"
    if command.name not in _SWITCHES:
        return None
    kind, is_on = _SWITCHES[command.name]
    return (kind, command.target if kind in ("downtime", "drain") else ""), is_on
