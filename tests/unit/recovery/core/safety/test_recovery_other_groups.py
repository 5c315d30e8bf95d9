"""Which of two groups acts on a cluster."""

import pytest

from services.recovery.core.safety.other_groups import Claim, OtherGroup, find_other_group
from services.shared.topology.key import InstanceKey

PRIMARY, A, B = (InstanceKey(name, 3306) for name in "pab")
FREE, OWN, OTHER = Claim(), Claim(is_own=True), Claim(other=OtherGroup(A, "primacy@10.0.0.9"))


@pytest.mark.parametrize(
    ("claims", "gives_way"),
    [
        pytest.param({PRIMARY: FREE, A: FREE, B: FREE}, False, id="alone"),
        pytest.param({}, False, id="no server responds"),
        pytest.param({PRIMARY: OTHER, A: OWN, B: OWN}, True, id="lost the race at the primary"),
        pytest.param({PRIMARY: OWN, A: OTHER, B: OTHER}, False, id="won the race at the primary"),
        pytest.param({PRIMARY: FREE, A: OTHER, B: OTHER}, True, id="primary has restarted"),
        pytest.param({A: OTHER}, True, id="primary of a pair is down"),
        pytest.param({A: OTHER, B: OWN}, False, id="one replica came from another group"),
    ],
)
def test_group_gives_way_to_the_one_that_has_the_primary(claims: dict[InstanceKey, Claim], gives_way: bool) -> None:
    assert find_other_group(PRIMARY, claims) == (OTHER.other if gives_way else None)
