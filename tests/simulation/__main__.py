"""`make simulate`: plays the scenarios of many seeds, or replays one."""

import argparse
import gc
import multiprocessing
import sys
import time
from pathlib import Path

from services.ctl.app import load_commands
from tests.faults.claims import Violation
from tests.simulation.rounds import Outcome, play, shrink
from tests.simulation.scenario import Day, Family, Scenario, draw
from tests.simulation.summary import ENOUGH_ROUNDS, Summary


def _play(scenario: Scenario) -> tuple[Outcome, float]:
    began_s = time.process_time()
    outcome = play(scenario)
    return outcome, time.process_time() - began_s


def _shortest_report(outcome: Outcome, violation: Violation, family: Family | None) -> str:
    day = outcome.scenario.day
    replay = f"replay: make simulate REPLAY={outcome.scenario.seed} {f'FAMILY={family} ' if family else ''}DAY={day}"
    return f"{shrink(outcome, violation).report(up_to=violation)}\n{replay}\n"


def campaign(
    seeds: range, family: Family | None, day: Day | None, jobs: int, *, shrinks: bool, reports: Path | None
) -> int:
    """Play seeds, and show the first round with each kind of violation; return the exit code."""
    summaries, cpu_s = {kind: Summary(kind) for kind in Day}, 0.0
    load_commands()
    gc.freeze()  # Otherwise the collection after each round visits every module.
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        played = pool.imap(_play, (draw(seed, family, day) for seed in seeds))
        for count, (outcome, round_s) in enumerate(played, start=1):
            summary = summaries[outcome.scenario.day]
            if reports is not None and outcome.violations:
                reports.mkdir(parents=True, exist_ok=True)
                (reports / f"{outcome.scenario.seed}.txt").write_text(f"{outcome.report()}\n")
            for violation, evidence in outcome.violations.items():
                is_shown = shrinks and violation not in summary.seeds
                line = f"seed {outcome.scenario.seed} ({summary.day}) {violation}: {evidence}"
                print(_shortest_report(outcome, violation, family) if is_shown else line, flush=True)
            summary.add(outcome)
            cpu_s += round_s
            if count % 25 == 0:
                print(f"{count} of {len(seeds)} rounds", file=sys.stderr, flush=True)
    # If half of the seeds are months, chance decides which circumstances have their turn, so more seeds are needed.
    has_enough = family is None and summaries[Day.RARE].round_count >= ENOUGH_ROUNDS * (1 if day else 2)
    missed = list(summaries[Day.RARE].missed_bounds()) if has_enough else []
    results = [summary for summary in summaries.values() if summary.round_count]
    lines = [line for part in (Summary.reach, Summary.lines) for summary in results for line in part(summary)]
    print(f"\n{60 * len(seeds) / cpu_s:.0f} rounds per CPU minute", *lines, *missed, sep="\n")
    return int(bool(missed) or any(summary.seeds for summary in results))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of rounds")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--family", type=Family, choices=list(Family), help="only rare rounds of this family")
    parser.add_argument("--day", type=Day, choices=list(Day), help="this class for every seed; default: its own")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--no-shrink", action="store_false", dest="shrinks", help="print one line per violation")
    parser.add_argument("--reports", type=Path, metavar="DIR", help="write the timeline of each failed round there")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the whole timeline of one seed")
    parser.add_argument("--verbose", action="store_true", help="with --replay: add the logs of the services")
    options = parser.parse_args()
    if options.replay is None:
        seeds = range(options.first, options.first + options.seeds)
        return campaign(
            seeds, options.family, options.day, options.jobs, shrinks=options.shrinks, reports=options.reports
        )
    outcome = play(draw(options.replay, options.family, options.day), verbose=options.verbose)
    print(outcome.report(), f"digest {outcome.digest}", sep="\n")
    return int(bool(outcome.violations))


if __name__ == "__main__":
    sys.exit(main())
