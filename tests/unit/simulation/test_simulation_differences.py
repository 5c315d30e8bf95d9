"""Each difference between servers that the model claims is checked on real ones."""

import dataclasses
import inspect
import re
from pathlib import Path

import pytest

from tests.simulation.model.differences import Release

CONTRACT = Path(__file__).parents[2] / "contract" / "test_contract_server_model.py"
DIFFERENCES = [field.name for field in dataclasses.fields(Release) if field.name not in ("flavor", "version")]


@pytest.mark.parametrize("name", DIFFERENCES)
def test_a_difference_cites_its_contract_test_or_says_why_it_has_none(name: str) -> None:
    entry = re.search(rf"^    {name}: .*(\n        .*)*", inspect.getdoc(Release) or "", re.MULTILINE)
    assert entry is not None, f"the docstring of Release does not describe {name}"
    description = " ".join(entry[0].split())
    if "Not tested: " not in description:
        assert f"`test_{name}`" in description
        assert f"def test_{name}(" in CONTRACT.read_text()
