"""Draws the charts of the benchmarks page from the output of `make benchmarks`: `make charts`."""

from collections.abc import Mapping
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from docs.reference.benchmarks import outage_series


def draw_bars(series: Mapping[str, Mapping[str, tuple[float, float, float]]], unit: str, file: Path) -> None:
    """Draw a bar for the median of each case, with a line from its minimum to its maximum.

    Args:
        series: Name in the legend -> case -> minimum, median and maximum.
    """
    cases = list(dict.fromkeys(case for figures in series.values() for case in figures))
    figure = Figure(figsize=(8.5, 1.1 + 0.7 * len(cases)), layout="constrained")
    axes, height = figure.subplots(), 0.8 / len(series)
    for number, (name, figures) in enumerate(series.items()):
        rows = [cases.index(case) - 0.4 + (number + 0.5) * height for case in figures]
        minima, medians, maxima = zip(*figures.values(), strict=True)
        axes.barh(rows, medians, height, label=name)
        axes.hlines(rows, minima, maxima, color="black", linewidth=1)
    axes.set_yticks(range(len(cases)), cases)
    axes.invert_yaxis()
    axes.set_xlabel(unit)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper right", ncols=len(series), frameon=False)
    with rc_context({"svg.hashsalt": "primacy", "svg.fonttype": "none"}):  # Equal figures give an equal file.
        figure.savefig(file, metadata={"Date": None})


if __name__ == "__main__":
    for fault in ("kill", "vanish"):
        draw_bars(outage_series(fault), "write outage, ms", Path(__file__).with_name(f"outage-{fault}.svg"))
