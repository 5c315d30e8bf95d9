"""Runs cells, with one process for each set-up, and prints their results."""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from benchmarks.availability.cells import Cell
from benchmarks.availability.cluster import Setup, installed
from benchmarks.availability.expectations import Record, failures, false_status, must_await_servers
from benchmarks.availability.measure import CELL_ERRORS, has_moved_replica, measure, one_line, save_evidence
from benchmarks.report import progress, report_value
from lab.sites import require_privileges

BENCH: Final = "availability"
_ROW: Final = "{:<88} {:>9} {:>6} {:>4} {:>6} {:>6}  {}"


def run(cells: Sequence[Cell], seed: int, job_count: int) -> int:
    """Run cells on `job_count` clusters at a time; return how many have failed."""
    require_privileges()
    by_setup = defaultdict[Setup, list[Cell]](list)
    for cell in cells:
        by_setup[cell.setup].append(cell)
    progress(_ROW.format(f"{len(cells)} cells of seed {seed}", "outage, s", "errors", "lost", "person", "status", ""))
    with multiprocessing.get_context("spawn").Pool(min(job_count, len(by_setup))) as pool:
        longest_first = sorted(by_setup.values(), key=len, reverse=True)
        failed_count = sum(pool.map(partial(_work, seed=seed), longest_first, chunksize=1))
    progress(f"{failed_count} of {len(cells)} cells have failed")
    return failed_count


def _work(cells: Sequence[Cell], seed: int) -> int:
    pending, failed_count = deque(cells), 0
    while pending:
        failed_count += asyncio.run(_run_on_new_cluster(pending, seed))
    return failed_count


async def _run_on_new_cluster(pending: deque[Cell], seed: int) -> int:
    """Take cells from the queue as long as the cluster heals and keeps its environment; return how many have failed."""
    failed_count, setup = 0, pending[0].setup
    async with contextlib.AsyncExitStack() as cleanup:
        try:
            sites = await cleanup.enter_async_context(installed(setup))
        except CELL_ERRORS as error:
            failed_count = _fail_all(pending, f"the installation has failed: {one_line(error)[-300:]}", seed)
            progress("\n".join(f"    {note}" for note in getattr(error, "__notes__", ())))
            return failed_count
        while pending:
            cell = pending.popleft()
            record = await measure(sites, cell, seed)
            reasons = list(failures(cell, record))
            _report(cell, record, reasons, seed)
            if reasons:
                failed_count += 1
                progress(f"    logs: {await save_evidence(sites, cell, record)}")
            if record.person_needed or (record.primary_changes and setup.ends_with_promotion):
                break
            if setup.deployment.topology and await has_moved_replica(sites):
                break
    return failed_count


def _fail_all(pending: deque[Cell], reason: str, seed: int) -> int:
    """Empty the queue of a set-up that cannot be installed; return the number of its cells."""
    failed_count, now = len(pending), time.time()
    while pending:
        _report(pending.popleft(), Record(now, end_time=now, person_needed=reason), [reason], seed)
    return failed_count


def _report(cell: Cell, record: Record, reasons: Sequence[str], seed: int) -> None:
    is_status_true = not false_status(cell, record)
    report_value(
        BENCH,
        str(cell),
        "write_outage_s",
        record.outage_s,
        seed=seed,
        nodes=cell.setup.node_count,
        errors=len(record.errors),
        lost_writes=record.lost_count,
        person_needed=bool(record.person_needed),
        status_true=is_status_true,
        awaits_servers=must_await_servers(cell),
        failures=reasons,
        duration_s=round(record.end_time - record.start_time),
        load_average=round(os.getloadavg()[0], 1),
    )
    figures = (f"{record.outage_s:.1f}", len(record.errors), record.lost_count)
    answers = ("yes" if record.person_needed else "no", "true" if is_status_true else "false")
    progress(_ROW.format(str(cell), *figures, *answers, "\n    ".join(("FAILED", *reasons)) if reasons else "ok"))
