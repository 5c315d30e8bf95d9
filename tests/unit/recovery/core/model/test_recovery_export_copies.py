"""How many nodes must have an export before a rebuild replaces the data."""

import pytest

from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.rebuild import ExportResult


@pytest.mark.parametrize(
    ("problems", "is_unacknowledged", "goes_on"),
    [
        pytest.param({}, False, True, id="a single node"),
        pytest.param({"b": "", "c": "it does not respond"}, False, True, id="one copy"),
        pytest.param({"b": "its disk is full", "c": "it does not respond"}, False, False, id="no copy"),
        pytest.param({"b": "it does not respond"}, True, True, id="no client saw them committed"),
    ],
)
def test_writes_that_a_client_may_have_seen_need_a_second_node(problems, is_unacknowledged, goes_on):
    exported = ExportResult(1, StepState.DONE, "exported", name="errant", is_unacknowledged=is_unacknowledged)
    assert exported.with_copies(problems).done is goes_on
