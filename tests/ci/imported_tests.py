"""Refuses imports of test files, which would tie one test's helpers to another's: part of `make lint`."""

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
_EXEMPT: Final = "tests/consensus/raft_simulation/test_raft_simulation_store.py"
"""It runs the tests of the store's contract themselves, on the simulator's store."""


def find_imports_of_tests(source: str) -> list[int]:
    """Return the numbers of the lines that import a test file, or a name from one."""
    if not re.search(r"(?:from|import) [^\n]*\btest_|^ +test_", source, re.MULTILINE):
        return []  # Parsing all files would take seconds.
    numbers = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            if any(part.startswith("test_") for name in names for part in name.split(".")):
                numbers.append(node.lineno)
    return sorted(numbers)


def list_violations() -> Iterator[str]:
    for file in sorted(file for folder in ("tests", "lab", "benchmarks") for file in (ROOT / folder).rglob("*.py")):
        if (name := file.relative_to(ROOT).as_posix()) != _EXEMPT:
            source = file.read_text()
            for number in find_imports_of_tests(source):
                yield f"{name}:{number}: {source.splitlines()[number - 1].strip()}"


if __name__ == "__main__":
    if violations := list(list_violations()):
        print(*violations, sep="\n")
        sys.exit("These lines import a test file. Move what they need to a support module, or import it from there.")
