"""An update changes only what it names: from the request to the stored item."""

import uuid
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from hypothesis import given
from hypothesis import strategies as st
from primacy.consensus.v1 import registry_pb2 as pb

from services.consensus.api.registry_requests import KINDS, put_from_request
from services.consensus.api.registry_server import ITEM_METHODS
from services.consensus.core.errors import Contradiction, ItemChanged, ItemUnknown
from services.consensus.core.state.commands import EndDue, PutItem, RaiseGroupVersion, decode_command, encode_command
from services.consensus.core.state.encoded_fields import fields_by_number
from services.consensus.core.state.registry import Item
from services.shared.group_version import GroupVersion
from services.shared.runtime.errors import InvalidField
from tests.support.machine_script import Script, origin

Fields = dict[str, Any]
CLUSTER = "0b8e4d3a-0000-4000-8000-0000000000cc"
KEYS: dict[str, Fields] = {
    "SetPolicy": {"fleet": True},
    "SetClusterName": {"cluster": CLUSTER},
    "SetPromotionRule": {"instance": "db1:3306"},
    "SetSite": {"instance": "db1:3306"},
    "SetTag": {"instance": "db1:3306", "name": "rack"},
    "SetPool": {"name": "readers"},
    "SetSetting": {"name": "recoveries"},
}
STRICT, ACT, OBSERVE = {"durability": "DURABILITY_STRICT"}, {"mode": "MODE_ACT"}, {"mode": "MODE_OBSERVE"}
BOUNDED = {"loss_rule": "LOSS_RULE_BOUNDED", "max_lost_transactions": "5"}
PREFER, MUST_NOT = {"rule": "PROMOTION_RULE_PREFER"}, {"rule": "PROMOTION_RULE_MUST_NOT"}
NAME = {"alias": "shop", "domain": "shop.example"}
FOR_AN_HOUR, ENDS = {"expire_after": "3600s"}, {"expire_time": "1970-01-01T01:00:00Z"}


def command(method: str, fields: Fields) -> PutItem:
    """Return the command of a request with these fields in JSON; `mask` has the paths of its mask."""
    values = {**KEYS[method], **fields}
    mask = values.pop("mask", "").split()
    if method == "SetPolicy":
        values = {"expire_after": values.pop("expire_after", None), "policy": values}
    request = getattr(pb, f"{method}Request")(request_id=str(uuid.uuid4()), owner="ada", reason="why")
    ParseDict(values, request).update_mask.paths.extend(mask)
    put = put_from_request(ITEM_METHODS[method].kind, request)
    assert decode_command(encode_command(put)) == put
    return put


def values_in(item: object) -> Fields:
    assert isinstance(item, Item), item
    values = MessageToDict(item.value, preserving_proto_field_name=True)
    del values["written"], values["etag"]
    if "cluster_id" in values:  # A request names its cluster, and the item has the ID.
        values["cluster"] = values.pop("cluster_id")
    return values


@pytest.mark.parametrize(
    ("method", "stored", "update", "expected"),
    [
        pytest.param("SetPolicy", STRICT, ACT, STRICT | ACT, id="without a mask, the fields that are set"),
        pytest.param("SetPolicy", ACT, {"move_events": False}, ACT | {"move_events": False}, id="false is a value"),
        pytest.param("SetPolicy", STRICT | ACT, {"mask": "mode"}, STRICT, id="named and absent is cleared"),
        pytest.param("SetPolicy", OBSERVE, STRICT | ACT | {"mask": "mode"}, ACT, id="set but not named is ignored"),
        pytest.param("SetPolicy", STRICT | FOR_AN_HOUR, ACT | {"mask": "*"}, ACT, id="a star replaces"),
        pytest.param("SetPolicy", STRICT, ACT | {"mask": "fleet mode written"}, STRICT | ACT, id="key in the mask"),
        pytest.param(
            "SetPolicy",
            {"promotion_ignore_hosts": ["a", "b"]},
            {"promotion_ignore_hosts": ["c"]},
            {"promotion_ignore_hosts": ["c"]},
            id="a list is replaced",
        ),
        pytest.param(
            "SetPolicy", {"replica_wait": "1.500s"}, {"replica_wait": "0s"}, {"replica_wait": "0s"}, id="a duration too"
        ),
        pytest.param(
            "SetPolicy",
            BOUNDED,
            {"loss_rule": "LOSS_RULE_LOSSLESS"},
            {"loss_rule": "LOSS_RULE_LOSSLESS"},
            id="the limit goes with its rule",
        ),
        pytest.param(
            "SetPolicy", BOUNDED, {"max_lost_transactions": 0}, BOUNDED | {"max_lost_transactions": "0"}, id="new limit"
        ),
        pytest.param("SetPolicy", STRICT | ACT, FOR_AN_HOUR, STRICT | ACT | ENDS, id="only the lifetime"),
        pytest.param("SetClusterName", NAME, {"alias": "store"}, NAME | {"alias": "store"}, id="the domain stays"),
        pytest.param("SetClusterName", NAME, {"domain": "x"}, NAME | {"domain": "x"}, id="the alias stays"),
        pytest.param("SetClusterName", NAME, {"mask": "domain"}, {"alias": "shop"}, id="the domain is removed"),
        pytest.param("SetPromotionRule", PREFER | FOR_AN_HOUR, MUST_NOT, MUST_NOT | ENDS, id="the end stays"),
        pytest.param("SetPromotionRule", PREFER | FOR_AN_HOUR, {"mask": "expire_after"}, PREFER, id="no end any more"),
        pytest.param("SetTag", {"value": "a7"}, {}, {"value": "a7"}, id="the value stays"),
        pytest.param("SetTag", {"value": "a7"}, {"mask": "value"}, {}, id="the value is emptied"),
        pytest.param("SetPool", {"instances": ["a:1"]}, FOR_AN_HOUR, {"instances": ["a:1"]} | ENDS, id="members stay"),
        pytest.param("SetSetting", {"value": "off"}, {"value": "on", "mask": "value"}, {"value": "on"}, id="setting"),
    ],
)
def test_update_changes_only_what_it_names(method: str, stored: Fields, update: Fields, expected: Fields) -> None:
    script = Script()
    script.apply(command(method, stored))
    script = script.restarted()
    before = script.machine.registry.items()
    assert values_in(script.machine.registry.validate(0, command(method, update))) == KEYS[method] | expected
    assert script.machine.registry.items() == before
    assert values_in(script.apply(command(method, update))) == KEYS[method] | expected


@pytest.mark.parametrize(
    ("stored", "update", "field"),
    [
        pytest.param(STRICT, OBSERVE | FOR_AN_HOUR, "expire_after", id="the durability would end with the mode"),
        pytest.param(OBSERVE | FOR_AN_HOUR, STRICT | {"mask": "durability expire_after"}, "expire_after", id="or stay"),
        pytest.param({"fence_required": False}, {"loss_rule": "LOSS_RULE_LOSSLESS"}, "fence_required", id="together"),
        pytest.param(BOUNDED, {"mask": "max_lost_transactions"}, "max_lost_transactions", id="rule without its limit"),
        pytest.param(ACT, {"mask": "mode"}, "policy", id="nothing is left"),
    ],
)
def test_update_is_refused_if_the_resulting_policy_is_invalid(stored: Fields, update: Fields, field: str) -> None:
    script = Script()
    policy = script.apply(command("SetPolicy", stored))
    refusal = script.machine.registry.validate(0, command("SetPolicy", update))
    assert isinstance(refusal, Contradiction)
    assert refusal.field == field
    assert script.apply(command("SetPolicy", update)) == refusal
    assert script.machine.registry.all("policy") == (policy,)


@pytest.mark.parametrize(
    ("method", "update", "field"),
    [
        pytest.param("SetPolicy", ACT | {"mask": "mode durabilty"}, "update_mask", id="misspelt path"),
        pytest.param("SetPolicy", ACT | {"mask": "fleet"}, "update_mask", id="only the key"),
        pytest.param("SetTag", {"mask": "expire_after"}, "update_mask", id="tags do not expire"),
        pytest.param("SetClusterName", {"mask": "alias"}, "alias", id="a required field is cleared"),
        pytest.param("SetSetting", {}, "value", id="no value"),
        pytest.param("SetPolicy", ACT | {"etag": "new"}, "policy.etag", id="no etag"),
    ],
)
def test_invalid_update_names_its_field(method: str, update: Fields, field: str) -> None:
    with pytest.raises(InvalidField) as refusal:
        command(method, update)
    assert refusal.value.field == field


def test_update_creates_no_item_that_lacks_a_required_field() -> None:
    assert Script().apply(command("SetClusterName", {"domain": "x"})) == ItemUnknown("cluster_name", CLUSTER)


def test_update_keeps_nothing_of_an_item_that_has_ended() -> None:
    script = Script()
    script.apply(command("SetPolicy", OBSERVE | FOR_AN_HOUR))
    expected = {"fleet": True} | STRICT
    assert values_in(script.machine.registry.validate(3_600_000, command("SetPolicy", STRICT))) == expected
    assert values_in(script.apply(command("SetPolicy", STRICT), stamp_ms=3_600_000)) == expected


def test_only_one_of_two_writes_with_the_same_etag_takes_effect() -> None:
    script, etag = Script(), "0"
    for _ in range(2):
        first = script.apply(command("SetPolicy", ACT | {"etag": etag}))
        assert isinstance(first, Item)
        second = command("SetPolicy", OBSERVE | {"etag": etag})
        etag = first.value.etag
        assert script.apply(second) == script.restarted().apply(second) == ItemChanged("policy", "fleet", etag)


def test_update_keeps_the_fields_of_a_later_release() -> None:
    script, later = Script(), b"\xfa\x07\x01x\x81\x08" + bytes(8) + b"\x8d\x08" + bytes(4)
    script.apply(PutItem(origin("q1"), "policy", "fleet", command("SetPolicy", STRICT).data + later))
    policy = script.apply(command("SetPolicy", ACT))
    assert isinstance(policy, Item)
    assert policy.data == command("SetPolicy", STRICT | ACT).data + later


@given(st.integers(0, 2**64 - 1), st.lists(st.text(max_size=200), max_size=3))
def test_encoded_fields_are_those_of_the_message(limit: int, hosts: list[str]) -> None:
    data = pb.Policy(max_lost_transactions=limit, promotion_ignore_hosts=hosts).SerializeToString()
    fields, numbers = fields_by_number(data), KINDS["policy"].numbers
    assert pb.Policy.FromString(fields.pop(numbers["max_lost_transactions"])) == pb.Policy(max_lost_transactions=limit)
    assert pb.Policy.FromString(b"".join(fields.values())) == pb.Policy(promotion_ignore_hosts=hosts)


def test_every_write_can_be_validated_and_every_update_has_a_mask_and_an_etag() -> None:
    for name, method in ITEM_METHODS.items():
        fields = getattr(pb, f"{name}Request").DESCRIPTOR.fields_by_name
        assert method.lists or "validate_only" in fields, name
        if name.startswith("Set"):
            assert name in KEYS
            assert "update_mask" in fields, name
            assert "etag" in (fields["policy"].message_type.fields_by_name if "policy" in fields else fields), name


# A lifetime applies to the values that are written with it: afterwards, the earlier values are in force again.

HOUR_MS = 3_600_000
FENCE, NO_FENCE = {"fence_required": True}, {"fence_required": False}
LOSSLESS, AVAILABLE = {"loss_rule": "LOSS_RULE_LOSSLESS"}, {"loss_rule": "LOSS_RULE_AVAILABILITY_FIRST"}


def for_good(fields: Fields) -> Fields:
    """Return a write as the command line makes it without --for."""
    return fields | {"mask": " ".join((*fields, "expire_after"))}


def written(method: str, *writes: Fields, version: int = GroupVersion.V0_5) -> Script:
    script = Script()
    script.apply(RaiseGroupVersion(group_version=int(version)))
    for write in writes:
        assert isinstance(script.apply(command(method, write)), Item)
    return script


def in_force(script: Script, method: str) -> Fields | None:
    items = script.machine.registry.items().values()
    for item in items:
        return {
            name: value
            for name, value in values_in(item).items()
            if name not in (*KEYS[method], "permanent", "expire_time")
        }
    return None


@pytest.mark.parametrize(
    ("writes", "meanwhile", "afterwards"),
    [
        pytest.param([FENCE | LOSSLESS, BOUNDED | FOR_AN_HOUR], FENCE | BOUNDED, FENCE | LOSSLESS, id="one of two"),
        pytest.param([BOUNDED, AVAILABLE | FOR_AN_HOUR], AVAILABLE, BOUNDED, id="the limit returns with its rule"),
        pytest.param([FENCE, AVAILABLE | FOR_AN_HOUR | {"mask": "*"}], AVAILABLE, FENCE, id="replaced for a while"),
        pytest.param([FENCE | ACT, FOR_AN_HOUR | {"mask": "mode"}], FENCE, FENCE | ACT, id="cleared for a while"),
        pytest.param([ACT, OBSERVE | FOR_AN_HOUR, OBSERVE | FOR_AN_HOUR], OBSERVE, ACT, id="renewed"),
        pytest.param([ACT, OBSERVE | FOR_AN_HOUR, FOR_AN_HOUR], OBSERVE, ACT, id="only the lifetime renewed"),
        pytest.param([OBSERVE | FOR_AN_HOUR], OBSERVE, None, id="nothing before"),
        pytest.param([OBSERVE | FOR_AN_HOUR, for_good(FENCE)], OBSERVE | FENCE, FENCE, id="permanent meanwhile"),
        pytest.param([ACT, OBSERVE | FOR_AN_HOUR, FENCE], OBSERVE | FENCE, ACT | FENCE, id="also without a mask"),
        pytest.param([FENCE, OBSERVE | FOR_AN_HOUR, for_good(ACT)], ACT | FENCE, ACT | FENCE, id="ended early"),
        pytest.param([FENCE, OBSERVE | FOR_AN_HOUR, STRICT | {"mask": "*"}], STRICT, STRICT, id="replaced for good"),
        pytest.param([FENCE, OBSERVE | FOR_AN_HOUR, {"mask": "fence_required"}], OBSERVE, None, id="cleared for good"),
    ],
)
def test_permanent_policy_returns(writes: list[Fields], meanwhile: Fields, afterwards: Fields | None) -> None:
    script = written("SetPolicy", *writes).restarted()
    assert in_force(script, "SetPolicy") == meanwhile

    script.apply(EndDue(), stamp_ms=HOUR_MS)

    assert in_force(script, "SetPolicy") == in_force(script.restarted(), "SetPolicy") == afterwards
    assert script.machine.registry.due_ms is None


@pytest.mark.parametrize(
    ("method", "permanent", "temporary"),
    [
        ("SetPromotionRule", MUST_NOT, PREFER),
        ("SetPool", {"instances": ["a:1"]}, {"instances": ["b:1"]}),
        ("SetPolicy", {"promotion_ignore_hosts": [letter * 99 for letter in "abc"]}, {"promotion_ignore_hosts": ["d"]}),
    ],
)
def test_item_returns_with_its_author_as_a_new_change(method: str, permanent: Fields, temporary: Fields) -> None:
    script = written(method, permanent, temporary | FOR_AN_HOUR)
    registry = script.machine.registry
    revision = registry.revision
    assert in_force(script, method) == temporary

    script.apply(EndDue(), stamp_ms=HOUR_MS)

    [item] = registry.items().values()
    assert in_force(script, method) == permanent
    assert (item.owner, item.reason, item.log_index) == ("ada", "why", script.index)
    assert registry.changed_since(revision) == [(item.kind, item.key)]


@pytest.mark.parametrize(
    ("writes", "refused", "field"),
    [
        pytest.param([OBSERVE | FOR_AN_HOUR], AVAILABLE | {"expire_after": "60s"}, "expire_after", id="two ends"),
        pytest.param([LOSSLESS, AVAILABLE | FOR_AN_HOUR], for_good(NO_FENCE), "fence_required", id="after the end"),
    ],
)
def test_write_beside_temporary_values_is_refused(writes: list[Fields], refused: Fields, field: str) -> None:
    refusal = written("SetPolicy", *writes).apply(command("SetPolicy", refused))
    assert isinstance(refusal, Contradiction)
    assert refusal.field == field


def test_dry_run_after_the_end_sees_the_permanent_values() -> None:
    script = written("SetPolicy", ACT, OBSERVE | FOR_AN_HOUR)
    planned = script.machine.registry.validate(HOUR_MS, command("SetPolicy", STRICT))
    assert values_in(planned) == KEYS["SetPolicy"] | ACT | STRICT


def test_entries_of_an_older_group_version_keep_their_outcome() -> None:
    script = written("SetPolicy", ACT, OBSERVE | FOR_AN_HOUR, version=GroupVersion.V0_4)
    script.apply(EndDue(), stamp_ms=HOUR_MS)
    assert in_force(script, "SetPolicy") is None
