"""What each kind of plan states, that a request is bound to its plan and to its id, and which actions are offered."""

import asyncio
import json
from collections.abc import Awaitable
from typing import Any

import grpc
import pytest
from grpc_status import rpc_status
from primacy.advice.v1.impact_pb2 import Consequence, Impact
from primacy.consensus.v1 import consensus_pb2, registry_pb2
from primacy.recovery.v1 import cluster_pb2, planned_work_pb2, policy_pb2, topology_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.ctl.client import CLUSTERS, GROUP, PLANNED_WORK, RECOVERY, REGISTRY, TOPOLOGY, Api
from services.recovery.api.actions import list_actions
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.callers import Caller, set_caller
from services.shared.runtime.security.roles import Role
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.nemesis import Action
from tests.simulation.promises import health_of
from tests.simulation.script_steps import inject, recoveries, recovery_node, wait
from tests.simulation.script_steps import run as succeed
from tests.simulation.scripts import STRICT, THREE, run

pytestmark = pytest.mark.quick

P, R1, R2 = "p.dc1:3306", "r1.dc2:3306", "r2.dc3:3306"
REQUEST_ID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
DATA, PROTECTION, WRITES = Consequence.KIND_DATA, Consequence.KIND_PROTECTION, Consequence.KIND_WRITES


async def impact_of(fleet: Fleet, api: Api[Any], request: Any) -> Impact:
    dry_run = type(request)(validate_only=True)
    dry_run.MergeFrom(request)
    response = await fleet.workstation.read(api, dry_run)
    holders = (getattr(response, name, None) for name in ("plan", "change", "progress", "declaration"))
    return next((holder for holder in holders if holder is not None), response).impact


def texts(impact: Impact, kind: int) -> str:
    return " ".join(consequence.text for consequence in impact.gives_up if consequence.kind == kind)


def kinds(impact: Impact) -> set[int]:
    return {consequence.kind for consequence in impact.gives_up}


async def refusal_of(call: Awaitable[Any]) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await call
    return refused.value


async def new_plan(fleet: Fleet, api: Api[Any], request: Any, confirmed: Impact) -> Impact:
    """Return the plan with which a request is refused."""
    request.confirmed.CopyFrom(confirmed)
    error = await refusal_of(fleet.workstation.call(api, request))
    assert (error.code(), parse_error(error).reason) == (grpc.StatusCode.ABORTED, "PLAN_CHANGED"), error
    impact = Impact()
    assert any(detail.Unpack(impact) for detail in rpc_status.from_call(error).details)
    return impact


async def lose_writes(fleet: Fleet) -> None:
    """Fail over while the primary has writes of its own, and let it return."""
    p, r1, r2 = fleet.clusters[0].members
    with fleet.world.cut((p.host, r1.host)), fleet.world.cut((p.host, r2.host)):
        await wait(fleet, 2)
        p.kill()
    assert await fleet.world.until(lambda: fleet.clusters[0].published is not p, 60)
    await wait(fleet, 5)
    p.start()
    assert await fleet.world.until(lambda: any(fence.end_time for fence in recoveries(fleet, RecoveryKind.FENCE)), 60)
    await wait(fleet, 5)


def test_plans_of_a_healthy_cluster_state_what_they_give_up_and_the_command_line_draws_it() -> None:
    async def script(fleet: Fleet) -> None:
        async def plan(line: str, api: Api[Any], request: Any, headline: str, *gives_up: int) -> Impact:
            impact = await impact_of(fleet, api, request)
            assert (impact.headline, kinds(impact)) == (headline, set(gives_up))
            await succeed(fleet, f"{line} --plan")
            for text in (impact.assurance, impact.cancellation, *(given.text for given in impact.gives_up)):
                assert text in fleet.workstation.output
            return impact

        request: Any = pb.StartSwitchoverRequest(cluster=P, successor=R1)
        impact = await plan(f"switchover {P} --to {R1}", RECOVERY, request, f"Switch over from {P} to {R1}", WRITES)
        assert impact.assurance.startswith("No data loss")
        assert [(change.instance, change.successor) for change in impact.primary_changes] == [(P, R1)]

        request = pb.StartFailoverRequest(cluster=P, successor=R2)
        impact = await plan(f"failover {P} --to {R2}", RECOVERY, request, f"Fail over from {P} to {R2}", WRITES)
        assert impact.cancellable

        request, headline = pb.StartRebuildRequest(instance=R2), f"Replace all data of {R2} with a copy of {R1}"
        impact = await plan(f"server rebuild {R2}", RECOVERY, request, headline, DATA, PROTECTION)
        assert (texts(impact, DATA), impact.assurance) == (f"Erases all data of {R2}.", "")
        assert not impact.primary_changes
        assert "the old data is gone" in impact.cancellation

        request = topology_pb2.RelocateRequest(instance=R2, source=R1)
        impact = await plan(
            f"server relocate {R2} --below {R1}", TOPOLOGY, request, f"Move {R2} below {R1}", PROTECTION
        )
        assert "no spare semi-sync replica" in texts(impact, PROTECTION)

        request = topology_pb2.StopReplicationRequest(instance=R2)
        await plan(f"server replication stop {R2}", TOPOLOGY, request, f"Stop replication on {R2}", PROTECTION)
        request = topology_pb2.RestartReplicationRequest(instance=R2)
        await plan(f"server replication restart {R2}", TOPOLOGY, request, f"Restart replication on {R2}")
        request, headline = topology_pb2.ResetReplicaRequest(instance=R2), f"Remove the replication channel of {R2}"
        impact = await plan(f"server replication reset {R2}", TOPOLOGY, request, headline, DATA, PROTECTION)
        assert "cannot be undone" in impact.cancellation
        request = topology_pb2.SetReadOnlyRequest(instance=P, read_only=True)
        await plan(f"server read-only {P} on", TOPOLOGY, request, f"On {P}: make it read-only", WRITES)

        request = planned_work_pb2.DrainRequest(instance=R2)
        assert not (
            await plan(f"drain {R2}", PLANNED_WORK, request, f"Take {R2} out of service", PROTECTION)
        ).primary_changes
        request = planned_work_pb2.DrainRequest(instance=P, successor=R1)
        await plan(f"drain {P} --to {R1}", PLANNED_WORK, request, f"Take {P} out of service", PROTECTION, WRITES)
        request, headline = planned_work_pb2.RetireServerRequest(instance=R2), f"Remove {R2} from its cluster for good"
        await plan(f"retire {R2}", PLANNED_WORK, request, headline, PROTECTION)
        request = planned_work_pb2.RollRequest(cluster=P, client_id="test", begin=True)
        impact = await impact_of(fleet, PLANNED_WORK, request)
        await plan(f"roll {P}", PLANNED_WORK, request, impact.headline, PROTECTION, WRITES)
        assert [(change.instance, change.successor) for change in impact.primary_changes] == [(P, "")]
        await plan(
            f"cluster forget {P}", CLUSTERS, cluster_pb2.ForgetMembersRequest(cluster=P), f"Forget {P}", PROTECTION
        )

    run(script, THREE, STRICT, node_count=1)


@pytest.mark.parametrize("flavor", Flavor)
def test_rebuild_acknowledgement_and_forgetting_state_the_lost_transactions(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, _, _ = fleet.clusters[0].members
        assert DATA in kinds((await fleet.workstation.read(RECOVERY, pb.PlanRequest(instance=P))).plan.impact)
        acknowledge = policy_pb2.AcknowledgeRequest(all=True, reason="reviewed")
        harmless = await impact_of(fleet, RECOVERY, acknowledge)
        await lose_writes(fleet)
        count = len(set(p.data.rows) - set(fleet.clusters[0].published.data.rows))
        assert count > 1

        rebuild = await impact_of(fleet, RECOVERY, pb.StartRebuildRequest(instance=P))
        assert f"Erases all data of {P}. Exports {count} transactions" in texts(rebuild, DATA)
        assert not rebuild.assurance
        assert DATA in kinds(await impact_of(fleet, CLUSTERS, cluster_pb2.ForgetMembersRequest(instance=P)))
        (failover,) = recoveries(fleet, RecoveryKind.DEAD_PRIMARY)
        of_failover = await impact_of(fleet, RECOVERY, policy_pb2.AcknowledgeRequest(recovery_id=failover.recovery_id))
        of_all = await new_plan(fleet, RECOVERY, acknowledge, harmless)
        for impact in (of_failover, of_all):
            assert [given.transaction_count for given in impact.gives_up] == [count]
            assert texts(impact, DATA).startswith(f"Gives up {count} transactions")
        assert not recoveries(fleet, RecoveryKind.DEAD_PRIMARY)[0].acknowledgement

        rebuild.gives_up[1].transaction_count -= 1
        assert await new_plan(fleet, RECOVERY, pb.StartRebuildRequest(instance=P), rebuild)
        await succeed(fleet, f"server rebuild {P} --reason diverged")
        assert recoveries(fleet, RecoveryKind.REBUILD)[0].options.reason == "diverged"
        await succeed(fleet, "acknowledge --all")

    run(script, THREE, "--durability async", flavor, node_count=1)


def test_cancellation_that_was_confirmed_before_the_copy_is_refused_during_it() -> None:
    async def script(fleet: Fleet) -> None:
        read = fleet.workstation.read
        started = (await read(RECOVERY, pb.StartRebuildRequest(instance=R2))).recovery
        cancel = pb.CancelRecoveryRequest(recovery_id=started.recovery_id)
        early = await impact_of(fleet, RECOVERY, cancel)
        assert DATA not in kinds(early)
        assert await fleet.world.until(lambda: recoveries(fleet, RecoveryKind.REBUILD)[0].last_step(StepKind.COPY), 30)

        assert f"the old data of {R2} is not restored" in texts(await new_plan(fleet, RECOVERY, cancel, early), DATA)
        assert await labels(fleet, recovery_id=started.recovery_id) == ["Cancel"]
        assert await fleet.world.until(lambda: recoveries(fleet, RecoveryKind.REBUILD)[0].state.succeeded, 120)
        assert await labels(fleet, recovery_id=started.recovery_id) == ["Acknowledge"]

    run(script, THREE, node_count=1, copy_s=20)


def test_drain_of_a_replica_is_refused_once_that_is_the_primary() -> None:
    async def script(fleet: Fleet) -> None:
        drain = planned_work_pb2.DrainRequest(instance=R1)
        of_replica = await impact_of(fleet, PLANNED_WORK, drain)
        await succeed(fleet, f"switchover {P} --to {R1}")
        await wait(fleet, 10)

        of_primary = await new_plan(fleet, PLANNED_WORK, drain, of_replica)

        (change,) = of_primary.primary_changes
        assert (change.instance, len(recoveries(fleet, RecoveryKind.SWITCHOVER))) == (R1, 1)
        of_primary.primary_changes[0].successor = other = ({P, R2} - {change.successor}).pop()
        drain.confirmed.CopyFrom(of_primary)
        assert (await fleet.workstation.until_idle(drain)).progress.done
        assert str(fleet.clusters[0].published.key) == other
        await succeed(fleet, f"undrain {R1}")

    run(script, THREE, STRICT, node_count=1)


def test_consent_to_lose_the_spare_replica_is_none_to_lose_the_last_one() -> None:
    async def script(fleet: Fleet) -> None:
        drain = planned_work_pb2.DrainRequest(instance=R1)
        of_spare = await impact_of(fleet, PLANNED_WORK, drain)
        await succeed(fleet, f"drain {R2}")
        assert "too few" in texts(await new_plan(fleet, PLANNED_WORK, drain, of_spare), PROTECTION)
        await succeed(fleet, f"undrain {R2}")

    run(script, THREE, "--durability strict --degrade-after 5s", node_count=1)


@pytest.mark.parametrize(
    ("topology", "policy", "site"),
    [
        (THREE, STRICT, ""),
        (THREE, STRICT, "dc1"),
        ("p@dc1 -> r1@dc2", "--durability strict --degrade-after 5s", ""),
        ("p@dc1 -> r1@dc2", "--durability semi-sync", ""),
    ],
    ids=["three", "only the primary", "strict pair", "semi-sync pair"],
)
def test_confirmed_roll_runs_to_its_end_also_after_an_interruption(topology: str, policy: str, site: str) -> None:
    async def script(fleet: Fleet) -> None:
        roll = planned_work_pb2.RollRequest(cluster=P, client_id="test", begin=True, site=site)
        roll.confirmed.CopyFrom(await impact_of(fleet, PLANNED_WORK, roll))
        assert (await fleet.workstation.until_idle(roll)).ready
        roll.client_id, first = "repetition", texts(roll.confirmed, PROTECTION)
        roll.confirmed.CopyFrom(await impact_of(fleet, PLANNED_WORK, roll))
        assert texts(roll.confirmed, PROTECTION) == first != ""
        while (response := await fleet.workstation.until_idle(roll)).ready:
            roll.begin, roll.serviced = False, response.ready
        assert (response.progress.done, response.roll.finished[-1]) == (True, P)

    run(script, topology, policy, node_count=1)


def test_confirmed_roll_does_not_replace_a_primary_that_its_plan_did_not_name() -> None:
    async def script(fleet: Fleet) -> None:
        roll = planned_work_pb2.RollRequest(cluster=P, client_id="test", begin=True)
        roll.confirmed.CopyFrom(await impact_of(fleet, PLANNED_WORK, roll))
        assert (await fleet.workstation.until_idle(roll)).ready == R1
        await succeed(fleet, f"undrain {R1}")
        await succeed(fleet, f"switchover {P} --to {R2}")
        roll.begin, roll.serviced = False, R1
        roll.serviced = (await fleet.workstation.until_idle(roll)).ready

        error = await refusal_of(fleet.workstation.until_idle(roll))

        assert (parse_error(error).reason, str(fleet.clusters[0].published.key)) == ("PLAN_CHANGED", R2)

    run(script, THREE, STRICT, node_count=1)


@pytest.mark.parametrize(("server", "loses_leader"), [(R1, False), (P, False), (R1, True)])
def test_leader_finishes_a_drain_whose_caller_has_left(server: str, loses_leader: bool) -> None:
    async def script(fleet: Fleet) -> None:
        drain = planned_work_pb2.DrainRequest(instance=server)
        assert not (await fleet.workstation.read(PLANNED_WORK, drain)).progress.done
        assert (await labels(fleet, instance=server))[-2:] == ["Drain", "Undrain"]
        if loses_leader:
            next(node for node in fleet.nodes if node.leads).kill((Service.CONSENSUS, Service.RECOVERY))
        await wait(fleet, 40)

        assert "Drain" not in await labels(fleet, instance=server)
        assert [entry.clients_left for entry in health_of(fleet).planned_work.drained] == [True]
        assert len(recoveries(fleet, RecoveryKind.SWITCHOVER)) == (server == P)
        await succeed(fleet, f"undrain {server}")

    run(script, THREE, STRICT, node_count=3 if loses_leader else 1)


def test_primary_stays_in_service_if_the_switchover_of_an_unattended_drain_fails() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, _ = fleet.clusters[0].members
        await fleet.workstation.read(PLANNED_WORK, planned_work_pb2.DrainRequest(instance=P, successor=R1))
        r1.kill()
        await wait(fleet, 90)

        assert [switchover.state.succeeded for switchover in recoveries(fleet, RecoveryKind.SWITCHOVER)] == [False]
        assert (fleet.clusters[0].published, list(health_of(fleet).planned_work.drained)) == (p, [])
        r1.start()

    run(script, THREE, STRICT, node_count=1)


def test_confirmed_retirement_runs_to_its_end() -> None:
    async def script(fleet: Fleet) -> None:
        retire = planned_work_pb2.RetireServerRequest(instance=P)
        retire.confirmed.CopyFrom(await impact_of(fleet, PLANNED_WORK, retire))
        assert (await fleet.workstation.until_idle(retire)).progress.done
        assert str(fleet.clusters[0].published.key) == retire.confirmed.primary_changes[0].successor
        fleet.clusters[0].members[0].kill()
        fleet.clusters[0].members.pop(0)

    run(script, THREE, STRICT, node_count=1)


def test_failover_that_was_confirmed_without_a_loss_loses_nothing() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        await succeed(fleet, "setting set recoveries off")
        failover = pb.StartFailoverRequest(cluster=P, successor=R1)
        lossless = await impact_of(fleet, RECOVERY, failover)
        assert lossless.assurance
        with fleet.world.cut((p.host, r1.host)), fleet.world.cut((p.host, r2.host)):
            await wait(fleet, 2)
            p.kill()
        await wait(fleet, 5)

        lossy = await new_plan(fleet, RECOVERY, failover, lossless)

        assert (DATA in kinds(lossy), lossy.assurance, fleet.clusters[0].published) == (True, "", p)
        p.start()
        await succeed(fleet, "setting set recoveries on")

    run(script, THREE, "--durability async", node_count=1)


def test_failover_is_rolled_back_if_only_its_fence_shows_a_loss_that_was_not_confirmed() -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        failover = pb.StartFailoverRequest(cluster=P)
        failover.confirmed.CopyFrom(await impact_of(fleet, RECOVERY, failover))
        with fleet.world.cut((p.host, r1.host)), fleet.world.cut((p.host, r2.host)):
            await wait(fleet, 1)
            await fleet.workstation.read(RECOVERY, failover)
            assert await fleet.world.until(lambda: recoveries(fleet, RecoveryKind.FORCED_FAILOVER)[0].end_time, 120)

        assert "the confirmed plan forbids" in recoveries(fleet, RecoveryKind.FORCED_FAILOVER)[0].error
        assert fleet.clusters[0].published is p

    run(script, THREE, "--durability async", node_count=1)


def test_change_of_a_policy_states_each_value_and_is_bound_to_them() -> None:
    async def script(fleet: Fleet) -> None:
        cluster_id = fleet.clusters[0].cluster_id
        request = registry_pb2.SetPolicyRequest(
            policy={"cluster_id": cluster_id, "block_period": {"seconds": 300}},
            update_mask={"paths": ["*"]},
            reason="test",
        )
        harmless = await impact_of(fleet, REGISTRY, request)
        assert [(value.name, value.before, value.after) for value in harmless.value_changes] == [
            ("block-period", "1 h (default)", "5 min")
        ]
        await succeed(fleet, f"policy set {cluster_id} --durability strict")

        impact = await new_plan(fleet, REGISTRY, request, harmless)

        assert "Ends the strict durability" in texts(impact, PROTECTION)
        for line in ("set {} --replace --block-period 5m --plan", "set {} --replace --block-period 5m"):
            await succeed(fleet, f"policy {line.format(cluster_id)}")
            assert "durability strict -> async (from the fleet)" in fleet.workstation.output
        await succeed(fleet, f"policy delete {cluster_id}")
        assert "block-period 5 min -> 1 h (default)" in fleet.workstation.output

    run(script, THREE, "--durability async", node_count=1)


@pytest.mark.parametrize(
    ("first", "others"),
    [
        (f"switchover {P} --to {R1}", [f"switchover {P} --to {R2}", f"failover {P} --to {R1}", f"server rejoin {R2}"]),
        (f"server replication restart {R1}", [f"server replication restart {R2}", f"server replication stop {R1}"]),
        (f"server rebuild {R2}", [f"server rebuild {R1}", f"failover {P} --if-failed", f"cluster enable-gtid {P}"]),
    ],
)
def test_request_id_is_bound_to_its_request(first: str, others: list[str]) -> None:
    async def script(fleet: Fleet) -> None:
        await succeed(fleet, f"{first} --request-id {REQUEST_ID}")
        await succeed(fleet, f"{first} --request-id {REQUEST_ID} --reason retry -o json")
        assert REQUEST_ID in fleet.workstation.output
        for other in others:
            assert not await fleet.workstation.run(f"{other} --request-id {REQUEST_ID}")
            assert "already used for a different request" in fleet.workstation.output

    run(script, THREE, node_count=1)


def test_failover_of_a_named_cluster_can_be_repeated_after_it_has_replaced_the_primary() -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        await succeed(fleet, "setting set recoveries off")
        cluster.members[0].kill()
        await wait(fleet, 10)
        for _ in range(2):
            await succeed(fleet, f"failover {cluster.cluster_id} --if-failed --request-id {REQUEST_ID} --reason dead")
        assert [failover.options.reason for failover in recoveries(fleet, RecoveryKind.DEAD_PRIMARY)] == ["dead"]
        cluster.members[0].start()
        await wait(fleet, 5)
        impact = await impact_of(fleet, RECOVERY, pb.StartRejoinRequest(instance=P))
        assert (impact.headline, kinds(impact)) == (f"Let {P} replicate from {cluster.published.key} again", set())
        assert "Rejoin" in await labels(fleet, instance=P)
        await succeed(fleet, f"server rejoin {P} --reason repaired")
        assert recoveries(fleet, RecoveryKind.REJOIN)[0].options.reason == "repaired"
        await succeed(fleet, "setting set recoveries on")

    run(script, THREE, "--durability async", node_count=1)


def test_request_id_of_a_change_of_members_is_bound_too() -> None:
    async def script(fleet: Fleet) -> None:
        first, other = (consensus_pb2.RemoveMemberRequest(request_id=REQUEST_ID, member_id=id_) for id_ in (8, 9))
        for _ in range(2):
            await fleet.workstation.read(GROUP, first)
        assert parse_error(await refusal_of(fleet.workstation.call(GROUP, other))).reason == "REQUEST_ID_REUSED"

    run(script, THREE, node_count=1)


def test_goal_that_is_reached_is_a_success_that_changes_nothing() -> None:
    async def script(fleet: Fleet) -> None:
        for line in (
            f"server relocate {R1} --below {P}",
            f"server replication start {R1}",
            f"server replication reattach {R1}",
            f"server read-only {R1} on",
            f"server rejoin {R1}",
            f"switchover {P} --to {P}",
            f"failover {P} --to {P}",
            f"cluster enable-gtid {P}",
            f"server relocate {R1} --replicas --below {P}",
            f"server replication reset {P}",
        ):
            for option in ("--plan", ""):
                await succeed(fleet, f"{line} {option}")
                assert "Nothing to change: " in fleet.workstation.output
        await succeed(fleet, f"server relocate {R1} --below {P} -o json")
        assert json.loads(fleet.workstation.output)["state"] == "STATE_SUCCEEDED"
        assert not (await fleet.workstation.read(RECOVERY, pb.ListRecoveriesRequest(automatic=False))).recoveries
        assert not await fleet.workstation.run(f"server rejoin {P}")

    run(script, THREE, node_count=1)


def test_request_that_has_succeeded_succeeds_again() -> None:
    async def script(fleet: Fleet) -> None:
        for line in (
            f"server relocate {R1} --take-siblings",
            f"server relocate {R1} --replicas --below {P}",
            f"server replication reset {R2}",
            f"server rejoin {R2}",
        ):
            for is_repetition in (False, True):
                await succeed(fleet, line)
                assert ("Nothing to change: " in fleet.workstation.output) is is_repetition
                await wait(fleet, 2)
        await succeed(fleet, f"cluster upstream remove {P}")
        await succeed(fleet, f"cluster name set {P} shop")
        await wait(fleet, 1)
        await succeed(fleet, f"cluster split {P} --name shop")
        assert not await fleet.workstation.run(f"server relocate {P} --replicas --below {R1} --only typo")

    run(script, THREE, "--durability async", node_count=1)


def test_promotion_of_the_active_standby_changes_nothing() -> None:
    async def script(fleet: Fleet) -> None:
        await succeed(fleet, f"switchover {P} --to dr")
        for command in ("switchover", "failover"):
            await succeed(fleet, f"{command} {P} --to dr")
            assert "Nothing to change: s1.dc3:3306 is already the primary" in fleet.workstation.output

    run(script, "p@dc1 -> r1@dc2 s1@dc3(s2@dc3)", standby_site="dc3", node_count=1)


def test_skip_is_bound_to_its_transaction() -> None:
    async def script(fleet: Fleet) -> None:
        await inject(fleet, Action.APPLIER_ERROR, r2 := fleet.clusters[0].members[2])
        await wait(fleet, 3)
        assert "Start replication" in await labels(fleet, instance=R2)
        skip = topology_pb2.SkipTransactionRequest(instance=R2)
        impact = await impact_of(fleet, TOPOLOGY, skip)
        assert "never applies that transaction" in texts(impact, DATA)
        await succeed(fleet, f"server replication start {R2}")
        await inject(fleet, Action.APPLIER_ERROR, r2)
        await wait(fleet, 3)
        assert await new_plan(fleet, TOPOLOGY, skip, impact)
        await succeed(fleet, f"server replication start {R2}")

    run(script, THREE, node_count=1)


async def labels(fleet: Fleet, **subject: str) -> list[str]:
    return [
        action.label for action in (await fleet.workstation.read(RECOVERY, pb.ListActionsRequest(**subject))).actions
    ]


def test_actions_follow_the_state_of_their_subject() -> None:
    async def script(fleet: Fleet) -> None:
        assert await labels(fleet, cluster=P) == ["Switchover", "Failover", "Verify", "Downtime"]
        assert await labels(fleet, instance=P) == ["Make read-only", "Drain", "Downtime"]
        of_replica = ["Make it the primary", "Rebuild", "Move", "Stop replication", "Detach", "Drain", "Downtime"]
        assert await labels(fleet, instance=R1) == of_replica
        await succeed(fleet, f"drain {R1}")
        assert await labels(fleet, instance=R1) == ["Rebuild", "Move", "Stop replication", "Detach", "Undrain"]
        await succeed(fleet, f"undrain {R1}")
        await succeed(fleet, f"server downtime begin {R1}")
        await succeed(fleet, "policy set fleet --mode observe")
        await wait(fleet, 1)
        assert await labels(fleet, instance=R1) == ["Drain", "End downtime"]
        await succeed(fleet, f"server downtime end {R1}")
        await succeed(fleet, "policy set fleet --mode act")

    run(script, THREE, node_count=1)


@pytest.mark.parametrize(
    ("role", "clusters", "offered"),
    [
        (Role.VIEWER, (), []),
        (Role.VIEWER, ("other",), []),
        (Role.VIEWER, ("*",), ["Drain"]),
        (Role.OPERATOR, (), ["Drain"]),
        (Role.ADMIN, (), ["Rebuild", "Drain"]),
    ],
)
def test_caller_is_offered_only_what_its_role_allows(role: Role, clusters: tuple[str, ...], offered: list[str]) -> None:
    async def as_caller(fleet: Fleet) -> pb.ListActionsResponse:
        set_caller(Caller("cert:ann", "", role, clusters))
        return list_actions(recovery_node(fleet), "", fleet.clusters[0].members[1].key, None)

    async def script(fleet: Fleet) -> None:
        listed = await asyncio.create_task(as_caller(fleet))
        assert [action.label for action in listed.actions if action.label in ("Rebuild", "Drain")] == offered
        assert bool(listed.actions) == bool(listed.allowed_methods) == bool(offered)

    run(script, THREE, node_count=1)
