"""Runs cells, with one process for each set-up, and prints their results."""

import asyncio
import multiprocessing
import os
import time
import traceback
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Final

from benchmarks.availability.cells import Cell
from benchmarks.availability.cluster import Setup, installed
from benchmarks.availability.expectations import Record, failures, false_status, must_await_servers
from benchmarks.availability.measure import has_moved_replica, measure, one_line, save_evidence
from benchmarks.report import progress, report_value
from lab.sites import World, require_privileges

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
        failed_count = sum(pool.map(partial(run_cells, seed=seed), longest_first, chunksize=1))
    progress(f"{failed_count} of {len(cells)} cells have failed")
    return failed_count


def run_cells(
    cells: Sequence[Cell],
    seed: int,
    install: Callable[[Setup], AbstractAsyncContextManager[World]] = installed,
    measure_cell: Callable[[World, Cell, int], Awaitable[Record]] = measure,
) -> int:
    """Run the cells of one set-up; return how many have failed. An exception fails only the cells that it hits."""
    pending, failed, setup = deque(cells), list[Cell](), cells[0].setup

    def fail(cell: Cell, reason: str) -> None:
        failed.append(cell)
        _report(cell, Record(now := time.time(), end_time=now, person_needed=reason), [reason], seed)

    async def run_on_new_cluster() -> None:
        """Take cells from the queue as long as the cluster heals and keeps its environment."""
        async with AsyncExitStack() as cleanup:
            try:
                sites = await cleanup.enter_async_context(install(setup))
            except Exception as error:
                while pending:
                    fail(pending.popleft(), f"the installation has failed: {one_line(error)[-300:]}")
                raise
            while pending:
                cell = pending.popleft()
                try:
                    record = await measure_cell(sites, cell, seed)
                    reasons = list(failures(cell, record))
                except Exception as error:
                    fail(cell, f"the measurement has failed: {one_line(error)[-300:]}")
                    raise
                _report(cell, record, reasons, seed)
                if reasons:
                    failed.append(cell)
                    progress(f"    logs: {await save_evidence(sites, cell, record)}")
                if record.person_needed or (record.primary_changes and setup.ends_with_promotion):
                    break
                if setup.deployment.topology and await has_moved_replica(sites):
                    break

    while pending:
        try:
            asyncio.run(run_on_new_cluster())
        except Exception:  # noqa: BLE001  Each cluster takes at least one cell from the queue, so this loop ends.
            progress(traceback.format_exc())
    return len(failed)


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
        person_needed=bool(record.person_needed) or record.was_rebuilt_on_request,
        status_true=is_status_true,
        awaits_servers=must_await_servers(cell),
        failures=reasons,
        duration_s=round(record.end_time - record.start_time),
        load_average=round(os.getloadavg()[0], 1),
    )
    figures = (f"{record.outage_s:.1f}", len(record.errors), record.lost_count)
    person = "yes" if record.person_needed else "rebuild" if record.was_rebuilt_on_request else "no"
    answers = (person, "true" if is_status_true else "false")
    progress(_ROW.format(str(cell), *figures, *answers, "\n    ".join(("FAILED", *reasons)) if reasons else "ok"))
