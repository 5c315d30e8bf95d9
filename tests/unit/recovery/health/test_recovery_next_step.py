"""The next step of an installation: its order, and the clusters that must not get one."""

from copy import replace
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.registry_pb2 import Policy as StoredPolicy
from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.health.next_step import Installation, advise_next_step
from services.shared.registry.policy import Durability, Mode, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import (
    NOW,
    P,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
)

COMPLETE, UNROUTED = Installation(3, is_routed=True), Installation(3, is_routed=False)
HEALTHY = pb.ClusterHealth(verdict=pb.VERDICT_HEALTHY)
STRICT = Policy(durability=Durability.STRICT)


def running(name: str) -> Instance:
    return replica(name, io_state=ThreadState.ON)


def step_of(
    *servers: Instance, installation: Installation = COMPLETE, health: pb.ClusterHealth = HEALTHY, **facts: Any
) -> str:
    servers = servers or (primary(), running("a"), running("b"))
    cluster = replace(cluster_of(*servers, record=record_of(servers[0])), **facts)
    return advise_next_step(health, Situation(cluster, P, NOW), installation).recommended.text


def test_steps_lead_to_three_nodes_and_a_router() -> None:
    first = Installation(1, is_routed=False)
    assert "add primacy nodes" in step_of(installation=first, policy=STRICT)
    assert "--router" in step_of(installation=UNROUTED, policy=STRICT)
    assert step_of(policy=STRICT) == ""


def test_mariadb_gets_agents_first_and_a_roll_only_for_a_value_that_it_lacks() -> None:
    source, other = mariadb_primary(), mariadb_replica("a")
    assert "--agent" in step_of(source, other, policy=replace(STRICT, has_default_durability=True))

    files = {P: OptionFile({"binlog_format": "ROW", "read_only": "ON"})}
    assert "primacy roll" in step_of(replace(source, binlog_format="MIXED"), other, policy=STRICT, option_files=files)
    assert step_of(replace(source, binlog_format="ROW"), other, policy=STRICT, option_files=files) == ""

    overridden = {P: OptionFile(files[P].options, installed=files[P].options)}
    assert step_of(replace(source, binlog_format="MIXED"), other, policy=STRICT, option_files=overridden) == ""


@pytest.mark.parametrize("durability", [Durability.ASYNC, Durability.SEMI_SYNC])
def test_chosen_durability_is_not_questioned(durability: Durability) -> None:
    assert step_of(policy=Policy(durability=durability)) == ""


@pytest.mark.parametrize(
    "facts",
    [
        {"policy": Policy(mode=Mode.ADVISE, sources={"mode": StoredPolicy(fleet=True)})},
        {"policy": Policy(mode=Mode.OBSERVE, sources={"mode": StoredPolicy(fleet=True)})},
        {"policy": Policy(next_steps=False)},
        {"health": pb.ClusterHealth(verdict=pb.VERDICT_WARNING)},
        {"health": pb.ClusterHealth(verdict=pb.VERDICT_HEALTHY, conditions=[Condition(accepted="downtime by ann")])},
    ],
    ids=["advise", "observe", "hidden", "with a problem", "in a downtime"],
)
def test_cluster_gets_no_step(facts: dict[str, Any]) -> None:
    assert step_of(installation=UNROUTED, **facts) == ""


@pytest.mark.parametrize("has_default", [True, False])
def test_node_that_was_started_to_observe_says_what_acting_would_bring(has_default: bool) -> None:
    step = step_of(policy=Policy(mode=Mode.OBSERVE, has_default_durability=has_default))
    assert ("replace a dead primary" in step, "--policy act" in step) == (True, True)
    assert ("each commit wait for a replica" in step) is has_default
