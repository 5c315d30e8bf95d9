"""What hooks are told, as variables, as placeholders and as message; and which file of hooks is one."""

import json
import re
import subprocess
from copy import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from services.recovery.core.model.hooks import (
    PLACEHOLDERS,
    CallService,
    Hook,
    HookCall,
    HookFacts,
    HookPoint,
    Hooks,
    OnFailure,
    PostEvent,
    RunProgram,
    build_environment,
    substitute_placeholders,
)
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import PromotionPosition, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.integrations.hooks.caller import event_to_proto, variables_of
from services.recovery.integrations.hooks.configuration_file import read_hooks
from services.shared.offline.snapshot_file import SnapshotFileError
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.key import InstanceKey
from tests.support.recovery.side_effect_handlers import hook

DB1, DB2, DB3 = (InstanceKey(host, 3306) for host in ("db1", "db2", "db3"))
RECOVERY = Recovery(
    "0b8e4d3a-0000-4000-8000-00000000000a",
    RecoveryKind.DEAD_PRIMARY,
    "c1",
    DB1,
    cluster_alias="shop",
    orchestrator_code="DeadMaster",
    node="node1",
    fencing_token=41,
)
BEFORE = HookFacts(RECOVERY, "db1:3306", "shop.example", "it is dead", (DB2, DB3), automatic=True)
DONE = replace(
    RECOVERY,
    state=RecoveryState.SUCCEEDED_WITH_LOSSES,
    successor=DB2,
    lost_replicas=(DB3,),
    epoch=5,
    loss=Loss(LossState.BOUNDED, "A:7"),
)
AFTER = replace(BEFORE, recovery=DONE, successor_alias="two")

ORCHESTRATOR = {
    "ORC_FAILURE_TYPE": "DeadMaster",
    "ORC_INSTANCE_TYPE": "master",
    "ORC_IS_MASTER": "true",
    "ORC_IS_CO_MASTER": "false",
    "ORC_FAILURE_DESCRIPTION": "it is dead",
    "ORC_COMMAND": "",
    "ORC_FAILED_HOST": "db1",
    "ORC_FAILED_PORT": "3306",
    "ORC_FAILURE_CLUSTER": "db1:3306",
    "ORC_FAILURE_CLUSTER_ALIAS": "shop",
    "ORC_FAILURE_CLUSTER_DOMAIN": "shop.example",
    "ORC_COUNT_REPLICAS": "2",
    "ORC_IS_DOWNTIMED": "false",
    "ORC_AUTO_MASTER_RECOVERY": "true",
    "ORC_AUTO_INTERMEDIATE_MASTER_RECOVERY": "true",
    "ORC_ORCHESTRATOR_HOST": "node1",
    "ORC_RECOVERY_UID": RECOVERY.recovery_id,
    "ORC_IS_SUCCESSFUL": "true",
    "ORC_LOST_REPLICAS": "db3:3306",
    "ORC_REPLICA_HOSTS": "db2:3306,db3:3306",
    "ORC_SUCCESSOR_HOST": "db2",
    "ORC_SUCCESSOR_PORT": "3306",
    "ORC_SUCCESSOR_ALIAS": "two",
}


def orchestrator(facts: HookFacts) -> dict[str, str]:
    return {name: value for name, value in build_environment(facts).items() if name.startswith("ORC_")}


def test_scripts_for_orchestrator_find_what_they_know() -> None:
    assert orchestrator(AFTER) == ORCHESTRATOR


def test_without_gtid_hooks_learn_where_the_log_of_the_successor_began_to_count() -> None:
    promotion_position = PromotionPosition(BinlogPosition("binlog.000003", 900), BinlogPosition("binlog.000007", 155))
    placed = replace(AFTER, recovery=replace(DONE, promotion_position=promotion_position))
    event = event_to_proto(HookCall(hook(HookPoint.POST_FAILOVER, "page"), placed, "key-1"), 9)

    assert orchestrator(placed)["ORC_SUCCESSOR_BINLOG_COORDINATES"] == "binlog.000007:155"
    assert MessageToDict(event.successor_position) == {"file": "binlog.000007", "position": "155"}


def test_successor_has_no_variables_before_there_is_one() -> None:
    none = {name for name in ORCHESTRATOR if "SUCCESSOR" in name}

    assert set(orchestrator(BEFORE)) == set(ORCHESTRATOR) - none
    assert orchestrator(BEFORE)["ORC_IS_SUCCESSFUL"] == "false"


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (RecoveryKind.DEAD_CO_PRIMARY, ("co-master", "false", "true", "")),
        (RecoveryKind.DEAD_INTERMEDIATE, ("intermediate-master", "false", "false", "")),
        (RecoveryKind.DEAD_GROUP_MEMBER, ("group-member", "false", "false", "")),
        (RecoveryKind.FORCED_FAILOVER, ("master", "true", "false", "force-master-failover")),
        (RecoveryKind.FORCED_TAKEOVER, ("master", "true", "false", "force-master-takeover")),
        (RecoveryKind.SWITCHOVER, ("master", "true", "false", "graceful-master-takeover")),
    ],
)
def test_kinds_have_orchestrators_words(kind: RecoveryKind, words: tuple[str, ...]) -> None:
    told = orchestrator(replace(BEFORE, recovery=replace(RECOVERY, kind=kind)))

    names = ("ORC_INSTANCE_TYPE", "ORC_IS_MASTER", "ORC_IS_CO_MASTER", "ORC_COMMAND")
    assert tuple(told[name] for name in names) == words


def test_program_gets_token_and_term_and_none_of_our_settings() -> None:
    call = HookCall(hook(HookPoint.POST_FAILOVER, "page"), AFTER, "key-1", attempt=2)
    own = {"PATH": "/bin", "PRIMACY_RECOVERY_MYSQL_USER": "root", "PRIMACY_TERM": "1"}

    told = variables_of(call, 9, own, {"PAGER": "on", "PRIMACY_TERM": "1"})

    assert told["PATH"] == "/bin"
    assert told["PAGER"] == "on"
    assert "PRIMACY_RECOVERY_MYSQL_USER" not in told
    expected = {"FENCING_TOKEN": "41", "TERM": "9", "IDEMPOTENCY_KEY": "key-1", "ATTEMPT": "2", "EPOCH": "5"}
    assert {name: told[f"PRIMACY_{name}"] for name in expected} == expected
    assert (told["PRIMACY_HOOK_POINT"], told["PRIMACY_HOOK"]) == ("post_failover", "page")
    assert (told["PRIMACY_LOSS"], told["PRIMACY_LOSS_GTID_SET"]) == ("bounded", "A:7")


def test_placeholder_is_replaced_as_a_whole_argument_whatever_is_in_its_value() -> None:
    evil = replace(BEFORE, recovery=replace(RECOVERY, cluster_alias="x; rm -rf / `id` {failedHost}"))

    argv = substitute_placeholders(
        ("run", "{failureClusterAlias}", "{countSlaves}", "$(date)", "{successorHost}"), evil
    )

    assert argv == ("run", "x; rm -rf / `id` {failedHost}", "2", "$(date)", "{successorHost}")


def test_value_that_a_program_would_take_for_an_option_is_none() -> None:
    evil = replace(BEFORE, recovery=replace(RECOVERY, cluster_alias="--upload-file=x"))
    assert substitute_placeholders(("curl", "{failureClusterAlias}"), evil) == ("curl", "upload-file=x")


def test_event_says_the_same_as_the_environment() -> None:
    call = HookCall(hook(HookPoint.POST_FAILOVER, "page"), AFTER, "key-1", attempt=2)

    event = MessageToDict(event_to_proto(call, 9), preserving_proto_field_name=True)

    assert event == {
        "point": "HOOK_POINT_POST_FAILOVER",
        "hook": "page",
        "idempotency_key": "key-1",
        "attempt": 2,
        "fencing_token": "41",
        "term": "9",
        "node": "node1",
        "recovery_id": RECOVERY.recovery_id,
        "kind": "RECOVERY_KIND_DEAD_PRIMARY",
        "failure_type": "DeadMaster",
        "failure_description": "it is dead",
        "instance_type": "master",
        "cluster_id": "c1",
        "cluster_alias": "shop",
        "cluster_domain": "shop.example",
        "instance": "db1:3306",
        "replicas": ["db2:3306", "db3:3306"],
        "automatic": True,
        "successful": True,
        "successor": "db2:3306",
        "successor_alias": "two",
        "lost_replicas": ["db3:3306"],
        "epoch": "5",
        "loss": {"state": "STATE_BOUNDED", "gtid_set": "A:7", "acknowledged": {"state": "STATE_UNKNOWN"}},
    }


def test_file_says_hooks() -> None:
    text = """{
      "pre_failover": [
        {"name": "check", "exec": {"argv": ["/opt/check", "{failedHost}"], "environment": {"A": "b"}},
         "timeout": "5s", "on_failure": "retry", "attempts": 4},
        {"name": "log", "http": {"url": "https://hooks.example/x?y=1", "headers": {"X": "1"}}, "background": true}
      ],
      "post_failover": [{"name": "tell", "grpc": {"endpoint": "127.0.0.1:7000"}}],
      "detection_may_veto": true
    }"""

    assert read_hooks(json.loads(text)) == Hooks(
        (
            Hook(
                HookPoint.PRE_FAILOVER,
                "check",
                RunProgram(("/opt/check", "{failedHost}"), {"A": "b"}),
                timedelta(seconds=5),
                OnFailure.RETRY,
                attempts=4,
            ),
            Hook(
                HookPoint.PRE_FAILOVER,
                "log",
                PostEvent("https://hooks.example/x?y=1", {"X": "1"}),
                background=True,
            ),
            Hook(HookPoint.POST_FAILOVER, "tell", CallService("127.0.0.1:7000")),
        ),
        detection_may_veto=True,
    )


@pytest.mark.parametrize(
    ("wrong", "told"),
    [
        ({"name": "a b"}, "pre_failover[0].name: is not a name"),
        ({"exec": None}, "pre_failover[0]: has none of exec, grpc and http"),
        ({"exec": {"argv": []}}, "pre_failover[0].exec.argv: does not start with a program"),
        ({"exec": {"argv": ["{failedHost}"]}}, "pre_failover[0].exec.argv: does not start with a program"),
        ({"exec": {"argv": ["x", "--host={failedHost}"]}}, "exec.argv[1]: {failedHost} must be a whole argument"),
        ({"exec": {"argv": ["x", "{failedhost}"]}}, "exec.argv[1]: is not a placeholder"),
        ({"timeout": "86401s"}, "pre_failover[0].timeout: is not between 0 and one day"),
        ({"timeout": "0s"}, "pre_failover[0].timeout: is not between 0 and one day"),
        ({"attempts": 2}, "pre_failover[0].attempts: is allowed only with"),
        ({"background": True, "on_failure": "abort"}, "pre_failover[0].on_failure: nothing waits"),
        ({"exec": None, "http": {"url": "file:///etc/passwd"}}, "pre_failover[0].http.url: is not http://"),
        ({"exec": None, "grpc": {"endpoint": "7000"}}, "pre_failover[0].grpc.endpoint: '7000' is not host:port"),
        ({"shell": "rm"}, 'no field named "shell" at "Hook"'),
    ],
)
def test_file_that_says_something_impossible_is_refused_by_field(wrong: dict[str, Any], told: str) -> None:
    good: dict[str, Any] = {"name": "check", "exec": {"argv": ["/bin/true"]}}
    each = {name: value for name, value in {**good, **wrong}.items() if value is not None}

    with pytest.raises(SnapshotFileError) as refused:
        read_hooks({"pre_failover": [each]})
    assert told in str(refused.value)


def test_two_hooks_of_one_point_need_two_names() -> None:
    each = {"name": "check", "exec": {"argv": ["/bin/true"]}}

    assert len(read_hooks({"pre_failover": [each], "post_failover": [each]}).hooks) == 2
    with pytest.raises(SnapshotFileError, match=r"pre_failover\[1\]\.name"):
        read_hooks({"pre_failover": [each, each]})


def test_documentation_names_every_variable_and_every_placeholder() -> None:
    text = (Path(__file__).parents[5] / "docs/reference/hooks.md").read_text(encoding="utf-8")
    call = HookCall(hook(HookPoint.POST_FAILOVER, "page"), AFTER, "key-1")
    words = {*variables_of(call, 9, {}, {}), *PLACEHOLDERS, *(point.value for point in HookPoint)}

    documented = {word.strip("`") for word in re.findall(r"`[^`\n]+`", text)}
    assert words - documented <= {"{successorBinlogCoordinates}"}


def test_a_program_starts_however_much_was_lost() -> None:
    lost = replace(DONE, loss=Loss(LossState.UNKNOWN, "3e11fa47-71ca-11e1-9e33-c80aa9429562:1," * 100_000))
    environment = build_environment(replace(AFTER, recovery=lost))
    assert subprocess.run(["/bin/true"], env=environment, check=False).returncode == 0
