"""Plants faults in the product, and checks that random seeds find them: part of `make mutants`.

A mutant is one replacement in the source of one function. Its search plays the seeds in their order, and a violation
counts if the same seed does not have it without the mutant.
"""

from __future__ import annotations

import argparse
import gc
import inspect
import itertools
import pkgutil
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from services.shared.topology.server import Flavor
from tests.faults.claims import Violation
from tests.faults.plan import Action, Agents
from tests.simulation.rounds import play
from tests.simulation.scenario import Family, Scenario, draw
from tests.support.sites import OptionFile

_CORE: Final = "services.recovery.core"
_DECIDE: Final = f"{_CORE}.cluster.decide"


@dataclass(frozen=True, slots=True)
class Mutant:
    """A fault of the product.

    Attributes:
        function: Where it is, as `module:name`.
        anchor: Text that occurs once in that function, and that `replacement` replaces.
        family: That of its seeds; None = all in turn.
        may_occur_in: Returns whether a scenario has the flavor, settings and actions that a rare fault needs.
        seed: One that has revealed it, and is tried first; None: none has, which is a known gap of the simulator.
    """

    name: str
    function: str
    anchor: str
    replacement: str
    family: Family | None = None
    may_occur_in: Callable[[Scenario], bool] = lambda _: True
    seed: int | None = None

    @property
    def target(self) -> Any:
        return _function_of(pkgutil.resolve_name(self.function))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the product this fault for the length of a block; raise `LookupError` if the anchor does not fit."""
        function = self.target
        source, original = textwrap.dedent(inspect.getsource(function)), function.__code__
        if source.count(self.anchor) != 1:
            raise LookupError(f"{self.function} has `{self.anchor}` {source.count(self.anchor)} times")
        mutated = source.replace(self.anchor, self.replacement)
        defined: dict[str, Any] = {}
        exec(mutated, function.__globals__, defined)
        function.__code__ = _function_of(defined[function.__name__]).__code__  # This also reaches imported names.
        try:
            yield
        finally:
            function.__code__ = original

    def scenarios(self, first_seed: int = 0) -> Iterator[Scenario]:
        """Yield the scenarios that have its circumstances, its recorded seed first, without end."""
        seeds = itertools.chain(() if self.seed is None else (self.seed,), itertools.count(first_seed))
        return filter(self.may_occur_in, (draw(seed, self.family) for seed in seeds))


def _function_of(definition: Any) -> Any:
    return definition.fget if isinstance(definition, property) else definition


def _has(scenario: Scenario, *actions: Action) -> bool:
    """Return whether a scenario has one of these actions."""
    return any(event.fault.action in actions for event in scenario.events)


def _starts_writable(scenario: Scenario) -> bool:
    return scenario.layout.option_file is not OptionFile.ALL_READ_ONLY


def _is_mariadb(scenario: Scenario) -> bool:
    return scenario.layout.flavor is Flavor.MARIADB


_OF_THE_JUDGE: Final = (
    Mutant(
        "lossless-accepts-unknown",
        f"{_CORE}.candidates.eligibility:loss_veto",
        "loss.state is not LossState.PROVEN_NONE",
        "loss.state is LossState.BOUNDED",
        seed=10,
    ),
    Mutant(
        "fence-not-required", f"{_CORE}.safety.single_writer:_waiver", "if policy.fence_required:", "if False:", seed=5
    ),
    Mutant(
        "failover-never-starts",
        f"{_CORE}.cluster.gates:_actionable",
        "(finding.actionable and kind is not None)",
        "(finding.actionable and kind not in (None, RecoveryKind.DEAD_PRIMARY))",
        seed=1,
    ),
)
"""Faults that a checker passes if it trusts the product."""
_OF_A_READER: Final = (
    Mutant(
        "required-fence-waived-for-silent-primary",
        f"{_CORE}.safety.single_writer:_waiver",
        "if policy.fence_required:",
        "if policy.fence_required and contact is _Contact.RESPONDS:",
        seed=5,
    ),
    Mutant(
        "maybe-promoted-trusted-by-old-reading",
        f"{_CORE}.safety.single_writer:_why_it_may_write",
        "in situation.maybe_promoted:",
        "in situation.maybe_promoted and not member.read_only:",
    ),
    Mutant(
        "replica-wait-counted-from-failure-only",
        f"{_CORE}.safety.no_avoidable_loss:why_wait_for_replicas",
        "max(failure_time, candidate.start_time or failure_time)",
        "failure_time",
    ),
    Mutant(
        "semi-sync-quorum-off-by-one",
        f"{_CORE}.safety.loss:_acknowledged",
        "absent >= needed",
        "absent > needed",
        seed=85,
    ),
    Mutant(
        "restarted-acknowledger-counts-as-read",
        f"{_CORE}.safety.loss:_accounted",
        "_has_kept_running(replica, failed, now)",
        "replica.reading.last_check_valid",
    ),
    Mutant(
        "bounded-rule-accepts-unknown-loss",
        f"{_CORE}.candidates.eligibility:loss_veto",
        "is LossState.UNKNOWN:",
        "is LossState.UNKNOWN and loss.gtid_set:",
        seed=85,
    ),
    Mutant(
        "fence-ends-semi-sync-wait-first",
        f"{_CORE}.steps.fence:fence_operations",
        "SetOfflineMode(True), SetReadOnly(True), KillSessions(), SetSemiSync(source=False)",
        "SetSemiSync(source=False), SetOfflineMode(True), SetReadOnly(True), KillSessions()",
    ),
    Mutant(
        "lifted-fence-not-renewed",
        f"{_CORE}.cluster.conditions:takes_writes",
        "member.takes_writes",
        "member.takes_writes and (member.is_read_only or member.role not in (Role.DIVERGED, Role.COPYING))",
        seed=112,
    ),
    Mutant(
        "unanswered-fence-counts-as-done",
        f"{_CORE}.cluster.situation:Situation.is_fenced",
        "and self.fence.done",
        "and (self.fence.done or not (self.fence.dead or isinstance(self.fence, FenceResult)))",
    ),
    Mutant(
        "observers-gate-skips-failovers",
        f"{_CORE}.cluster.registry_gates:observers",
        "if not finding.actionable:",
        "if not finding.actionable or finding.procedure is None:",
        seed=26,
    ),
    Mutant(
        "any-recovery-counts-as-flapping",
        f"{_CORE}.cluster.earlier_recoveries:flapping",
        "recovery.counts_as_promotion\n",
        "(recovery.counts_as_promotion or recovery.successor == finding.instance)\n",
        seed=11,
    ),
    Mutant(
        "back-off-blocks-other-procedures",
        f"{_CORE}.cluster.earlier_recoveries:back_off",
        "member.failed_kind is finding.recovery",
        "member.failed_kind is not None",
    ),
    Mutant(
        "hold-overrides-lost-lease",
        f"{_CORE}.engine.lease:why_not",
        "    lost = why_lost(",
        "    if hold_until_ns is not None and now_ns + bound_ns < hold_until_ns:\n"
        '        return ""\n    lost = why_lost(',
    ),
    Mutant(
        "failover-apply-ignores-progress",
        f"{_CORE}.steps.applier:ApplierCommand.begin",
        "catch_up_timeout is None and",
        "catch_up_timeout is not None and",
    ),
    Mutant(
        "drain-counts-leaving-acknowledgers",
        f"{_CORE}.procedures.planned_work.drains:_shortage",
        " and replica.key not in leaving for replica in able",
        " for replica in able",
        seed=57,
    ),
)
"""Faults in the guards, proofs, fences, gates, the lease and the drain, by a reader who had not seen the checker."""
_FORMER: Final = (
    Mutant(
        "restarted-primary-not-fenced",
        f"{_CORE}.cluster.effects:fence",
        "yield ",
        "if row is not Row.BESIDE_RIVAL:\n        yield ",
        Family.PROMOTION_BY_HAND,
        _starts_writable,
        seed=16,
    ),
    Mutant(
        "port-opens-at-read-only",
        "services.recovery.core.servers.agents:port_rule_of",
        " and binds_all",
        "",
        Family.RETURN_OF_PRIMARY,
        lambda scenario: (
            _has(scenario, Action.KILL, Action.KILL_AHEAD)
            and _has(scenario, Action.RECOVERIES_OFF)
            and _is_mariadb(scenario)
            and not _starts_writable(scenario)
            and scenario.agents is Agents.ALL
            and scenario.layout.privileged_clients
        ),
        seed=535,
    ),
    Mutant(
        "promoted-former-primary-fenced",
        f"{_DECIDE}:_calls",
        "WRITERS",
        "(Rule(Row.FENCE_BYPASSED, OTHERS, RESPONDS, [it.takes_writes, it.was_primary], do.fence), *WRITERS)",
        Family.PROMOTION_BY_HAND,
        lambda scenario: _has(scenario, Action.SWITCHOVER),
        seed=1,
    ),
    Mutant(
        "failed-fence-not-repeated",
        f"{_CORE}.cluster.conditions:takes_writes",
        "member.takes_writes",
        "member.takes_writes and (member.role is not Role.DEPOSED or member.has_restarted)",
        Family.RETURN_OF_PRIMARY,
        lambda scenario: _has(scenario, Action.VANISH, Action.CUT_SITE, Action.HANG) and scenario.agents is Agents.NONE,
        seed=6,
    ),
    Mutant(
        "restored-roles-published",
        f"{_DECIDE}:_new_primary",
        "PUBLICATIONS",
        "(Rule(Row.WATCHED, OTHERS, RESPONDS, [it.primary_is_abandoned], None), *PUBLICATIONS)",
        Family.POWER_CUT,
        lambda scenario: (
            _is_mariadb(scenario)
            and scenario.layout.option_file is OptionFile.PER_ROLE
            and _has(scenario, Action.HANG_QUORUM)
            and _has(scenario, Action.KILL, Action.KILL_AHEAD)
            and scenario.events[0].hold_s is None
        ),
        seed=101,
    ),
)
"""Faults that real servers once revealed. Each needs rare circumstances."""
MUTANTS: Final = (*_OF_THE_JUDGE, *_OF_A_READER, *_FORMER)


@cache
def _violations_without_mutant(scenario: Scenario) -> frozenset[Violation]:
    return frozenset(play(scenario).violations)


def search(mutant: Mutant, first_seed: int, most_rounds: int) -> bool:
    """Search for a mutant; print the result, and return whether it was found."""
    for count, scenario in enumerate(itertools.islice(mutant.scenarios(first_seed), most_rounds), start=1):
        with mutant.applied():
            violations = play(scenario).violations.keys()
        if revealing := violations and violations - _violations_without_mutant(scenario):
            print(f"{mutant.name}: {min(revealing)} with seed {scenario.seed} ({count} rounds)", flush=True)
            return True
    print(f"{mutant.name}: not detected in {most_rounds} rounds", flush=True)
    return False


def main() -> int:
    by_name = {mutant.name: mutant for mutant in MUTANTS}
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument("--only", choices=by_name, action="append", help="search for this mutant only")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--rounds", type=int, default=200, help="most rounds for each mutant")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the timeline of one seed with each mutant")
    options = parser.parse_args()
    mutants = [by_name[name] for name in options.only or by_name]
    gc.freeze()  # Otherwise the collection after each round visits every module.
    if options.replay is not None:
        for mutant in mutants:
            with mutant.applied():
                print(mutant.name, play(draw(options.replay, mutant.family)).report(), sep="\n")
        return 0
    if not options.only:
        for mutant in (mutant for mutant in mutants if mutant.seed is None):
            print(f"{mutant.name}: no seed has revealed it yet; --only searches for one")
        mutants = [mutant for mutant in mutants if mutant.seed is not None]
    detected_count = sum(search(mutant, options.first, options.rounds) for mutant in mutants)
    print(f"simulator: {detected_count} of {len(mutants)} planted faults detected, of {len(MUTANTS)} in all")
    return int(detected_count < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
