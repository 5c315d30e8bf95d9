"""A dry run gets the input of the real run: the node's means, the whole request, and the cluster that it concerns."""

from copy import replace
from datetime import timedelta

from lab.nodes.registry_items import policy_item
from services.recovery.controller.new_recoveries import recovery_of_action
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.procedures.candidates.outcome import ReplicaSet
from services.recovery.core.procedures.candidates.worst_case import WeaknessKind, find_weaknesses
from services.recovery.core.rules.decision.decision import Action, Row
from services.shared.registry.items import Scope
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.channel import ThreadState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import FINDING, Node, dead_primary, running
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    P,
    cluster_of,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
)

RECEIVING = {"io_state": ThreadState.ON, "lag": timedelta()}


async def test_plan_of_a_switchover_has_the_steps_that_its_options_call_for() -> None:
    options = RecoveryOptions(key("a"), kill_long_writes=True)
    async with running(Node(FakeFleet(primary(reading=READ), replica("a", **RECEIVING)))) as node:
        _, planned = await node.app.requests.promotions.start_on("shop", RecoveryKind.SWITCHOVER, options, "", "ada")
        closed = await node.closed()

    (wait,) = (step for step in planned.steps if step.kind is StepKind.AWAIT_WRITES)
    assert wait.operations == closed.last_step(StepKind.AWAIT_WRITES).operations


async def test_every_dry_run_has_the_apply_timeout_of_the_node() -> None:
    async with running(Node(FakeFleet(primary(reading=READ), replica("a", **RECEIVING)))) as node:
        assert node.app.node.situation(P).catch_up_timeout == timedelta(seconds=1)


async def test_plan_for_a_blank_server_follows_the_policy_of_the_cluster_that_it_joins() -> None:
    old, blank = primary(reading=READ), replica("new", channels=(), executed_gtid_set="", cluster_id="its own")
    restore = hook(HookPoint.REBUILD, "restore")
    node = Node(FakeFleet(old, blank), side_effect_handlers=side_effect_handlers(FakeCompanion(), restore))
    node.publish(record_of(old))
    node.apply_registry(policy_item(Scope(CLUSTER), rebuild_by_hook=True))

    planned = await node.app.requests.attachments.plan_rebuild(blank.key, CLUSTER)

    assert [step.subject for step in planned.steps if step.kind is StepKind.COPY] == [restore.subject]


def test_readiness_waits_for_a_delayed_replica_as_long_as_the_failover_would() -> None:
    delayed = mariadb_replica("b", io_state=ThreadState.ON, sql_delay=timedelta(seconds=30))
    cluster = cluster_of(mariadb_primary(), mariadb_replica("a", io_state=ThreadState.ON), delayed)

    def weaknesses(apply_timeout_s: int) -> list:
        means = Means(apply_timeout=timedelta(seconds=apply_timeout_s))
        lossless = replace(cluster, policy=Policy(loss_rule=LossRule.LOSSLESS), means=means)
        return [weakness.kind for weakness in find_weaknesses(ReplicaSet.of(Situation(lossless, P, NOW)))]

    assert WeaknessKind.REFUSED in weaknesses(10)
    assert WeaknessKind.REFUSED not in weaknesses(60)


async def test_adoption_that_passes_the_cooldown_may_lose_as_little_as_its_dry_run() -> None:
    adoption = Action(Row.FAILOVER_BY_SQL, FINDING, key("a"), passes_cooldown=True)

    recovery = recovery_of_action(Node(dead_primary()).app.node, adoption, ())

    assert recovery.options == RecoveryOptions(key("a"), only_unacknowledged=True)
