"""What the leader tells an agent about the self-fence of its server."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState
from primacy.recovery.v1.agent_pb2 import SelfFence

from services.recovery.api.self_fence import build_self_fence
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.convert import key_to_proto
from tests.support.recovery.topologies import CLUSTER, NOW, READ, SEMI_SYNC, cluster_of, primary, record_of, replica

P = primary(reading=READ, semi_sync=SEMI_SYNC, log_readers=("repl@10.0.0.2", "repl@B", "debezium@10.0.9.9"))
A = replica("a", addresses=("10.0.0.2",), heartbeat_period=timedelta(seconds=1))
B = replica("b", addresses=("10.0.0.3",), heartbeat_period=timedelta(seconds=30))
IN_FORCE = DurabilityState(cluster_id=CLUSTER, strict=True, acknowledgers=[key_to_proto(A.key)])


def order_for(server=P, *, is_failing_over=False, is_in_maintenance=False, **changes):
    facts = {"record": record_of(P, A, B), "policy": Policy(durability=Durability.STRICT), "remembered": IN_FORCE}
    cluster = cluster_of(P, A, B, server, **facts | changes)
    return build_self_fence(cluster, server, is_failing_over=is_failing_over, is_in_maintenance=is_in_maintenance)


def test_strict_primary_gets_its_acknowledgers_and_all_members():
    order = order_for()
    assert (order.role, order.wait_count, order.heartbeat_ms) == (SelfFence.ROLE_PRIMARY, 1, 1000)
    assert [acknowledger.hosts for acknowledger in order.acknowledgers] == [["10.0.0.2"]]
    assert order.member_hosts == ["10.0.0.2", "10.0.0.3"]


def test_replica_on_a_second_network_is_looked_for_among_the_readers_of_the_log():
    order = order_for(replace(P, log_readers=("repl@192.168.7.2", "repl@b")))
    assert order.acknowledgers[0].hosts == ["10.0.0.2", "192.168.7.2"]


@pytest.mark.parametrize(
    "facts",
    [
        pytest.param({"record": replace(record_of(P, A, B), degrade_time=NOW)}, id="degraded"),
        pytest.param({"policy": Policy(durability=Durability.SEMI_SYNC)}, id="semi-sync with a timeout"),
        pytest.param({"remembered": DurabilityState()}, id="not protected yet"),
        pytest.param({"server": replace(P, semi_sync=replace(SEMI_SYNC, source_enabled=False))}, id="switched off"),
        pytest.param({"is_in_maintenance": True}, id="maintenance"),
        pytest.param({"group_version": 4}, id="during the upgrade"),
    ],
)
def test_primary_that_may_commit_alone_or_is_not_replaced_is_never_held(facts):
    order = order_for(**facts)
    assert (order.role, order.wait_count) == (SelfFence.ROLE_PRIMARY, 0)


@pytest.mark.parametrize(
    ("facts", "role"),
    [
        ({"is_failing_over": True}, SelfFence.ROLE_IN_DOUBT),
        ({"record": record_of(P, B, claimed=A)}, SelfFence.ROLE_IN_DOUBT),
        ({"record": record_of(A, B, deposed=P)}, SelfFence.ROLE_DEPOSED),
        ({"record": record_of(A, B, deposed=P), "is_in_maintenance": True}, SelfFence.ROLE_OTHER),
        (
            {"record": record_of(A, B, fenced=P), "server": replace(P, read_only=True, super_read_only=True)},
            SelfFence.ROLE_OTHER,
        ),
        ({"server": A}, SelfFence.ROLE_OTHER),
        ({"record": None}, SelfFence.ROLE_OTHER),
    ],
)
def test_only_the_undisputed_primary_is_confirmed(facts, role):
    assert order_for(**facts).role == role
