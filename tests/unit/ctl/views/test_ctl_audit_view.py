"""How the command line shows who changed what."""

import json

import pytest
from primacy.consensus.v1 import audit_pb2 as pb

from services.ctl.text import plain
from services.ctl.views.audit import audit_lines

SWITCHED = pb.AuditRecord(
    caller="unix:ann",
    claimed_name="ann@laptop",
    method="/primacy.consensus.v1.RegistryService/SetSetting",
    status="OK",
    arguments='{"request_id": "1", "owner": "ann@laptop", "reason": "a cut", "name": "recoveries", "value": "off"}',
    replaced='{"setting": {"value": "on", "written": {"owner": "bob", "log_index": 7}}}',
)


def shown(**changes: object) -> str:
    record = pb.AuditRecord()
    record.CopyFrom(SWITCHED)
    record.MergeFrom(pb.AuditRecord(**changes))  # type: ignore[arg-type]
    (text,) = audit_lines([record])
    return plain(text)[22:]


def test_call_is_one_line_with_what_it_changed() -> None:
    text = 'unix:ann  SetSetting  ok  name=recoveries value=off reason="a cut"  formerly value=on owner=bob'
    assert shown() == text


def test_changes_are_listed_by_server() -> None:
    fix = {"variables": {"read_only": "ON"}, "channel_timers": False}
    arguments = json.dumps({"fixes": {"db1:3306": fix, "db2:3306": fix}})
    assert "  db1:3306=(read_only=ON) db2:3306=(read_only=ON)  " in shown(arguments=arguments)


def test_keys_and_tokens_are_named_once_by_their_first_digits() -> None:
    issued = {"key_id": "b" * 64, "names": ["ann"], "issuer_key_id": "c" * 64}
    arguments = json.dumps({"digest": "a" * 64, "key_id": "b" * 64, "certificate": issued})
    assert f"  digest={'a' * 12} key_id={'b' * 12} names=ann  " in shown(arguments=arguments)


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"claimed_name": "carl"}, "unix:ann claims to be carl"),
        ({"status": "PERMISSION_DENIED", "reason": "ROLE_MISSING"}, "ROLE_MISSING"),
        ({"status": "CANCELLED"}, "CANCELLED"),
        ({"recovery_id": "r1"}, "recovery r1"),
        ({"further_refusals": 3}, "and 3 further refused calls"),
        ({"arguments": "cut {"}, "cut {"),
    ],
)
def test_line_names_what_is_unusual(changes: dict[str, object], part: str) -> None:
    assert part in shown(**changes)


@pytest.mark.parametrize("arguments", ['{"labels": {"validate_only": true}}', "70000 bytes", "{}"])
def test_only_the_field_of_the_request_makes_a_dry_run(arguments: str) -> None:
    assert "dry run" not in shown(arguments=arguments)


def test_dry_run_is_marked_and_a_cluster_has_its_name() -> None:
    cluster_id = "c52860fa-6c03-5d1c-94d7-5fd89df68c4c"
    arguments = f'{{"cluster": "{cluster_id}", "validate_only": true}}'
    records = [pb.AuditRecord(method="/a.B/StartSwitchover", status="OK", arguments=arguments)]
    (text,) = audit_lines(records, {cluster_id: "shop"})
    assert plain(text).endswith("dry run of StartSwitchover  ok  cluster=shop")
