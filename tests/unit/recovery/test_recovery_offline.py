"""`primacy failover --plan --snapshot`: the service's plan of a file; what is malformed has its field and line."""

import json
from pathlib import Path
from typing import Any

import pytest

from lab.nodes.command_line import primacy
from services.ctl.output import json_line
from services.recovery import offline
from services.recovery.messages.convert import plan_to_proto
from services.shared.topology.convert import snapshot_to_proto
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.topologies import gtids, planned, primary, replica, snapshot

SERVERS = (primary(), replica("a"), replica("b", 90, data_center="west"))


def as_json(message):
    return json.loads(json_line(message))


def written(tmp_path: Path, **more: Any) -> Path:
    """Return a file with the servers, and further members."""
    file = tmp_path / "topology.json"
    file.write_text(json.dumps({**as_json(snapshot_to_proto(snapshot(*SERVERS))), **more}, indent=1))
    return file


def test_plan_of_a_file_is_the_planners(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert offline.main(["--failed", "p", str(written(tmp_path))]) == 0
    assert json.loads(capsys.readouterr().out) == as_json(plan_to_proto(planned(*SERVERS)))


POLICIES = [
    pytest.param({}, [], 0, "a", "", id="none"),
    pytest.param({"promotion_ignore_hosts": ["^a"]}, [], 0, "b", "", id="in the words of the proto"),
    pytest.param({"promotionIgnoreHosts": ["^a"]}, [], 0, "b", "", id="in camel case"),
    pytest.param(
        {"promotion_ignore_hosts": ["^a"], "prevent_cross_data_center": True},
        [],
        1,
        None,
        "PLAN_REFUSAL_VETO",
        id="veto",
    ),
    pytest.param({"loss_rule": "LOSS_RULE_LOSSLESS"}, [], 1, None, "PLAN_REFUSAL_VETO", id="durability"),
    pytest.param({}, ["--kind", "forced-takeover", "--target", "b:3306"], 0, "b", "", id="takeover"),
    pytest.param({}, ["--kind", "switchover", "--target", "b"], 1, None, "PLAN_REFUSAL_PRIMARY_NOT_HEALTHY", id="kind"),
]


@pytest.mark.parametrize(("policy", "arguments", "code", "chosen", "refusal"), POLICIES)
def test_policy_and_kind_steer_the_plan(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    policy: dict[str, Any],
    arguments: list[str],
    code: int,
    chosen: str | None,
    refusal: str,
) -> None:
    assert offline.main(["--failed", "p:3306", *arguments, str(written(tmp_path, policy=policy))]) == code
    told = json.loads(capsys.readouterr().out)
    assert told["successor"] == (f"{chosen}:3306" if chosen else "")
    assert told["refusal"] == (refusal or "PLAN_REFUSAL_UNSPECIFIED")


def test_rule_is_read_and_validity_need_not_be_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    content = as_json(snapshot_to_proto(snapshot(*SERVERS, replica("c", promotion_rule=PromotionRule.PREFER))))
    for instance in content["instances"]:
        del instance["reading"]["last_check_valid"]
    file = tmp_path / "topology.json"
    file.write_text(json.dumps(content))
    assert offline.main(["--failed", "p", str(file)]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["successor"] == "c:3306"


def broken(tmp_path: Path, old: str, new: str) -> Path:
    file = written(tmp_path, policy={"prevent_cross_region": False})
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new, 1))
    return file


WRONG = [
    pytest.param('"policy": {', '"policy": {"nonsense": 1,', 'no field named "nonsense"', id="unknown setting"),
    pytest.param(
        '"prevent_cross_region": false',
        '"promotion_ignore_hosts": ["["]',
        "policy.promotion_ignore_hosts",
        id="no re",
    ),
    pytest.param(
        '"prevent_cross_region": false',
        '"max_lost_transactions": 5',
        "policy.max_lost_transactions",
        id="contradiction",
    ),
    pytest.param('"server_id": 1,', '"server_id": "one",', "instances[2]: Failed to parse server_id", id="number"),
    pytest.param('"endpoint": "a', '"endpoint": "a b', "instances[0].endpoint", id="host"),
    pytest.param('"instances": [', '"instances": [,', "invalid JSON", id="no json"),
]


@pytest.mark.parametrize(("old", "new", "told"), WRONG)
def test_malformed_file_is_named_and_nothing_else_is_said(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, told: str
) -> None:
    file = broken(tmp_path, old, new)
    assert offline.main(["--failed", "p", str(file)]) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert told in output.err


def test_file_that_is_not_there_and_instance_that_is_not_in_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert offline.main(["--failed", "p", str(tmp_path / "nothing")]) == 2
    assert offline.main(["--failed", "z:1", str(written(tmp_path))]) == 3
    assert "z:1 is not in" in capsys.readouterr().err


COMMANDS = [
    pytest.param(["p:3306", "--output", "json"], 0, "", id="json"),
    pytest.param(["p:3306"], 0, "Fail over from p:3306 to a:3306", id="text"),
    pytest.param(["p:3306", "--kind", "nonsense"], 2, "", id="unknown kind"),
    pytest.param(["z:1"], 3, "", id="unknown instance"),
]


@pytest.mark.parametrize(("arguments", "code", "said"), COMMANDS)
async def test_command_line(tmp_path: Path, arguments: list[str], code: int, said: str) -> None:
    done = await primacy("failover", "--plan", "--snapshot", str(written(tmp_path)), *arguments)
    assert done.code == code, done.err
    assert bool(done.out) is (code == 0)
    assert said in done.out
    if "json" in arguments:
        assert json.loads(done.out)["plan"]["successor"] == "a:3306"


def told_of(tmp_path: Path, capsys: pytest.CaptureFixture[str], content: dict[str, Any], failed: str = "p") -> Any:
    """Return the plan of a file as written."""
    file = tmp_path / "topology.json"
    file.write_text(json.dumps(content))
    offline.main(["--failed", failed, str(file)])
    return json.loads(capsys.readouterr().out)


def sparse(name: str, last: int = 0, *, channel: dict[str, Any] | None = None, **facts: Any) -> dict[str, Any]:
    """Return a replica of `p` as somebody writes it who says only what matters."""
    executed = {"executed_gtid_set": gtids(last)} if last else {}
    return {"endpoint": name, "channels": [{"source": "p", **(channel or {})}], **executed, **facts}


ANSWERS: dict[str, Any] = {"reading": {"last_check_valid": True}}
PREFER: dict[str, Any] = {"promotion_rule": "PROMOTION_RULE_PREFER"}


def at(position: int) -> dict[str, Any]:
    return {"executed_position": {"file": "binlog.000001", "position": position}}


SPARSE = [
    pytest.param([sparse("a", 90), sparse("b", 100)], "b", ["a"], id="GTID sets alone"),
    pytest.param([sparse("a", 90, **ANSWERS), sparse("b", 100)], "a", [], id="one that is said to answer"),
    pytest.param([sparse("a"), sparse("b", **PREFER)], "b", ["a"], id="promotion rules alone"),
    pytest.param([sparse("a", channel=at(4)), sparse("b", channel=at(9))], "b", [], id="positions alone"),
    pytest.param(
        [
            sparse(name, executed_gtid_set=f"0-1-{last}", channel={"using_gtid": "Slave_Pos"})
            for name, last in (("a", 7), ("b", 9))
        ],
        "b",
        ["a"],
        id="MariaDB",
    ),
    pytest.param(
        [sparse("a", 100, log_replica_updates=False), sparse("b", 100, log_replica_updates=True)],
        "b",
        ["a"],
        id="one that is said not to log",
    ),
]


@pytest.mark.parametrize(("replicas", "chosen", "followers"), SPARSE)
def test_what_goes_without_saying_need_not_be_written(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    replicas: list[dict[str, Any]],
    chosen: str,
    followers: list[str],
) -> None:
    told = told_of(tmp_path, capsys, {"instances": [{"endpoint": "p"}, *replicas]})
    assert told["successor"] == f"{chosen}:3306"
    assert [s["instance"].removesuffix(":3306") for s in told["steps"] if s["kind"] == "STEP_KIND_REPOINT"] == followers


def test_switchover_of_a_sparse_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "topology.json"
    file.write_text(json.dumps({"instances": [{"endpoint": "p"}, sparse("a", 90), sparse("b", 90)]}))
    assert offline.main(["--failed", "p", "--kind", "switchover", "--target", "b", str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["successor"] == "b:3306"


EXAMPLES = Path(__file__).parents[2] / "testdata" / "snapshots"


@pytest.mark.parametrize(
    ("example", "failed", "chosen"),
    [("DeadMaster", "db0", "db2"), ("DeadCoMaster", "db0", "db1"), ("DeadIntermediateMaster", "db1", "db2")],
)
def test_examples_for_analysis_have_a_plan(
    capsys: pytest.CaptureFixture[str], example: str, failed: str, chosen: str
) -> None:
    assert offline.main(["--failed", failed, str(EXAMPLES / f"{example}.json")]) == 0
    assert json.loads(capsys.readouterr().out)["successor"] == f"{chosen}:3306"


def test_policy_may_have_the_names_of_orchestrator(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy = {"PreventCrossDataCenterMasterFailover": True, "FailMasterPromotionOnLagMinutes": 0}
    far = sparse("a", 100, data_center="west")
    told = told_of(tmp_path, capsys, {"instances": [far], "policy": policy})
    assert "prevent_cross_data_center" in told["refusal_reason"]
    late = sparse("a", 100, channel={"lag": "120s", "received_gtid_set": gtids(110)})
    told = told_of(tmp_path, capsys, {"instances": [late], "policy": {"FailMasterPromotionOnLagMinutes": 2}})
    assert "fail_promotion_on_lag is 120 s" in told["refusal_reason"]
