"""Removes each condition of each row of the decision once, and checks that a test fails: part of `make mutants`."""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from _pytest.runner import runtestprotocol

from services.recovery.core.model.cluster.member import Member
from services.recovery.core.rules.decision.decision import DecisionInput, Row
from services.recovery.core.rules.rules import TABLES, Condition, Rule
from tests.simulation.guard_mutants import BARE_PYTEST


def _passes(test: pytest.Item) -> bool:
    return not any(report.failed for report in runtestprotocol(test, log=False, nextitem=None))


@contextmanager
def _without(rule: Rule[Any], condition: Condition) -> Iterator[None]:
    complete = list(rule.conditions)
    rule.conditions.remove(condition)
    try:
        yield
    finally:
        rule.conditions[:] = complete


class Mutations:
    """A plugin of pytest. It runs each test once, and for a mutant only those in which its condition was false."""

    def __init__(self) -> None:
        self._rules: list[Rule[Any]] = [rule for table in TABLES for rule in table.rules]
        self._false: set[tuple[Row, Condition]] = set()
        self.count = sum(len(rule.conditions) for rule in self._rules)
        self.detected_count = 0

    def _watched(self, row: Row, condition: Condition) -> Condition:
        def watched(member: Member, inputs: DecisionInput) -> bool:
            if not (holds := condition(member, inputs)):
                self._false.add((row, watched))
            return holds

        watched.__name__ = condition.__name__
        return watched

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for rule in self._rules:
            rule.conditions[:] = [self._watched(rule.row, condition) for condition in rule.conditions]
        tests = defaultdict[tuple[Row, Condition], list[pytest.Item]](list)
        for test in session.items:
            self._false.clear()
            assert _passes(test), f"{test.name} fails without a mutation"
            for mutant in self._false:
                tests[mutant].append(test)
        for rule in self._rules:
            for condition in list(rule.conditions):
                with _without(rule, condition):
                    is_detected = not all(map(_passes, tests[rule.row, condition]))
                self.detected_count += is_detected
                if not is_detected:
                    print(f"not detected: {rule.row.name} without `{condition.__name__}`", flush=True)
        return True


def main() -> int:
    os.environ.pop("PYTEST_ADDOPTS", None)  # It may name options of the `conftest.py` that is not loaded.
    mutations = Mutations()
    pytest.main([*BARE_PYTEST, "-qq", "tests/unit/recovery/core/rules/test_recovery_decide.py"], plugins=[mutations])
    print(f"decision: {mutations.detected_count} of {mutations.count} removed conditions detected")
    return int(mutations.detected_count < mutations.count)


if __name__ == "__main__":
    sys.exit(main())
