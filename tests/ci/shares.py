"""A pytest plugin that selects what one run of CI takes from `make test-full`: the fixed tests, and one share.

The share of a test follows from its name, so that a new test moves no other.
"""

import hashlib
from collections import Counter
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Final, Self

import pytest

from tests.ci.steps import StepCoverage

ALWAYS: Final = (
    "tests/simulation/test_transcripts.py",
    "tests/contract/test_contract_compose.py",
    "tests/contract/test_contract_repository.py",
)
CONSENSUS: Final = ("tests/consensus/", "tests/contract/store/", "tests/integration/consensus/")
SPLIT: Final = (
    "tests/integration/agent/",
    "tests/integration/recovery/",
    "tests/integration/suite/",
    "tests/simulation/",
)
"""Here, each test has servers of its own, and files take minutes. Other files stay whole, with their fixtures."""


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

    def __contains__(self, node_id: str) -> bool:
        name = node_id if node_id.startswith(SPLIT) else node_id.partition("::")[0]
        return int.from_bytes(hashlib.sha256(name.encode()).digest()) % self.count + 1 == self.number


class Selection:
    """Deselects the tests of other shares, and counts them by directory."""

    def __init__(self, share: Share, whole: tuple[str, ...]) -> None:
        self._share = share
        self._whole = whole
        self._left_out: dict[str, int] = {}

    def _takes(self, item: pytest.Item) -> bool:
        return item.nodeid in self._share or item.nodeid.startswith(self._whole) or any(item.iter_markers("core"))

    @pytest.hookimpl(trylast=True)  # After `-m` has selected by markers.
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        others = [item for item in items if not self._takes(item)]
        items[:] = filter(self._takes, items)
        config.hook.pytest_deselected(items=others)
        self._left_out = dict(Counter(str(PurePosixPath(item.nodeid.partition("::")[0]).parent) for item in others))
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
        config.pluginmanager.register(Selection(share, whole))
        if not config.option.collectonly:
            config.pluginmanager.register(StepCoverage())
