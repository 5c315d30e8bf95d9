"""Runs the cells that the variables select."""

import os
import sys

from benchmarks.availability.cells import selected_cells
from benchmarks.availability.runner import run
from benchmarks.report import EXIT_TARGET_MISSED

if __name__ == "__main__":
    seed = int(os.environ.get("SEED") or 1)
    try:
        cells = selected_cells(seed, (os.environ.get("CELLS") or "*").split(","))
    except ValueError as error:
        sys.exit(str(error))
    if run(cells, seed, int(os.environ.get("JOBS") or 2)):
        sys.exit(EXIT_TARGET_MISSED)
