"""Random faults on real servers, round after round.

`python -m tests.faults --minutes M` goes on for so long, `--rounds N` for so many rounds; `--replay SEED` or
`--replay FIRST-LAST` repeats rounds on a new cluster. `--soak` keeps the named clusters for the whole time, side by
side, and checks them for linearizability. Ends with 1 if anything is wrong.
"""

import argparse
import asyncio
import contextlib
import math
import os
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from lab.errors import MissingPrerequisite
from lab.sites import Layout, require_privileges
from tests.faults.campaign import run_rounds
from tests.faults.outcome import Outcome, soak_summary, summary
from tests.faults.plan import SOAK_LAYOUTS, Plan, draw_soak, series

_ENDLESS: Final = 100_000


def _clusters(options: argparse.Namespace) -> Iterator[tuple[Layout, Iterable[Plan]]]:
    seeds, agents = range(options.seed, options.seed + options.rounds), bool(options.agents)
    if options.soak:
        return ((SOAK_LAYOUTS[name], (draw_soak(seed, agents=agents) for seed in seeds)) for name in options.soak)
    return series(seeds, agents=agents)


async def _run(options: argparse.Namespace, outcomes: list[Outcome]) -> None:
    """Run the rounds and collect their outcomes; SIGTERM cleans up, as an interrupt does."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    loop.set_default_executor(ThreadPoolExecutor(8 * options.jobs))
    deadline = time.monotonic() + options.minutes * 60
    clusters = _clusters(options)

    async def work() -> None:
        for layout, plans in clusters:
            async with contextlib.aclosing(run_rounds(layout, plans, keep_logs=True)) as rounds:
                async for outcome in rounds:
                    outcomes.append(outcome)
                    detailed = options.replay or outcome.failed or outcome.abandoned
                    print(outcome.report if detailed else outcome.headline, flush=True)
                    if time.monotonic() > deadline:
                        return

    async with asyncio.TaskGroup() as jobs:
        for _ in range(options.jobs):
            jobs.create_task(work())


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults")
    parser.add_argument("--minutes", type=float, default=math.inf, help="how long, at most")
    parser.add_argument("--rounds", type=int, default=_ENDLESS, help="how many, at most")
    parser.add_argument("--seed", type=int, default=0, help="of the first round; each further one has the next")
    parser.add_argument("--jobs", type=int, default=1, help="clusters side by side")
    parser.add_argument("--agents", type=int, default=1, help="0: no round has agents")
    parser.add_argument("--replay", default="", help="seed of a round to repeat, or FIRST-LAST")
    parser.add_argument("--soak", nargs="+", choices=SOAK_LAYOUTS, default=(), help="clusters of a soak test")
    options = parser.parse_args()
    options.jobs = len(options.soak) or options.jobs
    if options.replay:
        first, _, last = options.replay.partition("-")
        options.seed, options.rounds = int(first), int(last or first) - int(first) + 1
    elif options.minutes == math.inf and options.rounds == _ENDLESS:
        parser.error("say when to end: --minutes or --rounds")
    return options


def main() -> int:
    """Run rounds until enough was done; print what is wrong, and what was covered."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    options, start = _options(), time.monotonic()
    try:
        require_privileges()
    except MissingPrerequisite as error:
        print(error, file=sys.stderr)
        return 2
    outcomes: list[Outcome] = []
    try:
        asyncio.run(_run(options, outcomes))
    except KeyboardInterrupt, asyncio.CancelledError:
        return 130
    finally:
        for name in options.soak:
            if rounds := [outcome for outcome in outcomes if outcome.layout.name == name]:
                print(soak_summary(rounds))
        print(summary(outcomes, time.monotonic() - start))
    return 1 if any(outcome.failed for outcome in outcomes) else 0


if __name__ == "__main__":
    sys.exit(main())
