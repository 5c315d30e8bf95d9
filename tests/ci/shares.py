"""A pytest plugin that selects what one run of CI takes from `make test-full`: the fixed tests, and one share.

The files are divided by their recorded durations. The share of a new file follows from its name, so it moves no other.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final, Self
from zlib import crc32

import pytest

from tests.ci.durations import file_of, read_durations
from tests.ci.steps import StepCoverage

ALWAYS: Final = (
    "tests/simulation/test_transcripts.py",
    "tests/contract/test_contract_compose.py",
    "tests/contract/test_contract_repository.py",
)
CONSENSUS: Final = ("tests/consensus/", "tests/contract/store/", "tests/integration/consensus/")


@dataclass(frozen=True)
class Share:
    """One of `count` shares, numbered from 1."""

    number: int
    count: int

    @classmethod
    def parse(cls, text: str) -> Self:
        number, count = map(int, text.split("/"))
        if not 1 <= number <= count:
            raise ValueError(text)
        return cls(number, count)


def divide_files(durations: Mapping[str, int], count: int) -> dict[str, int]:
    """Return the number of each file's share: the longest file first, each into the share that is shortest so far."""
    totals, numbers = dict.fromkeys(range(1, count + 1), 0), {}
    for name in sorted(durations, key=lambda name: (-durations[name], name)):
        numbers[name] = min(totals, key=totals.__getitem__)
        totals[numbers[name]] += durations[name]
    return numbers


class Selection:
    """Deselects the tests of other shares, and counts them by directory."""

    def __init__(self, share: Share, whole: tuple[str, ...], durations: Mapping[str, int]) -> None:
        self._share = share
        self._whole = whole
        self._numbers = divide_files({name: s for name, s in durations.items() if name not in ALWAYS}, share.count)
        self._left_out: dict[str, int] = {}

    def _takes(self, item: pytest.Item) -> bool:
        name = file_of(item.nodeid)
        number = self._numbers.get(name) or crc32(name.encode()) % self._share.count + 1
        return number == self._share.number or name.startswith(self._whole) or any(item.iter_markers("core"))

    @pytest.hookimpl(trylast=True)  # After `-m` has selected by markers.
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        others = [item for item in items if not self._takes(item)]
        items[:] = filter(self._takes, items)
        config.hook.pytest_deselected(items=others)
        self._left_out = dict(Counter(str(PurePosixPath(file_of(item.nodeid)).parent) for item in others))
        if hasattr(config, "workeroutput"):  # With xdist, only the workers collect.
            config.workeroutput["left_out"] = self._left_out

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: object) -> None:
        self._left_out |= getattr(node, "workeroutput", {}).get("left_out", {})

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"{sum(self._left_out.values())} left out for other shares")
        for directory, count in sorted(self._left_out.items()):
            terminalreporter.line(f"{count:>4}  {directory}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", type=Share.parse, metavar="N/COUNT", help="run the transcripts, the core and one share")
    parser.addoption("--with-consensus", action="store_true", help="with --share: also all tests of consensus")


def pytest_configure(config: pytest.Config) -> None:
    if share := config.getoption("--share"):
        whole = (*ALWAYS, *CONSENSUS) if config.getoption("--with-consensus") else ALWAYS
        config.pluginmanager.register(Selection(share, whole, read_durations(config.rootpath)))
        if not config.option.collectonly:
            config.pluginmanager.register(StepCoverage())
