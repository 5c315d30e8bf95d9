"""Breaks each clause of recovery's guards once, and checks that a test fails: part of `make mutants`.

A clause is a condition, or an operand of `and` or `or`. Conditions are replaced by both constants, operands are left
out. The mutants are derived from the source, so a new clause needs a test, too.
"""

import ast
import inspect
import os
import sys
from collections.abc import Iterator
from itertools import chain
from types import ModuleType
from typing import Final

import pytest

from services.recovery.core.model.servers import missing
from services.recovery.core.safety import loss_rule, no_avoidable_loss, relay_logs, single_writer

BARE_PYTEST: Final = [
    "-x", "--noconftest", "--disable-plugin-autoload", "--assert=plain", "--tb=no", "-c", os.devnull,
    "--rootdir=.", "-p", "no:cacheprovider",
]  # fmt: skip
_GUARDS: Final = {
    single_writer: "",
    no_avoidable_loss: "",
    relay_logs: "",
    missing: "find_missing find_missing_on_mariadb find_executed_of_same_history",
    loss_rule: "why_wait_for_replicas _may_have_more",
}
"""The functions of each module that are broken; empty = all. The simulator's mutants are in the others."""
_EQUIVALENT: Final = (
    "`not missing_gtids` is False",
    "`not (donor.executed_gtids - target.executed_gtids).or_empty()` is False",
)
"""Mutations that change no result: of shortcuts for speed."""


def mutations(tree: ast.AST) -> Iterator[str]:
    """Change a module in place, one clause at a time; yield the description of each change while it is in effect."""
    for node in list(ast.walk(tree)):
        if isinstance(node, ast.If | ast.IfExp):
            condition = node.test
            for value in (True, False):
                node.test = ast.Constant(value)
                yield f"{condition.lineno}: `{ast.unparse(condition)}` is {value}"
            node.test = condition
        elif isinstance(node, ast.match_case) and node.guard is not None:
            guard = node.guard
            for value in (True, False):
                node.guard = ast.Constant(value)
                yield f"{guard.lineno}: `{ast.unparse(guard)}` is {value}"
            node.guard = guard
        elif isinstance(node, ast.BoolOp | ast.comprehension):
            clauses = node.values if isinstance(node, ast.BoolOp) else node.ifs
            for place, clause in enumerate(list(clauses)):
                del clauses[place]
                yield f"{clause.lineno}: without `{ast.unparse(clause)}`"
                clauses.insert(place, clause)


def run_tests(module: ModuleType, tree: ast.Module) -> int:
    """Return the exit code of the tests in a child process, in which a module has this source."""
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    os.environ.pop("PYTEST_ADDOPTS", None)  # It may name options of the `conftest.py` that is not loaded.
    earlier = dict(vars(module))
    exec(ast.unparse(tree), vars(module))
    for name, function in earlier.items():  # Other modules have imported the functions by name.
        if inspect.isfunction(function):
            function.__code__ = vars(module)[name].__code__
    os._exit(pytest.main([*BARE_PYTEST, "tests/unit/recovery/core/safety/test_recovery_guards.py"]))


def main() -> int:
    count, survivors = 0, 0
    for module, names in _GUARDS.items():
        tree = ast.parse(inspect.getsource(module))
        assert run_tests(module, tree) == pytest.ExitCode.OK, "the tests fail without a mutation"
        functions = [node for node in tree.body if not names or getattr(node, "name", "-") in names.split()]
        for mutation in chain.from_iterable(map(mutations, functions)):
            if mutation.endswith(_EQUIVALENT):
                continue
            count += 1
            if run_tests(module, tree) != pytest.ExitCode.TESTS_FAILED:
                survivors += 1
                print(f"not detected: {module.__name__}:{mutation}", flush=True)
    print(f"guards: {count - survivors} of {count} broken clauses detected")
    return int(survivors > 0)


if __name__ == "__main__":
    sys.exit(main())
