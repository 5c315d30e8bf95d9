"""A pytest plugin that skips the tests whose prerequisites this machine lacks, and counts them by reason.

Support code raises `MissingPrerequisite` where it needs root or a program, so a test declares nothing. With
`--no-skips`, which CI uses, every skip is a failure, whatever caused it.
"""

from collections import Counter
from collections.abc import Generator

import pytest

from lab.errors import MissingPrerequisite


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the tests that would be skipped")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    yield from _skip_if_missing()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    yield from _skip_if_missing()


def _skip_if_missing() -> Generator[None]:
    try:
        yield
    except Exception as error:
        causes = _leaves(error)
        if all(isinstance(cause, MissingPrerequisite) for cause in causes):
            pytest.skip(str(causes[0]))
        raise


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_forbidden_skip(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_forbidden_skip(collector.config, report)
    return report


def _fail_forbidden_skip(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    # pytest reports an expected failure as skipped too.
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("--no-skips"):
        report.outcome, report.longrepr = "failed", f"--no-skips: {_reason(report)}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reasons = Counter(map(_reason, terminalreporter.stats.get("skipped", ())))
    if reasons:
        terminalreporter.section(f"{reasons.total()} skipped on this machine", yellow=True)
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count:>4}  {reason}")


def _reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    assert isinstance(report.longrepr, tuple)
    return report.longrepr[2].removeprefix("Skipped: ")
