"""`make simulate`: plays the scenarios of many seeds, or replays one."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import sys
import time
from collections import defaultdict
from pathlib import Path

from tests.faults.claims import Violation
from tests.simulation.coverage import Coverage
from tests.simulation.rounds import Outcome, play, shrink
from tests.simulation.scenario import draw

_SHOWN_SEEDS = 12


def _play_seed(seed: int) -> tuple[Outcome, float]:
    began_s = time.process_time()
    return play(draw(seed)), time.process_time() - began_s


def _shortest_report(outcome: Outcome, violation: Violation) -> str:
    replay = f"replay: make simulate REPLAY={outcome.scenario.seed}"
    return f"{shrink(outcome, violation).report(up_to=violation)}\n{replay}\n"


def campaign(seeds: range, jobs: int, *, shrinks: bool, reports: Path | None) -> int:
    """Play seeds, and show the first round with each kind of violation; return the exit code."""
    failed: defaultdict[Violation, list[int]] = defaultdict(list)
    coverage, cpu_s = Coverage(), 0.0
    gc.freeze()  # Otherwise the collection after each round visits every module.
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for count, (outcome, round_s) in enumerate(pool.imap(_play_seed, seeds), start=1):
            coverage.counts += outcome.coverage.counts
            cpu_s += round_s
            if reports is not None and outcome.violations:
                reports.mkdir(parents=True, exist_ok=True)
                (reports / f"{outcome.scenario.seed}.txt").write_text(f"{outcome.report()}\n")
            for violation, evidence in outcome.violations.items():
                is_shown = shrinks and violation not in failed
                line = f"seed {outcome.scenario.seed} {violation}: {evidence}"
                print(_shortest_report(outcome, violation) if is_shown else line, flush=True)
                failed[violation].append(outcome.scenario.seed)
            if count % 25 == 0:
                print(f"{count} of {len(seeds)} rounds", file=sys.stderr, flush=True)
    print("", *coverage.lines(), sep="\n")
    failed_count = len({seed for of_kind in failed.values() for seed in of_kind})
    print(f"\n{len(seeds)} rounds, {60 * len(seeds) / cpu_s:.0f} per CPU minute; {failed_count} with a violation")
    for violation, of_kind in sorted(failed.items()):
        print(f"{violation}: {len(of_kind)} (seeds {' '.join(map(str, of_kind[:_SHOWN_SEEDS]))})")
    return int(bool(failed))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of rounds")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    parser.add_argument("--no-shrink", action="store_false", dest="shrinks", help="print one line per violation")
    parser.add_argument("--reports", type=Path, metavar="DIR", help="write the timeline of each failed round there")
    parser.add_argument("--replay", type=int, metavar="SEED", help="print the whole timeline of one seed")
    parser.add_argument("--verbose", action="store_true", help="with --replay: add the logs of the services")
    options = parser.parse_args()
    if options.replay is None:
        seeds = range(options.first, options.first + options.seeds)
        return campaign(seeds, options.jobs, shrinks=options.shrinks, reports=options.reports)
    outcome = play(draw(options.replay), verbose=options.verbose)
    print(outcome.report(), f"digest {outcome.digest}", sep="\n")
    return int(bool(outcome.violations))


if __name__ == "__main__":
    sys.exit(main())
