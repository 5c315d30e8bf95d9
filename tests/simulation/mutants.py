"""Plants faults in the product, and checks that random seeds find them: part of `make mutants`.

A mutant is one replacement in the source of one function. A seed reveals it if it has a violation with the mutant that
it does not have without. The recorded seed is tried first, then other seeds of its circumstance. For the mutants that
are left, one campaign finds the seeds in which they differ from the product (see `mutation.py`), and only these are
replayed. A mutant that differs in no round lacks its circumstances; one that differs without a violation is harmless,
or the checker is blind.
"""

import argparse
import gc
import itertools
import json
import multiprocessing
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from multiprocessing.pool import Pool
from pathlib import Path
from typing import Final

from lab.sites import OptionFile
from services.ctl.app import load_commands
from services.shared.topology.server import Flavor
from tests.faults.claims import Violation
from tests.faults.plan import Action, Agents, Policy
from tests.simulation.mutation import Mutant, Reach, Watch
from tests.simulation.rounds import play
from tests.simulation.scenario import Day, Family, Scenario, draw
from tests.simulation.summary import ENOUGH_ROUNDS

_CORE: Final = "services.recovery.core"
_DECIDE: Final = f"{_CORE}.rules.decide"


def _has(scenario: Scenario, *actions: Action) -> bool:
    """Return whether a scenario has one of these actions."""
    return any(event.fault.action in actions for event in scenario.events)


def _starts_writable(scenario: Scenario) -> bool:
    return scenario.layout.option_file is not OptionFile.ALL_READ_ONLY


def _promotes_former_primary(scenario: Scenario) -> bool:
    """Return whether a pair completes a switchover before its promotion by hand, which no failover can precede."""
    is_pair = scenario.layout.topology.count("@") == 2
    is_refused = scenario.policy is Policy.FENCE and scenario.agents is Agents.NONE
    return is_pair and is_refused and _has(scenario, Action.SWITCHOVER) and scenario.events[1].pause_s > 2


def _is_mariadb(scenario: Scenario) -> bool:
    return scenario.layout.flavor is Flavor.MARIADB


_OF_THE_JUDGE: Final = (
    Mutant(
        "lossless-accepts-unknown",
        f"{_CORE}.safety.loss_rule:check_loss",
        "loss.state is not LossState.PROVEN_NONE",
        "loss.state is LossState.BOUNDED",
    ),
    Mutant(
        "fence-not-required",
        f"{_CORE}.safety.single_writer:_find_waiver_for_failed",
        "if situation.policy.fence_required:",
        "if False:",
    ),
    Mutant(
        "failover-never-starts",
        f"{_CORE}.rules.decision.gates:_check_actionable",
        "(finding.actionable and kind is not None)",
        "(finding.actionable and kind not in (None, RecoveryKind.DEAD_PRIMARY))",
    ),
)
"""Faults that a checker passes if it trusts the product."""
_OF_A_READER: Final = (
    Mutant(
        "required-fence-waived-for-silent-primary",
        f"{_CORE}.safety.single_writer:_find_waiver_for_failed",
        "if situation.policy.fence_required:",
        "if situation.policy.fence_required and state not in (State.SILENT, State.UNREAD):",
    ),
    Mutant(
        "maybe-promoted-trusted-by-old-reading",
        f"{_CORE}.safety.single_writer:_why_it_may_write",
        "in situation.maybe_promoted:",
        "in situation.maybe_promoted and not member.read_only:",
    ),
    Mutant(
        "replica-wait-counted-from-failure-only",
        f"{_CORE}.safety.loss_rule:why_wait_for_replicas",
        "max(failure_time, start_time(candidate) or failure_time)",
        "failure_time",
    ),
    Mutant(
        "semi-sync-quorum-off-by-one",
        f"{_CORE}.safety.loss_bounds:_why_too_few_read",
        "unread_count < _get_wait_count(primary)",
        "unread_count <= _get_wait_count(primary)",
    ),
    Mutant(
        "restarted-acknowledger-counts-as-read",
        f"{_CORE}.safety.loss_bounds:_has_all_it_acknowledged",
        "_has_kept_running(replica, failed, now)",
        "replica.responds",
    ),
    Mutant(
        "bounded-rule-accepts-unknown-loss",
        f"{_CORE}.safety.loss_rule:check_loss",
        "is not LossRule.BOUNDED:",
        "is not LossRule.BOUNDED or (loss.state is LossState.UNKNOWN and not loss.gtid_set):",
    ),
    Mutant(
        "fence-ends-semi-sync-wait-first",
        f"{_CORE}.model.steps.fence:fence_operations",
        "SetOfflineMode(True), SetReadOnly(True), KillSessions(), SetSemiSync(source=False)",
        "SetSemiSync(source=False), SetOfflineMode(True), SetReadOnly(True), KillSessions()",
    ),
    Mutant(
        "lifted-fence-not-renewed",
        f"{_CORE}.rules.conditions:takes_writes",
        "member.takes_writes",
        "member.takes_writes and (member.is_read_only or member.role not in (Role.DIVERGED, Role.COPYING))",
    ),
    Mutant(
        "unanswered-fence-counts-as-done",
        f"{_CORE}.model.cluster.situation:Situation.is_fenced",
        "and self.fence.done",
        "and (self.fence.done or not (self.fence.dead or isinstance(self.fence, FenceResult)))",
    ),
    Mutant(
        "observers-gate-skips-failovers",
        f"{_CORE}.rules.decision.registry_gates:check_observers",
        "if not finding.actionable:",
        "if not finding.actionable or finding.procedure is None:",
    ),
    Mutant(
        "any-recovery-counts-as-flapping",
        f"{_CORE}.rules.decision.earlier_recoveries:check_cooldown",
        "recovery.starts_cooldown\n",
        "(recovery.starts_cooldown or recovery.successor == finding.instance)\n",
    ),
    Mutant(
        "back-off-blocks-other-procedures",
        f"{_CORE}.rules.decision.earlier_recoveries:check_back_off",
        "member.failed_kind is finding.recovery",
        "member.failed_kind is not None",
    ),
    Mutant(
        "hold-overrides-lost-lease",
        f"{_CORE}.procedures.engine.lease:why_statement_refused",
        "    loss_reason = why_lease_lost(",
        "    if hold_until_ns is not None and now_ns + timeout_ns < hold_until_ns:\n"
        '        return ""\n    loss_reason = why_lease_lost(',
    ),
    Mutant(
        "failover-apply-ignores-progress",
        f"{_CORE}.model.steps.applier:ApplierCommand.begin",
        "catch_up_timeout is None and",
        "catch_up_timeout is not None and",
    ),
    Mutant(
        "drain-counts-leaving-acknowledgers",
        f"{_CORE}.procedures.planned_work.drains:_why_too_few_acknowledgers",
        " and replica.key not in leaving for replica in acknowledgers",
        " for replica in acknowledgers",
    ),
)
"""Faults in the guards, proofs, fences, gates, the lease and the drain, by a reader who had not seen the checker."""
_OF_A_SECOND_READER: Final = (
    Mutant(
        "replica-wait-starts-too-early",
        f"{_CORE}.safety.loss_rule:why_wait_for_replicas",
        "max(failure_time,",
        "min(failure_time,",
    ),
    Mutant(
        "restart-of-replica-ignored",
        f"{_CORE}.safety.loss_bounds:_has_kept_running",
        "now - failed.reading.last_seen_time",
        "timedelta()",
    ),
    Mutant("short-timeout-proves", f"{_CORE}.safety.loss:_why_unproven", "timeout < NO_FALLBACK", "not timeout"),
    Mutant(
        "failed-attempt-counts-as-flapping",
        f"{_CORE}.model.recovery:Recovery.starts_cooldown",
        " and self.state.succeeded",
        "",
    ),
)
"""The same by another reader, after the draws were written."""
_FORMER: Final = (
    Mutant(
        "restarted-primary-not-fenced",
        f"{_CORE}.rules.effects:fence_server",
        "yield ",
        "if row is not Row.RESTART_IN_A_SPLIT_BRAIN:\n        yield ",
        Family.ANY,  # While the nodes run, they adopt the promoted server before the primary restarts.
        lambda scenario: _starts_writable(scenario) and scenario.events[0].fault.action is Action.PROMOTE_WITHOUT_NODES,
    ),
    Mutant(
        "port-opens-at-read-only",
        "services.recovery.core.model.servers.agents:choose_port_rule",
        "not server.is_fenced",
        "not server.is_read_only",
        Family.RETURN_OF_PRIMARY,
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
        f"{_DECIDE}:_generate_calls",
        "WRITERS",
        """Table("", replace(WRITERS.rules[-1], roles=tuple(Role), conditions=WRITERS.rules[-1].conditions[::2]),"""
        " *WRITERS.rules[:-1])",
        Family.PROMOTION_BY_HAND,
        _promotes_former_primary,
    ),
    Mutant(
        "failed-fence-not-repeated",
        f"{_CORE}.rules.conditions:takes_writes",
        "member.takes_writes",
        "member.takes_writes and (member.role is not Role.DEPOSED or member.has_restarted)",
        Family.RETURN_OF_PRIMARY,
        lambda scenario: _has(scenario, Action.VANISH, Action.CUT_SITE, Action.HANG) and scenario.agents is Agents.NONE,
    ),
    Mutant(
        "restored-roles-published",
        f"{_DECIDE}:_find_new_primary",
        "PUBLICATIONS",
        """Table("", replace(PUBLICATIONS.rules[1], roles=tuple(Role),"""
        " conditions=PUBLICATIONS.rules[1].conditions[1:]), *PUBLICATIONS.rules[::2])",
        Family.POWER_CUT,
        lambda scenario: (
            _is_mariadb(scenario)
            and scenario.layout.option_file is OptionFile.PER_ROLE
            and _has(scenario, Action.HANG_QUORUM)
            and _has(scenario, Action.KILL, Action.KILL_AHEAD)
            and scenario.events[0].hold_s is None
        ),
    ),
)
"""Faults that real servers once revealed. Each needs rare circumstances."""
_CONFIGURE: Final = "services.recovery.execute.configure"
_WRONG_ORDERS: Final = (
    Mutant(
        "release-before-degraded",
        f"{_CORE}.model.steps.command:Command.list_effects",
        "step.is_first_entry and step.get_operations(Degrade)",
        "step.state is StepState.DONE and step.get_operations(Degrade)",
        Family.DEGRADATION,
    ),
    Mutant(
        "older-sessions-not-killed",
        "services.recovery.execute.session:Session.take",
        "if self._taken:",
        "if True:",
        Family.DEGRADATION,
        lambda scenario: _has(scenario, Action.PAUSE_NODE),
    ),
    Mutant(
        "in-sync-by-gtid-executed",
        f"{_CONFIGURE}:_await_receipt",
        "has_received(reading, primary, log_end)",
        "reading.executed_gtid_set == work.read().executed_gtid_set",
        Family.DEGRADATION,
        lambda scenario: _has(scenario, Action.LARGE_COMMIT) and not _is_mariadb(scenario),
    ),
    Mutant(
        "in-sync-without-position",
        f"{_CONFIGURE}:_confirm_in_sync",
        "_await_receipt(work, ending.replicas)",
        "pass",
        Family.DEGRADATION,
        lambda scenario: _has(scenario, Action.LARGE_COMMIT),
    ),
)
"""Plausible orders of the steps that begin and end a degradation, each of which can lose a write."""
_OUTDATED_PROOFS: Final = (
    Mutant(
        "completed-commits-count-as-waiting",
        "services.shared.mysql.commit_waits:committed_position",
        "int(offset))",
        "0)",
        Family.DEGRADATION,
        lambda scenario: _has(scenario, Action.RESTART_REPLICATION) and _is_mariadb(scenario),
    ),
    Mutant(
        "restored-record-is-ignored",
        "services.recovery.controller.node:RecoveryNode.cluster",
        "state.restored.get(cluster_id)",
        "None",
        Family.DEGRADATION,
        lambda scenario: _has(scenario, Action.RESTORE_GROUP),
    ),
)
"""Ways to trust a proof by semi-sync that has been interrupted."""
MUTANTS: Final = (*_WRONG_ORDERS, *_OUTDATED_PROOFS, *_OF_THE_JUDGE, *_OF_A_READER, *_OF_A_SECOND_READER, *_FORMER)

_PLANNER: Final = f"{_CORE}.procedures.promotion.failover_plan:_plan_promotion_of"
OF_THE_PLANNER: Final = (
    Mutant(
        "planner-takes-unknown-loss-for-none",
        _PLANNER,
        "estimate_loss(situation, successor, chosen.gtids)",
        "replace(stated := estimate_loss(situation, successor, chosen.gtids), state=type(stated.state).PROVEN_NONE)",
    ),
    Mutant("planner-accepts-any-loss", _PLANNER, "check_failover_loss(situation, successor, loss)", "None"),
)
"""Faults that the guard must render harmless; `test_simulation.py` checks that."""
BLIND_GUARD: Final = Mutant(
    "blind-guard",
    f"{_CORE}.safety.guards:_why_loss_forbidden",
    "successor = _as_replica(successor, frozen)",
    'return ""',
)

SEEDS: Final = Path(__file__).with_name("mutant_seeds.json")
"""The seed that has revealed each mutant. One that is not listed is a known gap of the simulator."""

_BATCH: Final = 25
"""One turn of all families."""

Play = tuple[frozenset[Violation], Mapping[str, Reach]]
"""The violations of a round without a mutant, and the mutants that would have differed in it."""


def _scenario(seed: int, family: Family | None = None) -> Scenario:
    """Return the rare round of a seed with every check, so that a repair counts which only the mutant leaves undone."""
    return draw(seed, family, Day.SCRIPTED)


@cache
def _watch() -> Watch:
    return Watch(mutant for mutant in MUTANTS if mutant.family is None)


def _play_watched(seed: int) -> Play:
    with _watch().installed():
        return frozenset(play(_scenario(seed)).violations), _watch().reaches


def reveals(mutant: Mutant, seed: int, known: frozenset[Violation] | None = None) -> Violation | None:
    """Return a violation that a seed has only with a mutant; `known` are those without it, None = not played yet."""
    scenario = _scenario(seed, mutant.family)
    with mutant.applied():
        violations = play(scenario).violations.keys()
    if violations and known is None:
        known = frozenset(play(scenario).violations)
    return min(violations - (known or frozenset()), default=None)


def candidates(mutant: Mutant, plays: Mapping[int, Play]) -> list[int]:
    """Return the seeds in which a mutant differs. Those come first in which it acts."""
    reaches = {seed: reach for seed, (_, reached) in plays.items() if (reach := reached.get(mutant.name))}
    return sorted(reaches, key=lambda seed: (-reaches[seed], _scenario(seed).layout.name == "drawn"))


def _search(task: tuple[int, Sequence[tuple[int, frozenset[Violation] | None]]]) -> int | None:
    """Return the first seed that reveals the mutant at a place; each seed comes with its known violations."""
    mutant, seeds = MUTANTS[task[0]], task[1]
    for count, (seed, known) in enumerate(seeds, start=1):
        if violation := reveals(mutant, seed, known):
            print(f"{mutant.name}: {violation} with seed {seed} ({count} rounds)", flush=True)
            return seed
    print(f"{mutant.name}: not detected in {len(seeds)} rounds", flush=True)
    return None


def _likely_seeds(mutant: Mutant, hint: int | None, most: int) -> list[int]:
    """Return the first seeds with the circumstances that a mutant names, or else with those of its former seed."""
    if mutant.family is not None:
        own = (seed for seed in itertools.count() if mutant.may_occur_in(_scenario(seed, mutant.family)))
        return list(itertools.islice(own, most))
    if hint is None or (name := _scenario(hint).layout.name) == "drawn":
        return []
    return [seed for seed in range(3 * ENOUGH_ROUNDS) if seed != hint and _scenario(seed).layout.name == name][:most]


def search(mutants: Sequence[Mutant], recorded: Mapping[str, int], pool: Pool, most_replays: int) -> dict[str, int]:
    """Return a seed for each mutant that one reveals: the recorded one, a similar one, or one from a campaign."""

    def run(seeds: Mapping[Mutant, Sequence[tuple[int, frozenset[Violation] | None]]]) -> dict[str, int]:
        results = pool.imap(_search, [(MUTANTS.index(mutant), own) for mutant, own in seeds.items()])
        return {mutant.name: seed for mutant, seed in zip(seeds, results, strict=True) if seed is not None}

    revealed = run({mutant: [(recorded[mutant.name], None)] for mutant in mutants if mutant.name in recorded})
    missed = [mutant for mutant in mutants if mutant.name not in revealed]
    hinted = {mutant: _likely_seeds(mutant, recorded.get(mutant.name), most_replays) for mutant in missed}
    revealed |= run({mutant: [(seed, None) for seed in seeds] for mutant, seeds in hinted.items() if seeds})
    for first in range(0, ENOUGH_ROUNDS, _BATCH):
        if not (missed := [mutant for mutant in missed if mutant.name not in revealed and mutant.family is None]):
            break
        seeds = range(first, first + _BATCH)
        plays = dict(zip(seeds, pool.imap(_play_watched, seeds), strict=True))
        replays = {}
        for mutant in missed:
            differing = candidates(mutant, plays)
            print(f"{mutant.name}: differs in {len(differing)} of the seeds {first} to {seeds[-1]}", flush=True)
            replays[mutant] = [
                (seed, plays[seed][0]) for seed in differing[: 1 + most_replays * _BATCH // ENOUGH_ROUNDS]
            ]
        revealed |= run(replays)
    return revealed


def main() -> int:
    by_name = {mutant.name: mutant for mutant in MUTANTS}
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument("--only", choices=by_name, action="append", help="search for this mutant only")
    parser.add_argument("--record", action="store_true", help=f"also search for the known gaps, and write {SEEDS.name}")
    parser.add_argument("--rounds", type=int, default=40, help="most replays for each mutant")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the timeline of one seed with each mutant")
    options = parser.parse_args()
    mutants, recorded = [by_name[name] for name in options.only or by_name], json.loads(SEEDS.read_text())
    load_commands()
    gc.freeze()  # Otherwise the collection after each round visits every module.
    if options.replay is not None:
        for mutant in mutants:
            with mutant.applied():
                print(mutant.name, play(_scenario(options.replay, mutant.family)).report(), sep="\n")
        return 0
    if not (options.only or options.record):
        for mutant in (mutant for mutant in mutants if mutant.name not in recorded):
            print(f"{mutant.name}: no seed has revealed it yet; --only searches for one")
        mutants = [mutant for mutant in mutants if mutant.name in recorded]
    with multiprocessing.get_context("fork").Pool(options.jobs) as pool:
        revealed = search(mutants, recorded, pool, options.rounds)
    if options.record:
        others = {name: seed for name, seed in recorded.items() if name in by_name and by_name[name] not in mutants}
        SEEDS.write_text(json.dumps(others | revealed, indent=2, sort_keys=True) + "\n")
    elif revealed.items() - recorded.items():
        print("some seeds are new: `make mutant-seeds` records them")
    print(f"simulator: {len(revealed)} of {len(mutants)} planted faults detected, of {len(MUTANTS)} in all")
    return int(len(revealed) < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
