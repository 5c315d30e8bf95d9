"""Puts faults back that real servers once revealed, and checks that the simulator finds them: part of `make mutants`.

A mutant is one replacement in the source of one function. Its search plays the seeds of one theme, without those in
which the fault cannot occur. A violation counts if the same seed does not have it without the mutant.
"""

from __future__ import annotations

import argparse
import gc
import inspect
import itertools
import pkgutil
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from services.shared.topology.server import Flavor
from tests.faults.claims import Violation
from tests.faults.plan import Action, Agents
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario, Theme, draw
from tests.support.sites import OptionFile

_DECIDE: Final = "services.recovery.core.cluster.decide"
_SECOND_WRITER: Final = (Violation.TWO_WRITERS, Violation.UNFENCED_WRITER)


@dataclass(frozen=True, slots=True)
class Mutant:
    """A fault of the product.

    Attributes:
        function: Where it is, as `module:name`.
        anchor: Text that occurs once in that function, and that `replacement` replaces.
        violations: Those that reveal it.
        may_occur_in: Returns whether a scenario of its theme has the flavor, settings and actions that it needs.
    """

    name: str
    function: str
    anchor: str
    replacement: str
    violations: tuple[Violation, ...]
    theme: Theme
    may_occur_in: Callable[[Scenario], bool]

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the product this fault for the length of a block; raise `LookupError` if the anchor does not fit."""
        function = pkgutil.resolve_name(self.function)
        source, original = textwrap.dedent(inspect.getsource(function)), function.__code__
        if source.count(self.anchor) != 1:
            raise LookupError(f"{self.function} has `{self.anchor}` {source.count(self.anchor)} times")
        mutated = source.replace(self.anchor, self.replacement)
        defined: dict[str, Any] = {}
        exec(mutated, function.__globals__, defined)
        function.__code__ = defined[function.__name__].__code__  # This also reaches the modules that import its name.
        try:
            yield
        finally:
            function.__code__ = original

    def scenarios(self, first_seed: int = 0) -> Iterator[Scenario]:
        """Yield the scenarios that have its circumstances, in the order of their seeds, without end."""
        seeds = (seed for seed in itertools.count(first_seed) if Theme.of(seed) is self.theme)
        for scenario in map(draw, seeds):
            if scenario.policy.acts and self.may_occur_in(scenario):
                yield scenario


def _has(scenario: Scenario, *actions: Action) -> bool:
    """Return whether a scenario has one of these actions."""
    return any(event.fault.action in actions for event in scenario.events)


def _starts_writable(scenario: Scenario) -> bool:
    return scenario.layout.option_file is not OptionFile.ALL_READ_ONLY


def _is_mariadb(scenario: Scenario) -> bool:
    return scenario.layout.flavor is Flavor.MARIADB


MUTANTS: Final = (
    Mutant(
        "restarted-primary-not-fenced",
        f"{_DECIDE}:_claims",
        "restarted is not None and restarted.takes_writes",
        "False",
        _SECOND_WRITER,
        Theme.PROMOTION_BY_HAND,
        _starts_writable,
    ),
    Mutant(
        "gate-opens-at-read-only",
        "services.recovery.core.agents:gate_of",
        " and binds_all",
        "",
        (Violation.FALSE_NO_LOSS,),
        Theme.RETURN_OF_PRIMARY,
        lambda scenario: (
            _has(scenario, Action.KILL, Action.KILL_AHEAD)
            and _has(scenario, Action.RECOVERIES_OFF)
            and _is_mariadb(scenario)
            and not _starts_writable(scenario)
            and scenario.agents is Agents.ALL
            and scenario.layout.privileged_clients
        ),
    ),
    Mutant(
        "promoted-former-primary-fenced",
        f"{_DECIDE}:_fences",
        "server.is_read_only and members.was_primary(server)",
        "members.was_primary(server)",
        (Violation.SECOND_PROMOTION,),
        Theme.PROMOTION_BY_HAND,
        lambda scenario: _has(scenario, Action.SWITCHOVER),
    ),
    Mutant(
        "failed-fence-not-repeated",
        f"{_DECIDE}:_fences",
        "if not server.takes_writes:",
        "if not server.takes_writes or (server.role is Role.DEPOSED and not server.has_restarted):",
        _SECOND_WRITER,
        Theme.RETURN_OF_PRIMARY,
        lambda scenario: _has(scenario, Action.VANISH, Action.CUT_SITE, Action.HANG) and scenario.agents is Agents.NONE,
    ),
    Mutant(
        "restored-roles-published",
        f"{_DECIDE}:_new_primary",
        "state.policy.mode is not Mode.ACT and server.role not in REPLACED and ",
        "",
        (Violation.SILENT_LOSS,),
        Theme.POWER_CUT_AFTER_PROMOTION,
        lambda scenario: (
            _is_mariadb(scenario)
            and scenario.layout.option_file is OptionFile.PER_ROLE
            and _has(scenario, Action.HANG_QUORUM)
            and _has(scenario, Action.KILL, Action.KILL_AHEAD)
            and scenario.events[0].hold_s is None
        ),
    ),
)


def search(mutant: Mutant, first_seed: int, limit_s: float) -> bool:
    """Search for a mutant for at most this much CPU time; print the result, and return whether it was found."""
    began_s = time.process_time()
    for count, scenario in enumerate(mutant.scenarios(first_seed), start=1):
        with mutant.applied():
            violations = play(scenario).violations.keys() & set(mutant.violations)
        revealing = violations and violations - play(scenario).violations.keys()
        spent_s = time.process_time() - began_s
        if revealing or spent_s > limit_s:
            result = f"{min(revealing)} with seed {scenario.seed}" if revealing else "not detected"
            print(f"{mutant.name}: {result} ({count} rounds, {spent_s:.0f} s)", flush=True)
            return bool(revealing)
    raise AssertionError("the seeds do not end")


def main() -> int:
    by_name = {mutant.name: mutant for mutant in MUTANTS}
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument("--only", choices=by_name, action="append", help="search for this mutant only")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--seconds", type=float, default=600, help="CPU time for each mutant")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the timeline of one seed with each mutant")
    options = parser.parse_args()
    mutants = [by_name[name] for name in options.only or by_name]
    gc.freeze()  # Otherwise the collection after each round visits every module.
    if options.replay is not None:
        for mutant in mutants:
            with mutant.applied():
                print(mutant.name, play(draw(options.replay)).report(), sep="\n")
        return 0
    detected_count = sum(search(mutant, options.first, options.seconds) for mutant in mutants)
    print(f"simulator: {detected_count} of {len(mutants)} former faults detected")
    return int(detected_count < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
