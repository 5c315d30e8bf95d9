"""The registry and sessions of a real group of one, call by call."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
import pytest_asyncio
from google.protobuf import duration_pb2, json_format, timestamp_pb2
from google.protobuf.message import Message
from primacy.consensus.v1 import journal_pb2
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.topology.v1 import topology_pb2

from lab.eventually import eventually
from lab.nodes.consensus_group import STEADY, MemberProcess, acquire, consensus_group, new_id, read
from services.shared.registry.policy import values_of
from services.shared.runtime.rpc.status import RemoteError, parse_error
from services.shared.topology.convert import key_from_proto

if TYPE_CHECKING:
    from primacy.consensus.v1.registry_pb2_grpc import RegistryServiceAsyncStub

pytestmark = pytest.mark.asyncio(loop_scope="module")

OWNER = "ops"
WHY = "disk is replaced"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def member(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MemberProcess]:
    """The one member of a group that leads."""
    async with consensus_group(tmp_path_factory.mktemp("one"), 1, extra=STEADY) as group:
        group.members[0].start()
        await group.leader(within=60)
        yield group.members[0]


@pytest.fixture
def registry(member: MemberProcess) -> RegistryServiceAsyncStub:
    """Its RegistryService."""
    return member.registry


def at(host: str) -> str:
    return f"{host}:3306"


def seconds(number: float) -> duration_pb2.Duration:
    span = duration_pb2.Duration()
    span.FromMilliseconds(round(number * 1000))
    return span


def origin(request_id: str = "") -> dict[str, Any]:
    return {"request_id": request_id or new_id(), "owner": OWNER, "reason": WHY}


async def refusal(call: Awaitable[Any]) -> RemoteError:
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await call
    return parse_error(refused.value)


async def test_downtime_is_listed_until_it_is_ended(registry: RegistryServiceAsyncStub) -> None:
    instance = at("db1")
    begun = (await registry.BeginDowntime(pb.BeginDowntimeRequest(instance=instance, **origin()))).downtime
    assert begun.end_time.ToMilliseconds() - begun.begin_time.ToMilliseconds() == 600_000
    assert (begun.written.owner, begun.written.reason) == (OWNER, WHY)

    listed = await registry.ListDowntimes(pb.ListDowntimesRequest(instance=instance))
    assert list(listed.downtimes) == [begun]
    assert listed.index >= begun.written.log_index
    assert (await registry.EndDowntime(pb.EndDowntimeRequest(instance=instance, **origin()))).downtime == begun
    assert not (await registry.ListDowntimes(pb.ListDowntimesRequest(instance=instance))).downtimes
    again = await refusal(registry.EndDowntime(pb.EndDowntimeRequest(instance=instance, **origin())))
    assert (again.code, again.reason) == (grpc.StatusCode.NOT_FOUND, "ITEM_UNKNOWN")


async def test_downtime_ends_by_itself_though_nobody_writes(
    registry: RegistryServiceAsyncStub,
) -> None:
    cluster_id = new_id()
    await registry.BeginDowntime(pb.BeginDowntimeRequest(cluster=cluster_id, duration=seconds(0.2), **origin()))

    async def gone() -> bool:
        return not (await registry.ListDowntimes(pb.ListDowntimesRequest(cluster=cluster_id))).downtimes

    await eventually(gone, within=5)


async def test_repeated_request_takes_effect_once(registry: RegistryServiceAsyncStub) -> None:
    request = pb.BeginDowntimeRequest(instance=at("db2"), **origin())
    first = await registry.BeginDowntime(request)
    assert await registry.BeginDowntime(request) == first
    await registry.EndDowntime(pb.EndDowntimeRequest(instance=request.instance, **origin()))
    assert await registry.BeginDowntime(request) == first, "P1: the first answer, without effect"
    assert not (await registry.ListDowntimes(pb.ListDowntimesRequest(instance=request.instance))).downtimes
    request.instance = "db3"
    reused = await refusal(registry.BeginDowntime(request))
    assert (reused.code, reused.reason) == (grpc.StatusCode.ALREADY_EXISTS, "REQUEST_ID_REUSED")


async def test_rules_tags_pools_names_and_settings_are_kept(
    registry: RegistryServiceAsyncStub,
) -> None:
    rule = await registry.SetPromotionRule(
        pb.SetPromotionRuleRequest(instance=at("r1"), rule=topology_pb2.PROMOTION_RULE_PREFER, **origin())
    )
    tag = await registry.SetTag(pb.SetTagRequest(instance=at("r1"), name="rack", value="a7", **origin()))
    pool = await registry.SetPool(pb.SetPoolRequest(name="readers", instances=[at("r2"), at("r1")], **origin()))
    assert [key_from_proto(endpoint).host for endpoint in pool.pool.instances] == ["r1", "r2"]
    cluster_id = new_id()
    name = await registry.SetClusterName(pb.SetClusterNameRequest(cluster=cluster_id, alias="shop", **origin()))
    setting = await registry.SetSetting(pb.SetSettingRequest(name="brake.period", value="1h", **origin()))

    only_r1 = at("r1")
    rules = await registry.ListPromotionRules(pb.ListPromotionRulesRequest(instance=only_r1))
    assert list(rules.promotion_rules) == [rule.promotion_rule]
    assert list((await registry.ListTags(pb.ListTagsRequest(name="rack", value="a7"))).tags) == [tag.tag]
    assert not (await registry.ListTags(pb.ListTagsRequest(name="rack", value="b1"))).tags
    assert list((await registry.ListPools(pb.ListPoolsRequest(instance=only_r1))).pools) == [pool.pool]
    names = await registry.ListClusterNames(pb.ListClusterNamesRequest(alias="shop"))
    assert list(names.cluster_names) == [name.cluster_name]
    assert setting.setting in (await registry.ListSettings(pb.ListSettingsRequest())).settings

    taken = await refusal(registry.SetClusterName(pb.SetClusterNameRequest(cluster=new_id(), alias="shop", **origin())))
    assert (taken.reason, taken.metadata["cluster_id"]) == ("ALIAS_TAKEN", cluster_id)
    for deleted in (
        registry.DeletePromotionRule(pb.DeletePromotionRuleRequest(instance=only_r1, **origin())),
        registry.DeleteTag(pb.DeleteTagRequest(instance=only_r1, name="rack", **origin())),
        registry.DeletePool(pb.DeletePoolRequest(name="readers", **origin())),
        registry.DeleteClusterName(pb.DeleteClusterNameRequest(cluster=cluster_id, **origin())),
        registry.DeleteSetting(pb.DeleteSettingRequest(name="brake.period", **origin())),
    ):
        await deleted
    assert not (await registry.ListTags(pb.ListTagsRequest())).tags


async def test_policy_update_keeps_strict_durability(registry: RegistryServiceAsyncStub) -> None:
    strict = pb.Policy(fleet=True, durability=pb.Policy.DURABILITY_STRICT)
    await registry.SetPolicy(pb.SetPolicyRequest(policy=strict, **origin()))
    request = json_format.Parse('{"policy":{"fleet":true,"block_period":"600s"},"reason":"x"}', pb.SetPolicyRequest())
    policy = (await registry.SetPolicy(request)).policy
    deleted = (await registry.DeletePolicy(pb.DeletePolicyRequest(policy=policy, **origin()))).policy
    assert (policy.durability, policy.block_period) == (pb.Policy.DURABILITY_STRICT, seconds(600))
    assert deleted == policy


async def test_concurrent_updates_of_different_fields_are_all_kept(registry: RegistryServiceAsyncStub) -> None:
    cluster_id = new_id()
    switches: list[dict[str, Any]] = [{"move_events": False}, {"rebuild_by_hook": True}, {"fence_required": True}]
    requests = [pb.SetPolicyRequest(policy=pb.Policy(cluster_id=cluster_id, **on), **origin()) for on in switches]
    await asyncio.gather(*map(registry.SetPolicy, requests))
    policy = (await registry.DeletePolicy(pb.DeletePolicyRequest(policy=requests[0].policy, **origin()))).policy
    assert values_of(policy) == {"move_events": False, "rebuild_by_hook": True, "fence_required": True}


async def test_validated_update_is_applied_unless_the_item_has_changed(registry: RegistryServiceAsyncStub) -> None:
    cluster_id = new_id()
    naming = pb.SetClusterNameRequest(cluster=cluster_id, alias="blog", domain="blog.example", **origin())
    stored = (await registry.SetClusterName(naming)).cluster_name
    request = pb.SetClusterNameRequest(cluster=cluster_id, alias="news", validate_only=True, **origin())
    validated = (await registry.SetClusterName(request)).cluster_name
    assert (validated.alias, validated.domain, validated.etag) == ("news", "blog.example", stored.etag)
    await registry.DeleteClusterName(pb.DeleteClusterNameRequest(cluster=cluster_id, validate_only=True))
    assert stored in (await registry.ListClusterNames(pb.ListClusterNamesRequest())).cluster_names

    request.validate_only, request.etag = False, validated.etag
    renamed = (await registry.SetClusterName(request)).cluster_name
    assert (await registry.SetClusterName(request)).cluster_name == renamed, "P1: a repetition is no conflict"
    request.request_id = new_id()
    for call in (
        registry.SetClusterName(request),
        registry.DeleteClusterName(pb.DeleteClusterNameRequest(cluster=cluster_id, etag=stored.etag)),
    ):
        stale = await refusal(call)
        assert (stale.code, stale.reason) == (grpc.StatusCode.ABORTED, "ITEM_CHANGED")
        assert stale.metadata["etag"] == renamed.etag
    await registry.DeleteClusterName(pb.DeleteClusterNameRequest(cluster=cluster_id, etag=renamed.etag))


async def test_contradictory_policy_is_refused_when_it_is_set(
    registry: RegistryServiceAsyncStub,
) -> None:
    fleet = pb.Policy(fleet=True, mode=pb.Policy.MODE_ACT, fence_required=False)
    before = (await registry.SetPolicy(pb.SetPolicyRequest(policy=fleet, **origin()))).policy
    cluster = pb.Policy(cluster_id=new_id(), loss_rule=pb.Policy.LOSS_RULE_LOSSLESS)
    refused = await refusal(registry.SetPolicy(pb.SetPolicyRequest(policy=cluster, **origin())))
    assert (refused.code, refused.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "CONTRADICTION")
    assert cluster.cluster_id in refused.message
    cluster.fence_required = True
    await registry.SetPolicy(pb.SetPolicyRequest(policy=cluster, **origin()))
    listed = await registry.ListPolicies(pb.ListPoliciesRequest(consistency=pb.READ_CONSISTENCY_LINEARIZABLE))
    assert before in listed.policies
    assert listed.policy_revision > before.written.log_index
    await registry.DeletePolicy(pb.DeletePolicyRequest(policy=cluster, **origin()))
    await registry.DeletePolicy(pb.DeletePolicyRequest(policy=fleet, **origin()))


Malformed = Callable[["RegistryServiceAsyncStub"], Awaitable[Message]]


@pytest.mark.parametrize(
    ("call", "field"),
    [
        pytest.param(
            lambda stub: stub.SetTag(pb.SetTagRequest(instance=at("a"), name="x", **{**origin(), "owner": "\a"})),
            "owner",
            id="bad-owner",
        ),
        pytest.param(
            lambda stub: stub.SetTag(pb.SetTagRequest(instance=at("a"), name="Upper case", **origin())),
            "name",
            id="bad-name",
        ),
        pytest.param(lambda stub: stub.BeginDowntime(pb.BeginDowntimeRequest(**origin())), "instance", id="no-scope"),
        pytest.param(
            lambda stub: stub.BeginDowntime(
                pb.BeginDowntimeRequest(
                    instance=at("a"),
                    duration=seconds(9),
                    end_time=timestamp_pb2.Timestamp(seconds=2**33),
                    **origin(),
                )
            ),
            "duration",
            id="two-ends",
        ),
        pytest.param(
            lambda stub: stub.SetPromotionRule(pb.SetPromotionRuleRequest(instance=at("a"), **origin())),
            "rule",
            id="no-rule",
        ),
        pytest.param(
            lambda stub: stub.SetSetting(pb.SetSettingRequest(name="brake.recoveries", value="-1", **origin())),
            "value",
            id="brake-count",
        ),
        pytest.param(
            lambda stub: stub.SetSetting(pb.SetSettingRequest(name="recoverys", value="off", **origin())),
            "name",
            id="no-such-setting",
        ),
        pytest.param(
            lambda stub: stub.SetSetting(pb.SetSettingRequest(name="brake.period", value="10", **origin())),
            "value",
            id="brake-period",
        ),
        pytest.param(
            lambda stub: stub.SetPolicy(pb.SetPolicyRequest(policy=pb.Policy(fleet=True), **origin())),
            "policy",
            id="policy-says-nothing",
        ),
        pytest.param(
            lambda stub: stub.SetSetting(pb.SetSettingRequest(name="x", value="y", **{**origin(), "request_id": "?"})),
            "request_id",
            id="no-uuid",
        ),
    ],
)
async def test_malformed_request_names_the_field(
    registry: RegistryServiceAsyncStub, call: Malformed, field: str
) -> None:
    refused = await refusal(call(registry))
    assert (refused.code, refused.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def next_change(stream: Any) -> Any:
    """Return the next message of a watch that does not merely show that it lives."""
    async with asyncio.timeout(10):
        while True:
            message = await stream.read()
            if message.changed or message.removed:
                return message


async def test_watch_tells_everything_then_changes_then_that_it_lives(
    registry: RegistryServiceAsyncStub,
) -> None:
    kept = (await registry.SetTag(pb.SetTagRequest(instance=at("w1"), name="kept", **origin()))).tag
    stream = registry.WatchRegistry(pb.WatchRegistryRequest())
    snapshot = await read(stream)
    assert snapshot.complete
    assert pb.RegistryItem(tag=kept) in snapshot.changed
    changed = (await registry.SetTag(pb.SetTagRequest(instance=at("w1"), name="kept", value="x", **origin()))).tag
    message = await next_change(stream)
    assert list(message.changed) == [pb.RegistryItem(tag=changed)]
    assert message.revision > snapshot.revision
    await registry.DeleteTag(pb.DeleteTagRequest(instance=at("w1"), name="kept", **origin()))
    message = await next_change(stream)
    assert (list(message.changed), list(message.removed)) == ([], [pb.RegistryItem(tag=changed)])
    progress = await read(stream)
    assert (list(progress.changed), list(progress.removed), progress.complete) == ([], [], True)
    stream.cancel()


async def test_list_is_paged_and_never_from_before_what_the_caller_saw(
    registry: RegistryServiceAsyncStub,
) -> None:
    written = [
        (await registry.SetTag(pb.SetTagRequest(instance=at(f"p{number}"), name="page", **origin()))).tag
        for number in range(3)
    ]
    first = await registry.ListTags(pb.ListTagsRequest(name="page", page_size=2))
    rest = await registry.ListTags(pb.ListTagsRequest(name="page", page_size=2, page_token=first.next_page_token))
    assert [*first.tags, *rest.tags] == written
    assert not rest.next_page_token
    ahead = pb.ListTagsRequest(min_index=first.index + 1)
    waiting = asyncio.ensure_future(registry.ListTags(ahead))
    await registry.SetTag(pb.SetTagRequest(instance=at("p9"), name="page", **origin()))
    assert (await waiting).index >= ahead.min_index
    behind = await refusal(registry.ListTags(pb.ListTagsRequest(min_index=2**60)))
    assert (behind.code, behind.reason) == (grpc.StatusCode.UNAVAILABLE, "INDEX_NOT_APPLIED")


async def test_automatic_recovery_is_gated_again_where_it_is_registered(
    member: MemberProcess, registry: RegistryServiceAsyncStub
) -> None:
    token = (await acquire(member)).lease.fencing_token
    policies = await registry.ListPolicies(pb.ListPoliciesRequest())

    async def register(*, automatic: bool = True, policy_revision: int = 0) -> str:
        request = journal_pb2.RegisterRecoveryRequest(
            recovery_id=new_id(),
            fencing_token=token,
            cluster_id=new_id(),
            failed_instance="gate:3306",
            automatic=automatic,
            policy_revision=policy_revision,
        )
        try:
            await member.journal.RegisterRecovery(request)
        except grpc.aio.AioRpcError as error:
            return parse_error(error).reason
        return "REGISTERED"

    instance = at("gate")
    await registry.BeginDowntime(pb.BeginDowntimeRequest(instance=instance, **origin()))
    assert await register() == "DOWNTIMED"
    assert await register(automatic=False) == "REGISTERED"
    await registry.EndDowntime(pb.EndDowntimeRequest(instance=instance, **origin()))
    await registry.SetSetting(pb.SetSettingRequest(name="recoveries", value="off", **origin()))
    assert await register() == "RECOVERIES_DISABLED"
    await registry.DeleteSetting(pb.DeleteSettingRequest(name="recoveries", **origin()))
    policy = pb.Policy(fleet=True, mode=pb.Policy.MODE_ACT)
    newest = (await registry.SetPolicy(pb.SetPolicyRequest(policy=policy, **origin()))).policy.written.log_index
    assert await register(policy_revision=policies.policy_revision or 1) == "POLICY_CHANGED"
    assert await register(policy_revision=newest) == "REGISTERED"


@pytest.mark.asyncio(loop_scope="function")
async def test_any_member_takes_a_write_and_answers_not_from_before_it(tmp_path: Path) -> None:
    async with consensus_group(tmp_path, extra=STEADY) as group:
        for each in group.members:
            each.start()
        follower, other = group.others(await group.leader(within=60))
        await group.agree(within=60)  # The last of them may still be starting.
        written = await follower.registry.SetTag(pb.SetTagRequest(instance=at("db1"), name="rack", **origin()))
        seen = pb.ListTagsRequest(min_index=written.tag.written.log_index)
        assert list((await other.registry.ListTags(seen)).tags) == [written.tag]
        newest = pb.ListTagsRequest(consistency=pb.READ_CONSISTENCY_LINEARIZABLE)
        assert list((await other.registry.ListTags(newest)).tags) == [written.tag]
        await group.agree(within=60)
