"""Plans for servers whose GTID sets have megabytes: what they cost must not grow with the sets."""

from copy import replace

from services.shared.topology.instance import Instance
from tests.support.calls import calls_of
from tests.support.recovery.topologies import key, planned, primary, replica, uuid

LONG = ",".join(
    f"{uuid(number)}:" + ":".join(f"{at}-{at + 3}" for at in range(1, 600, 10)) for number in range(100, 7100)
)


def with_long_set(instance: Instance) -> Instance:
    return replace(instance, executed_gtid_set=f"{instance.executed_gtid_set},{LONG}", purged_gtid_set=LONG)


def test_a_plan_reads_only_what_differs_in_sets_of_megabytes() -> None:
    instances = [with_long_set(each) for each in (primary(), replica("a", 200), replica("b", 199))]
    made = planned(*instances)
    assert len(LONG) > 3_000_000
    assert made.successor == key("a")
    assert made.candidates[1].missing_gtid_set.endswith(":200")
    assert calls_of(lambda: planned(*instances)) < 25_000, "each of 420,000 intervals was looked at"
