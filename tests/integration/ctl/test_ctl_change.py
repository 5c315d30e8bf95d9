"""Commands that change servers: what each asks for, what it shows, and how it ends."""

import asyncio
import json
import re
from typing import Any

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import change_pb2, recovery_pb2, topology_pb2
from primacy.topology.v1 import topology_pb2 as shared

from lab.eventually import eventually
from lab.nodes.suite import free_base_port
from services.ctl.__main__ import run
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.errors import NoLeader
from tests.integration.ctl.ctl_world import FakeNode, running

A, B = "a:3306", "b:3306"
REQUEST = "0b8e4d3a-0000-4000-8000-0000000000aa"
STEP = recovery_pb2.Step(
    number=1,
    lane=1,
    instance=A,
    wait="replicates from b",
    statements=["STOP REPLICA", "CHANGE ..."],
    undo_statements=["BACK"],
    purpose="follow b instead of p",
)


def change(state: int = 0, **fields: Any) -> recovery_pb2.TopologyChange:
    kind = change_pb2.CHANGE_KIND_RELOCATE
    common = {"kind": kind, "instance": A, "source": B, "steps": [STEP], "state": state}
    return recovery_pb2.TopologyChange(**{**common, **fields})


COMMANDS: list[tuple[list[str], str, dict[str, Any]]] = [
    (["server", "relocate", "a", "--below", "b"], "Relocate", {"source": B, "timeout": "10s"}),
    (
        ["server", "relocate", "a", "--replicas", "--below", "b", "--only", "x"],
        "RelocateReplicas",
        {"source": B, "pattern": "x"},
    ),
    (["server", "replication", "repoint", "a"], "Repoint", {"source": ""}),
    (["server", "relocate", "a", "--up", "--channel", "x"], "MoveUp", {"channel": "x"}),
    (["server", "relocate", "a", "--take-source"], "TakeSource", {"timeout": "10s"}),
    (["server", "relocate", "a", "--regroup"], "RegroupReplicas", {}),
    (["server", "relocate", "a", "--take-siblings"], "TakeSiblings", {"pattern": ""}),
    (["server", "relocate", "a", "--co-primary"], "MakeCoPrimary", {}),
    (["server", "replication", "detach", "a"], "Detach", {}),
    (["server", "replication", "detach", "a", "--expect-epoch", "0"], "Detach", {"expected_epoch": 0}),
    (["server", "replication", "reattach", "a"], "Reattach", {}),
    (["server", "replication", "start", "a", "--step-timeout", "3s"], "StartReplication", {"timeout": "3s"}),
    (["server", "replication", "stop", "a", "--drain"], "StopReplication", {"nicely": True}),
    (["server", "replication", "restart", "a"], "RestartReplication", {}),
    (["server", "replication", "skip", "a"], "SkipTransaction", {}),
    (["server", "replication", "reset", "a"], "ResetReplica", {}),
    (["server", "replication", "delay", "a", "7s"], "ChangeDelay", {"delay": "7s"}),
    (["server", "replication", "delay", "a", "0s"], "ChangeDelay", {"delay": "0s"}),
    (["server", "replication", "gtid", "a", "on"], "SetGtidPositioning", {"enabled": True}),
    (["server", "replication", "gtid", "a", "off"], "SetGtidPositioning", {"enabled": False}),
    (["server", "read-only", "a", "on"], "SetReadOnly", {"read_only": True}),
    (["server", "read-only", "a", "off"], "SetReadOnly", {"read_only": False}),
    (["server", "semi-sync", "a", "--replica", "on"], "SetSemiSync", {"replica_side": True, "source_side": None}),
    (["server", "errant", "inject", "a", "--only", "x:1"], "InjectEmpty", {"gtid_set": "x:1"}),
    (["server", "purge-logs", "a", "--keep-from", "log.7"], "PurgeBinaryLogs", {"oldest_log": "log.7"}),
    (["server", "kill-query", "a", "7", "--session"], "KillQuery", {"connection_id": 7, "whole_session": True}),
]


def field(request: Any, name: str) -> Any:
    """Return a field of a request; None when it is absent."""
    descriptor = request.DESCRIPTOR.fields_by_name[name]
    if descriptor.has_presence and not request.HasField(name):
        return None
    value = getattr(request, name)
    return f"{value.seconds}s" if hasattr(value, "seconds") else value


async def test_every_command_asks_for_what_it_says(capsys: pytest.CaptureFixture[str]) -> None:
    methods = topology_pb2.DESCRIPTOR.services_by_name["TopologyService"].methods_by_name
    responses = {name: getattr(topology_pb2, f"{name}Response") for name in methods}
    planned = {name: response(change=change()) for name, response in responses.items()}
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), planned)
    async with running(node):
        for arguments, method, fields in COMMANDS:
            options = ["--plan", "--reason", "a test", "--request-id", REQUEST, "--nodes", str(node.node)]
            code = await asyncio.to_thread(run, [*arguments, *options])
            assert code == 0, (arguments, capsys.readouterr().err)
            asked, request = node.asked[-1]
            assert (asked, request.instance, request.validate_only) == (method, A, True)
            assert (request.reason, request.request_id) == ("a test", REQUEST)
            assert "@" in request.owner
            assert {name: field(request, name) for name in fields} == fields
    assert {method for _, method, _ in COMMANDS} == set(methods) - {"EnableClusterGtid", "ConfigureServers"}
    assert ": planned  (nothing was changed)" in capsys.readouterr().out


async def test_every_change_names_the_epoch_and_ends_with_a_sentence(capsys: pytest.CaptureFixture[str]) -> None:
    succeeded = change(recovery_pb2.TopologyChange.STATE_SUCCEEDED)
    answers = {method: getattr(topology_pb2, f"{method}Response")(change=succeeded) for _, method, _ in COMMANDS}
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), {**answers, "GetRecovery": NoLeader()})
    async with running(node):
        for arguments, method, fields in COMMANDS:
            assert await asyncio.to_thread(run, [*arguments, "--nodes", str(node.node)]) == 0
            request = [request for name, request in node.asked if name == method][-1]
            assert field(request, "expected_epoch") == fields.get("expected_epoch", 3), arguments
            assert re.fullmatch(r"[^{}]*a:3306[^{}]*\.", capsys.readouterr().out.splitlines()[-1]), arguments


async def test_slow_change_shows_its_running_step(capsys: pytest.CaptureFixture[str]) -> None:
    step = recovery_pb2.Step(kind=recovery_pb2.STEP_KIND_CHANGE, instance=A, state=STEP.STATE_RUNNING, purpose="drain")
    answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    record = recovery_pb2.GetRecoveryResponse(recovery=recovery_pb2.Recovery(steps=[step]))
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), {"StopReplication": answer, "GetRecovery": record})
    async with running(node):
        arguments = ["server", "replication", "stop", "a", "--request-id", REQUEST, "--nodes", str(node.node)]
        command = asyncio.create_task(asyncio.to_thread(run, arguments))
        try:
            await eventually(lambda: [name for name, _ in node.asked].count("GetRecovery") > 1, within=30)
        finally:
            answer.set_result(topology_pb2.StopReplicationResponse(change=change(S.STATE_SUCCEEDED)))
        assert await command == 0
    lines = capsys.readouterr().out.splitlines()
    assert (lines[0], lines[-1]) == ("  change    running a:3306  drain", "Replication on a:3306 is stopped.")
    assert node.asked[-1][1].recovery_id == REQUEST


UNDONE = recovery_pb2.Step(
    instance=A, kind=recovery_pb2.STEP_KIND_UNDO, state=STEP.STATE_DONE, error="it does not replicate"
)
REMAINS = recovery_pb2.Step(instance=A, state=STEP.STATE_FAILED, remaining_statements=["START REPLICA"])
S = recovery_pb2.TopologyChange
ENDS = [
    pytest.param(change(S.STATE_SUCCEEDED), 0, "done", id="done"),
    pytest.param(change(S.STATE_PARTLY), 5, "partly done", id="partly"),
    pytest.param(
        change(S.STATE_UNDONE, steps=[UNDONE]),
        1,
        "it does not replicate",
        id="undone",
    ),
    pytest.param(
        change(S.STATE_FAILED, steps=[REMAINS]),
        1,
        "remains: START REPLICA;",
        id="failed",
    ),
]


@pytest.mark.parametrize(("answer", "code", "said"), ENDS)
async def test_end_of_a_change_is_its_exit_code(
    answer: recovery_pb2.TopologyChange, code: int, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    node = FakeNode(
        NodeAddress("127.0.0.1", free_base_port(1)),
        {"Relocate": topology_pb2.RelocateResponse(change=answer), "GetRecovery": NoLeader()},
    )
    async with running(node):
        arguments = ["server", "relocate", "a", "--below", "b", "--nodes", str(node.node)]
        assert await asyncio.to_thread(run, arguments) == code
        assert said in capsys.readouterr().out
        assert await asyncio.to_thread(run, [*arguments, "--output", "json"]) == code
        assert json.loads(capsys.readouterr().out)["kind"] == "CHANGE_KIND_RELOCATE"


async def test_plan_shows_statements_what_undoes_them_and_who_is_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    left = change_pb2.LeftOut(instance=B, refusal=change_pb2.CHANGE_REFUSAL_NO_GTID, reason="by file and offset")
    refused = change(steps=[], refusal=change_pb2.CHANGE_REFUSAL_PURGED, refusal_reason="it has purged x:1")
    answers = {
        "Relocate": topology_pb2.RelocateResponse(change=change(left_out=[left], notes=["it stands still"])),
        "MoveUp": topology_pb2.MoveUpResponse(change=refused),
    }
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), answers)
    async with running(node):
        common = ["--plan", "--full", "--nodes", str(node.node)]
        assert await asyncio.to_thread(run, ["server", "relocate", "a", "--below", "b", *common]) == 0
        assert capsys.readouterr().out.splitlines() == [
            "move a:3306 below b:3306: planned  (nothing was changed)",
            "steps",
            "   1 a:3306  follow b instead of p",
            "       STOP REPLICA;",
            "       CHANGE ...;",
            "       -- wait until it replicates from b",
            "       -- undo: BACK;",
            "not changed",
            "  b:3306: by file and offset",
            "note it stands still",
            "to run this plan, replace --plan with `--expect-epoch 3`",
        ]
        assert await asyncio.to_thread(run, ["server", "relocate", "a", "--up", *common]) == 1
        assert "refused: it has purged x:1" in capsys.readouterr().out
        assert await asyncio.to_thread(run, ["server", "read-only", "a", "maybe", *common]) == 2


async def test_errant_transactions_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    instances = [shared.Instance(endpoint=A, errant_gtid_set="x:1"), shared.Instance(endpoint=B)]
    snapshot = shared.TopologySnapshot(instances=instances)
    answers = {
        "GetTopology": discovery_pb2.GetTopologyResponse(snapshot=snapshot),
        "ListFindings": analysis_pb2.ListFindingsResponse(),
    }
    node = FakeNode(NodeAddress("127.0.0.1", free_base_port(1)), answers)
    async with running(node):
        assert await asyncio.to_thread(run, ["server", "errant", "list", "--nodes", str(node.node)]) == 5
        assert capsys.readouterr().out == "a:3306  x:1\n"
