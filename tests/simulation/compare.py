"""`make simulate COMPARE=commit`: reports the rounds in which a server gets other operations than at a commit.

This tree chooses the scenarios: its transcripts, and those that it draws for the seeds. The commit plays them in a
checkout of its own, with its own simulator, so a change of the model or of the operator shows as a difference too.
"""

import argparse
import difflib
import gc
import itertools
import json
import multiprocessing
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from benchmarks.checkouts import checkout_of
from tests.simulation.rounds import play
from tests.simulation.scenario import draw
from tests.simulation.transcript import Transcript, masked, paths

_POSITION: Final = re.compile(r"(?<=_LOG_POS = )\d+|(?<=binlog\.)\d+")
_SHOWN_LINES: Final = 6
_WIDTH: Final = 116

Operations = Mapping[str, Sequence[str]]
"""By host."""


def operations_in(transcript: str) -> Operations | None:
    """Return the operations of a round without positions and repetitions; None if the text has an unknown name."""
    try:
        scenario = Transcript.parse(transcript).scenario
    except KeyError, ValueError:
        return None
    return {
        host: [text for text, _ in itertools.groupby(_POSITION.sub("N", masked(text)) for text in operations)]
        for host, operations in play(scenario).operations.items()
    }


def differences(before: Operations, now: Operations) -> Iterator[str]:
    """Yield the first changed operations of each server."""
    for host in sorted({*before, *now}):
        changes = difflib.unified_diff(before.get(host, ()), now.get(host, ()), n=0, lineterm="")
        lines = [line for line in itertools.islice(changes, 2, None) if not line.startswith("@@")]
        yield from (f"  {host}: {line[0]} {line[1:]}"[:_WIDTH] for line in lines[:_SHOWN_LINES])
        if len(lines) > _SHOWN_LINES:
            yield f"  {host}: and {len(lines) - _SHOWN_LINES} more"


def play_all(transcripts: Sequence[str], jobs: int) -> Iterator[Operations | None]:
    gc.freeze()  # Otherwise the collection after each round visits every module.
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap(operations_in, transcripts)


def compare(checkout: Path, rounds: Mapping[str, str], jobs: int) -> int:
    """Print the rounds that differ, each given as a name and a transcript; return the exit code."""
    if not (checkout / "tests/simulation/compare.py").exists():
        raise SystemExit(f"{checkout.name} is too old: its simulator does not record operations")
    print(f"playing {len(rounds)} rounds at {checkout.name}, and then here", file=sys.stderr, flush=True)
    command = (checkout / ".venv/bin/python", "-m", "tests.simulation.compare", "--play", "--jobs", str(jobs))
    transcripts = list(rounds.values())
    earlier = json.loads(subprocess.check_output(command, cwd=checkout, input=json.dumps(transcripts), text=True))
    differing, unknown = [], []
    for name, before, now in zip(rounds, earlier, play_all(transcripts, jobs), strict=True):
        if before is None or now is None:
            unknown.append(name)
        elif lines := list(differences(before, now)):
            differing.append(name)
            print(name, *lines, sep="\n", flush=True)
    if unknown:
        print(f"not compared, because {checkout.name} lacks one of their actions or fields: {', '.join(unknown)}")
    print(f"{len(differing)} of {len(rounds) - len(unknown)} rounds differ", ", ".join(differing), sep="\n")
    return int(bool(differing or unknown))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.compare", description=__doc__)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("--commit", help="the commit to compare with")
    mode.add_argument("--play", action="store_true", help="read transcripts, and write their operations, both as JSON")
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--name", default="", help="a part of the names of the transcripts")
    parser.add_argument("--jobs", type=int, default=2, help="number of processes")
    options = parser.parse_args()
    if options.play:
        print(json.dumps(list(play_all(json.load(sys.stdin), options.jobs))))
        return 0
    rounds = {path.stem: path.read_text() for path in paths() if options.name in path.stem}
    for seed in range(options.first, options.first + options.seeds):
        rounds[f"seed {seed}"] = str(Transcript(draw(seed)))
    return compare(checkout_of(options.commit), rounds, options.jobs)


if __name__ == "__main__":
    sys.exit(main())
