"""`make simulate`: plays the scenarios of many seeds, or replays one."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
import time
from pathlib import Path

from services.ctl.app import load_commands
from tests.faults.claims import Violation
from tests.simulation.healing import needs_operator_without_healing
from tests.simulation.rounds import Outcome, play, shrink
from tests.simulation.scenario import Family, Scenario, draw
from tests.simulation.summary import ENOUGH_ROUNDS, Summary


def _play(scenario: Scenario) -> tuple[Outcome, bool, float]:
    began_s = time.process_time()
    outcome = play(scenario)
    return outcome, needs_operator_without_healing(outcome), time.process_time() - began_s


def _shortest_report(outcome: Outcome, violation: Violation, family: Family | None) -> str:
    replay = f"replay: make simulate REPLAY={outcome.scenario.seed}{f' FAMILY={family}' if family else ''}"
    return f"{shrink(outcome, violation).report(up_to=violation)}\n{replay}\n"


def campaign(seeds: range, family: Family | None, jobs: int, *, shrinks: bool, reports: Path | None) -> int:
    """Play seeds, and show the first round with each kind of violation; return the exit code."""
    summary, cpu_s = Summary(), 0.0
    load_commands()
    gc.freeze()  # Otherwise the collection after each round visits every module.
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for outcome, would_need_operator, round_s in pool.imap(_play, (draw(seed, family) for seed in seeds)):
            if reports is not None and outcome.violations:
                reports.mkdir(parents=True, exist_ok=True)
                (reports / f"{outcome.scenario.seed}.txt").write_text(f"{outcome.report()}\n")
            for violation, evidence in outcome.violations.items():
                is_shown = shrinks and violation not in summary.seeds
                line = f"seed {outcome.scenario.seed} {violation}: {evidence}"
                print(_shortest_report(outcome, violation, family) if is_shown else line, flush=True)
            summary.add(outcome, would_need_operator=would_need_operator)
            cpu_s += round_s
            if summary.round_count % 25 == 0:
                print(f"{summary.round_count} of {len(seeds)} rounds", file=sys.stderr, flush=True)
    missed = list(summary.missed_bounds()) if family is None and len(seeds) >= ENOUGH_ROUNDS else []
    print(f"\n{60 * len(seeds) / cpu_s:.0f} rounds per CPU minute", *summary.lines(), *missed, sep="\n")
    return int(bool(summary.seeds or missed))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of rounds")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--family", type=Family, choices=list(Family), help="only this one; default: all in turn")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--no-shrink", action="store_false", dest="shrinks", help="print one line per violation")
    parser.add_argument("--reports", type=Path, metavar="DIR", help="write the timeline of each failed round there")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the whole timeline of one seed")
    parser.add_argument("--verbose", action="store_true", help="with --replay: add the logs of the services")
    options = parser.parse_args()
    if options.replay is None:
        seeds = range(options.first, options.first + options.seeds)
        return campaign(seeds, options.family, options.jobs, shrinks=options.shrinks, reports=options.reports)
    outcome = play(draw(options.replay, options.family), verbose=options.verbose)
    print(outcome.report(), f"digest {outcome.digest}", sep="\n")
    return int(bool(outcome.violations))


if __name__ == "__main__":
    sys.exit(main())
