"""Differences between schemas that the default servers of the lab cannot show."""

import pytest

from services.discovery.core.detectors.schema_differences import Objects, find_schema_differences
from services.discovery.core.probes.schema import parse_objects


def view(query: str) -> Objects:
    row = {"bucket": 0, "kind": "view", "db": "s", "name": "v", "part": "", "position": 0, "structure": "NONE"}
    return parse_objects([{**row, "code": query}], [{"position": ""}]).collect_objects([0])


@pytest.mark.parametrize(("query", "count"), [("select 2", 1), ("", 0)])
def test_query_that_one_server_hides_is_no_difference(query: str, count: int) -> None:
    assert len(list(find_schema_differences(view(query), view("select 1")))) == count
