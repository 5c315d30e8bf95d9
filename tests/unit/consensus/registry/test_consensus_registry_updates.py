"""An update changes only what it names: from the request to the stored item."""

from __future__ import annotations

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
from services.consensus.core.state.commands import PutItem, decode_command, encode_command
from services.consensus.core.state.encoded_fields import fields_by_number
from services.consensus.core.state.registry import Item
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
