"""The page of the safety rules names every module, and tests that exist."""

import re
from pathlib import Path

from services.recovery.core import safety

FOLDER = Path(safety.__file__).parent
PAGE = (FOLDER / "README.md").read_text()


def test_each_assumption_names_a_test_that_exists():
    files = dict(re.findall(r"^\[(\w+)\]: (\S+)$", PAGE, re.MULTILINE))
    tests = re.findall(r"\[(test_\w+)\]\[(\w+)\]", PAGE)
    assert tests
    assert [name for name, file in tests if f"def {name}(" not in (FOLDER / files[file]).read_text()] == []


def test_each_module_is_in_the_reading_order():
    assert {path.name for path in FOLDER.glob("[a-z]*.py")} == set(re.findall(r"\((\w+\.py)\)", PAGE))
