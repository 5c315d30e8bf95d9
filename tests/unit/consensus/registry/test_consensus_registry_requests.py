"""Requests about items: which are refused, and the command and filter that the others make."""

from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.consensus.api.registry_requests import KINDS, filter_from_request, put_from_request, remove_from_request
from services.consensus.api.registry_server import ITEM_METHODS
from services.consensus.core.state.registry import MESSAGES, TRUST_KINDS, Item
from services.shared.runtime.errors import InvalidField
from tests.support.machine_script import Script

ORIGIN: dict[str, Any] = {"request_id": "0b8e4d3a-0000-4000-8000-0000000000aa", "owner": "ada", "reason": "why"}
CLUSTER = "0b8e4d3a-0000-4000-8000-0000000000cc"
DB1 = "DB1."
"""`db1:3306`, spelt another way."""
PREFER = topology_pb2.PROMOTION_RULE_PREFER
ACT, LOSSLESS = pb.Policy.MODE_ACT, pb.Policy.LOSS_RULE_LOSSLESS


def test_every_kind_has_three_methods_and_a_message() -> None:
    assert KINDS.keys() == MESSAGES.keys()
    forms = [(method.kind.name, method.lists, method.removes) for method in ITEM_METHODS.values()]
    in_state_service = "server_key", "durability_state", "known_router", "known_agent"
    of_nodes = [(kind, False, False) for kind in in_state_service]
    assert sorted(forms + of_nodes) == sorted(
        (kind, *form)
        for kind in KINDS.keys() - TRUST_KINDS - {"cluster_labels"}  # Those have `AccessService` and `FleetService`.
        for form in ((False, False), (False, True), (True, False))
    )


@pytest.mark.parametrize(
    ("kind", "put", "remove", "key"),
    [
        ("downtime", pb.BeginDowntimeRequest(instance=DB1, **ORIGIN), pb.EndDowntimeRequest, "instance:db1:3306"),
        (
            "downtime",
            pb.BeginDowntimeRequest(cluster=CLUSTER.upper(), **ORIGIN),
            pb.EndDowntimeRequest,
            f"cluster:{CLUSTER}",
        ),
        (
            "promotion_rule",
            pb.SetPromotionRuleRequest(instance=DB1, rule=PREFER, **ORIGIN),
            pb.DeletePromotionRuleRequest,
            "db1:3306",
        ),
        (
            "tag",
            pb.SetTagRequest(instance=DB1, name="rack", value="a7", **ORIGIN),
            pb.DeleteTagRequest,
            "db1:3306 rack",
        ),
        ("instance_site", pb.SetSiteRequest(instance=DB1, site="dc1", **ORIGIN), pb.DeleteSiteRequest, "db1:3306"),
        ("pool", pb.SetPoolRequest(name="readers", instances=[DB1], **ORIGIN), pb.DeletePoolRequest, "readers"),
        (
            "cluster_name",
            pb.SetClusterNameRequest(cluster=CLUSTER, alias="shop", **ORIGIN),
            pb.DeleteClusterNameRequest,
            CLUSTER,
        ),
        (
            "policy",
            pb.SetPolicyRequest(policy=pb.Policy(fleet=True, mode=ACT), **ORIGIN),
            pb.DeletePolicyRequest,
            "fleet",
        ),
        (
            "setting",
            pb.SetSettingRequest(name="recoveries", value="off", **ORIGIN),
            pb.DeleteSettingRequest,
            "recoveries",
        ),
    ],
)
def test_item_is_written_and_deleted_under_one_key(kind: str, put: Message, remove: type[Message], key: str) -> None:
    known = remove.DESCRIPTOR.fields_by_name
    deletion = remove(**{field.name: value for field, value in put.ListFields() if field.name in known})
    assert put_from_request(KINDS[kind], put).key == key
    assert remove_from_request(KINDS[kind], deletion).key == key


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        pytest.param({"owner": "\x1b[2J"}, "owner", id="escape sequence in a name"),
        pytest.param({"reason": "a\0"}, "reason", id="zero byte in a reason"),
        pytest.param({"value": "a\x9bb"}, "value", id="C1 control in a value"),
        pytest.param({"value": "a" * 256}, "value", id="long value"),
        pytest.param({"name": ""}, "name", id="no name"),
        pytest.param({"instance": None}, "instance", id="no instance"),
        pytest.param({"request_id": "1"}, "request_id", id="request id without a UUID"),
    ],
)
def test_invalid_field_is_named(fields: dict[str, Any], field: str) -> None:
    request = pb.SetTagRequest(**{**ORIGIN, "instance": DB1, "name": "size", "value": "big", **fields})
    assert _refused_field("tag", request) == field


@pytest.mark.parametrize(
    ("policy", "field"),
    [
        pytest.param({}, "policy", id="no scope"),
        pytest.param({"fleet": True}, "policy", id="sets nothing"),
        pytest.param({"fleet": True, "mode": 99}, "policy.mode", id="unknown mode"),
        pytest.param({"fleet": True, "min_observers": 8}, "policy.min_observers", id="too many observers"),
        pytest.param({"fleet": True, "block_period": Duration()}, "policy.block_period", id="no duration"),
        pytest.param({"cluster_id": "shop", "mode": ACT}, "policy.cluster_id", id="alias in place of an id"),
        pytest.param({"instance": "", "mode": ACT}, "policy.instance", id="no host"),
    ],
)
def test_invalid_field_of_a_policy_is_named(policy: dict[str, Any], field: str) -> None:
    assert _refused_field("policy", pb.SetPolicyRequest(policy=pb.Policy(**policy), **ORIGIN)) == field


def _refused_field(kind: str, request: Message) -> str:
    with pytest.raises(InvalidField) as refused:
        put_from_request(KINDS[kind], request)
    return refused.value.field


def test_cluster_cannot_have_the_name_of_a_server() -> None:
    request = pb.SetClusterNameRequest(cluster=CLUSTER, alias="db1:3306", **ORIGIN)
    with pytest.raises(InvalidField, match="alias: has the form of an endpoint"):
        put_from_request(KINDS["cluster_name"], request)


def test_what_only_the_log_knows_is_ignored_in_a_request() -> None:
    policy = pb.Policy(fleet=True, mode=ACT, written=pb.Written(owner="eve", log_index=9))
    policy.expire_time.FromSeconds(5)
    kept = Script().apply(put_from_request(KINDS["policy"], pb.SetPolicyRequest(policy=policy, **ORIGIN)))
    assert isinstance(kept, Item)
    assert (kept.value.written.owner, kept.value.HasField("expire_time")) == ("ada", False)


def test_duration_is_kept_in_its_valid_form() -> None:
    """A client can send any numbers; a reader that converts an invalid duration to JSON would fail."""
    policy = pb.Policy(fleet=True, block_period=Duration(seconds=9, nanos=2_000_000_000))
    kept = Script().apply(put_from_request(KINDS["policy"], pb.SetPolicyRequest(policy=policy, **ORIGIN)))
    assert isinstance(kept, Item)
    assert kept.value.block_period == Duration(seconds=11)


def test_words_of_any_language_are_taken() -> None:
    request = pb.SetTagRequest(**ORIGIN, instance=DB1, name="size", value="groß, 大きい")
    kept = Script().apply(put_from_request(KINDS["tag"], request))
    assert isinstance(kept, Item)
    assert kept.value.value == "groß, 大きい"


def test_one_error_names_all_invalid_fields() -> None:
    request = pb.SetPromotionRuleRequest(request_id="me", owner="ann", instance="db1:0", expire_after=Duration())
    request.update_mask.paths.append("rule")
    with pytest.raises(InvalidField) as refusal:
        put_from_request(KINDS["promotion_rule"], request)
    assert [field for field, _ in refusal.value.violations] == ["request_id", "instance", "rule", "expire_after"]


def test_unknown_fields_of_a_client_do_not_reach_the_log() -> None:
    """Equal requests must make equal entries, whatever protos the client was built from."""
    request = pb.SetTagRequest(instance=DB1, name="size", **ORIGIN)
    newer = pb.SetTagRequest.FromString(request.SerializeToString() + b"\xfa\x07\x01x")
    assert put_from_request(KINDS["tag"], newer) == put_from_request(KINDS["tag"], request)


def test_list_has_the_items_with_the_values_of_the_request() -> None:
    script = Script()
    for number, (host, value) in enumerate((("db1", "a"), ("db1", ""), ("db2", "a"))):
        request = pb.SetTagRequest(instance=host, name=f"n{number}", value=value, **ORIGIN)
        request.request_id = f"0b8e4d3a-0000-4000-8000-00000000000{number}"
        script.apply(put_from_request(KINDS["tag"], request))

    def found(**fields: Any) -> list[str]:
        selects = filter_from_request(pb.ListTagsRequest(page_size=5, min_index=1, **fields))
        return [item.value.name for item in script.machine.registry.all("tag") if selects(item)]

    assert found() == ["n0", "n1", "n2"]
    assert found(instance=DB1) == ["n0", "n1"]
    assert found(instance=DB1, value="") == ["n1"]
    assert found(name="n2", value="a") == ["n2"]
