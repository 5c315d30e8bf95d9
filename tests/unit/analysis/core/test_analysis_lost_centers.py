"""A data centre counts as lost when most of its servers do not respond; findings that follow name it as their cause."""

from primacy.analysis.v1.analysis_pb2 import LostDataCenter

from services.analysis.core.checks.outages import lost_among
from services.analysis.core.view import TopologyView
from tests.support.recovery.large_fleet import PER_CLUSTER, LargeFleet

HEALTHY = LargeFleet.of(8 * PER_CLUSTER)


def view_of(fleet: LargeFleet) -> TopologyView:
    """Return a fleet as analysis holds it."""
    view = TopologyView()
    view.replace(fleet.snapshot)
    return view


def test_lost_data_center_explains_its_servers_and_those_that_depend_on_them() -> None:
    fleet = HEALTHY.without(1)
    instances = fleet.snapshot.instances.values()
    lost, explained = lost_among(view_of(fleet), fleet.snapshot.instances)

    assert list(lost) == [LostDataCenter(name="dc1", server_count=24, unreachable_count=24)]
    gone = {each.key for each in instances if not each.reading.last_check_valid}
    orphans = {each.key for each in instances if gone.intersection(each.sources)}
    assert gone | orphans <= {key for key, center in explained.items() if center == "dc1"}


def test_nothing_is_lost_while_single_servers_fail() -> None:
    one = next(iter(HEALTHY.without(1).snapshot.instances.values()))
    fleet = LargeFleet(HEALTHY.snapshot.with_instances([one]))
    assert lost_among(view_of(fleet), fleet.snapshot.instances) == ((), {})
