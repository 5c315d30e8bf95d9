"""Each place that shows or uses the lag of a replica has the same one."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.topology.v1 import topology_pb2

from services.ctl.views.topology import _lag
from services.discovery.convert import basic_instance_to_proto, instance_to_bytes, instance_to_state
from services.discovery.metrics import _lags
from services.gateway.console.rows import instance_row
from services.gateway.orchestrator.tree import tree
from services.gateway.orchestrator.values import Inventory
from services.shared.replication.readiness import readiness_of
from services.shared.topology.channel import ThreadState
from services.shared.topology.convert import instance_to_proto, snapshot_to_proto
from tests.support.recovery.topologies import primary, replica, snapshot


def lagging(reported_s, query_s):
    server = replica("a")
    query_lag = None if query_s is None else timedelta(seconds=query_s)
    channel = replace(
        server.channels[0], io_state=ThreadState.ON, io_errno=0, lag=timedelta(seconds=reported_s), query_lag=query_lag
    )
    return replace(server, channels=(channel,))


@pytest.fixture(params=[(0, 300, 300, "5m00s"), (300, 0, 0, "0s"), (7, None, 7, "7s")], ids=str)
def case(request):
    reported_s, query_s, lag_s, text = request.param
    return lagging(reported_s, query_s), lag_s, text


def test_command_line(case):
    server, _, text = case
    assert _lag(server).text == text


def test_metric(case):
    server, lag_s, _ = case
    assert [observation.value for observation in _lags([server])] == [lag_s]


def test_console(case):
    server, lag_s, _ = case
    (source,) = instance_row(instance_to_proto(server))["sources"]
    assert (source["lag"], source.get("excessLag", 0)) == (lag_s, lag_s)


def test_routing(case):
    server, lag_s, _ = case
    assert readiness_of(server).data_age(None) == timedelta(seconds=lag_s)


def test_orchestrator_api(case):
    server, lag_s, _ = case
    fleet = Inventory(snapshot_to_proto(snapshot(primary(), server)))
    values = fleet.instance(instance_to_proto(server))
    assert values["ReplicationLagSeconds"] == values["SlaveLagSeconds"] == {"Int64": lag_s, "Valid": True}
    assert values["SecondsBehindMaster"]["Int64"] == server.channels[0].lag.seconds
    assert f"[{lag_s}s," in tree(fleet).splitlines()[1]


def test_api_has_it_in_both_views_and_the_store_does_not(case):
    server, lag_s, _ = case
    for message in (topology_pb2.Instance.FromString(instance_to_bytes(server)), basic_instance_to_proto(server)):
        assert message.channels[0].HasField("known_lag")
        assert message.channels[0].known_lag.seconds == lag_s
    assert not topology_pb2.Instance.FromString(instance_to_state(server)).channels[0].HasField("known_lag")
