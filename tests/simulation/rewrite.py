"""`make transcripts`: plays transcripts and rewrites their expected output, or makes one of a failed seed."""

import argparse
import gc
import multiprocessing
import sys
from copy import replace
from pathlib import Path

from tests.simulation.rounds import play, shrink
from tests.simulation.scenario import Day, draw
from tests.simulation.transcript import DIRECTORY, Transcript, output_of, paths, rounded


def rewrite(path: Path) -> tuple[bool, list[str]]:
    """Store the present output of a transcript; return whether it has changed, and what a rewrite cannot mend."""
    transcript = Transcript.parse(before := path.read_text())
    outcome = transcript.play()
    path.write_text(after := str(replace(transcript, output=output_of(outcome))))
    known, violations = transcript.known_faults, outcome.violations
    problems = [f"{violation}: {evidence}" for violation, evidence in violations.items() if violation not in known]
    problems += (f"{violation} is gone; remove its `xfail`" for violation in known if violation not in violations)
    if missed := transcript.missed_milestone(outcome):
        problems.append(f"it no longer reaches `{missed}`; adjust its events")
    return after != before, problems


def transcript_of(seed: int, day: Day | None) -> Transcript:
    """Return the round of a seed, reduced to what its first violation needs, with each violation as a known fault."""
    outcome = play(draw(seed, day=day))
    if violation := next(iter(outcome.violations), None):
        outcome = shrink(outcome, violation)
    if (readable := play(rounded(outcome.scenario))).violations.keys() == outcome.violations.keys():
        outcome = readable
    known_faults = {violation: evidence.splitlines()[-1] for violation, evidence in outcome.violations.items()}
    return Transcript(outcome.scenario, "", known_faults, output_of(outcome))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.rewrite", description=__doc__)
    parser.add_argument("--name", default="", help="a part of the names of the transcripts; with --seed, the new name")
    parser.add_argument("--seed", type=int, help="write a new transcript")
    parser.add_argument("--day", type=Day, choices=list(Day), help="with --seed: its class; default: its own")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    options = parser.parse_args()
    gc.freeze()  # Otherwise the collection after each round visits every module.
    if options.seed is not None:
        path = DIRECTORY / f"{options.name or f'seed_{options.seed}'}.txt"
        path.write_text(str(transcript_of(options.seed, options.day)))
        print(f"wrote {path}")
        return 0
    chosen, changed_count, failed_count = [path for path in paths() if options.name in path.stem], 0, 0
    with multiprocessing.get_context("fork").Pool(options.jobs) as pool:
        for path, (has_changed, problems) in zip(chosen, pool.imap(rewrite, chosen), strict=True):
            for line in [*["rewritten"] * has_changed, *problems]:
                print(f"{path.stem}: {line}", flush=True)
            changed_count += has_changed
            failed_count += bool(problems)
    print(f"{len(chosen)} transcripts, {changed_count} rewritten, {failed_count} failed")
    return int(bool(failed_count or not chosen))


if __name__ == "__main__":
    sys.exit(main())
