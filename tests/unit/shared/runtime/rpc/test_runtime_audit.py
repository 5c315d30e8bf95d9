"""Who changed what: each call that changes something has one record, and none waits for it or fails because of it."""

import asyncio
import json
import logging
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from primacy.consensus.v1 import (
    access_pb2,  # noqa: F401  Its methods are looked up by name.
    state_pb2,
)
from primacy.consensus.v1 import audit_pb2 as pb
from primacy.consensus.v1 import registry_pb2 as registry
from primacy.consensus.v1 import registry_pb2_grpc as pb_grpc
from primacy.discovery.v1 import discovery_pb2  # noqa: F401  Its methods are looked up by name.
from primacy.recovery.v1 import (  # noqa: F401  The same.
    cluster_pb2,
    export_pb2,
    fleet_pb2,
    notification_pb2,
    planned_work_pb2,
    recovery_pb2,
    topology_pb2,
)

from lab.eventually import eventually
from lab.nodes.certificates import Authority
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import ClusterUnknown, InvalidField, NoLeader
from services.shared.runtime.rpc import audit_trail
from services.shared.runtime.rpc.audit import MAX_TEXT, RECORDED, add_difference, message_text, note_response
from services.shared.runtime.rpc.audit_trail import MAX_RECORDS, PERIOD_S, AuditOutput, AuditTrail, Refusals
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.security.callers import FORWARDED_CALLER, Caller
from services.shared.runtime.security.roles import ROLE_MISSING, TOKEN_REFUSED, Role

ANN = Caller("cert:ann", "10.0.0.9:4711", Role.ADMIN)


class Registry(pb_grpc.RegistryServiceServicer):
    """Sets any setting but `none`, and never ends to delete one."""

    def __init__(self) -> None:
        self.deleting = asyncio.Event()

    async def SetSetting(self, request: registry.SetSettingRequest, context: Any) -> registry.SetSettingResponse:
        if request.name == "none":
            raise ClusterUnknown("none")
        return registry.SetSettingResponse()

    async def DeleteSetting(self, request: Any, context: Any) -> registry.DeleteSettingResponse:
        self.deleting.set()
        await asyncio.Event().wait()
        raise AssertionError

    async def ListSettings(self, request: Any, context: Any) -> registry.ListSettingsResponse:
        return registry.ListSettingsResponse()


class Group:
    """Takes records in place of consensus."""

    def __init__(self) -> None:
        self.records: list[pb.AuditRecord] = []

    async def take(self, request: state_pb2.AddAuditRecordsRequest) -> None:
        self.records += request.records


class World:
    """A server with TLS and roles, and callers."""

    def __init__(self, directory: Path) -> None:
        self._authority = Authority(directory / "certificates")
        own = self._authority.issue("node1")
        settings = ServiceSettings(tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca)
        self.group = Group()
        self.server = GrpcServer(
            settings, "consensus.primacy", {}, (), audit=self.group.take, replaced=lambda _method, _request: former()
        )
        self.registry = Registry()  # type: ignore[abstract]
        pb_grpc.add_RegistryServiceServicer_to_server(self.registry, self.server.grpc)
        self._port = self.server.listen("127.0.0.1:0")

    def caller(self, name: str) -> pb_grpc.RegistryServiceAsyncStub:
        issued = self._authority.issue(name, "admin" if name == "ann" else "")
        files = (file.read_bytes() for file in (issued.ca, issued.key, issued.cert))
        options = (("grpc.ssl_target_name_override", "node1"),)
        channel = grpc.aio.secure_channel(f"127.0.0.1:{self._port}", grpc.ssl_channel_credentials(*files), options)
        return pb_grpc.RegistryServiceStub(channel)


def former() -> Message:
    return registry.Setting(name="recoveries", value="on")


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[World]:
    world = World(directory)
    await world.server.start()
    try:
        yield world
    finally:
        await world.server.stop()


def test_all_recorded_methods_have_a_single_request() -> None:
    pool = descriptor_pool.Default()
    for method in RECORDED:
        found = pool.FindMethodByName(method.strip("/").replace("/", "."))
        assert not found.client_streaming, method


def test_probes_of_a_gateway_are_not_recorded() -> None:
    assert "/primacy.discovery.v1.DiscoveryService/Refresh" not in RECORDED


async def test_each_change_has_one_record_with_the_certified_identity(tmp_path: Path) -> None:
    off = registry.SetSettingRequest(name="recoveries", value="off", owner="bob", reason="network")
    async with serving(tmp_path) as world:
        ann, reader, node = map(world.caller, ("ann", "reader", "node1"))
        await ann.SetSetting(off)
        await ann.ListSettings(registry.ListSettingsRequest())
        await node.SetSetting(off, metadata=((FORWARDED_CALLER, ANN.serialise()),))
        for caller, name in ((reader, "recoveries"), (ann, "none")):
            # Only a node may name another caller.
            with pytest.raises(grpc.aio.AioRpcError):
                await caller.SetSetting(
                    registry.SetSettingRequest(name=name), metadata=((FORWARDED_CALLER, ANN.serialise()),)
                )
    done, refused, failed = world.group.records
    assert (done.caller, done.claimed_name, done.status, done.reason) == ("cert:ann", "bob", "OK", "")
    assert done.method == "/primacy.consensus.v1.RegistryService/SetSetting"
    assert done.address.startswith("127.0.0.1:")
    assert json.loads(done.arguments)["value"] == "off"
    assert json.loads(done.replaced)["value"] == "on"
    assert (refused.caller, refused.status, refused.reason) == ("cert:reader", "PERMISSION_DENIED", ROLE_MISSING)
    assert (failed.caller, failed.status, failed.reason) == ("cert:ann", "NOT_FOUND", "CLUSTER_UNKNOWN")


async def test_call_that_its_client_gave_up_has_a_record(tmp_path: Path) -> None:
    async with serving(tmp_path) as world:
        call = world.caller("ann").DeleteSetting(registry.DeleteSettingRequest(name="recoveries"))
        await eventually(world.registry.deleting.is_set, within=10)
        call.cancel()
        record = await eventually(lambda: world.group.records, within=5)
    assert [each.status for each in record] == ["CANCELLED"]


async def test_records_wait_for_consensus_and_no_call_waits_for_them(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    group = Group()
    answers: Iterator[Exception | None] = iter((NoLeader(), InvalidField("records", "are wrong"), None))

    async def send(request: state_pb2.AddAuditRecordsRequest) -> None:
        answer = next(answers)
        if answer is not None:
            raise answer
        await group.take(request)

    trail = AuditTrail(None, send, retry_s=0.01)
    trail.start()
    trail.add(pb.AuditRecord(audit_id="1", method="lost"))
    await eventually(lambda: "audit.not_replicated" in caplog.messages, within=5)
    trail.add(pb.AuditRecord(audit_id="2"))
    await trail.close()
    trail.add(pb.AuditRecord(audit_id="3"))
    assert [record.audit_id for record in group.records] == ["2"]
    assert "audit.waits" in caplog.messages
    assert caplog.messages.count("audit.call") == 3, "what is not replicated is in the log"


async def test_records_in_memory_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    trail = AuditTrail(None, Group().take)
    for _ in range(audit_trail.MAX_PENDING + 2):
        trail.add(pb.AuditRecord())
    assert caplog.messages.count("audit.not_replicated") == 2


def test_caller_without_a_role_cannot_fill_the_log() -> None:
    refusals = Refusals()
    admitted = [refusals.admit(pb.AuditRecord(audit_id=str(n), caller="eve"), float(n)) for n in range(1_000)]
    assert admitted.count(True) == MAX_RECORDS
    assert refusals.admit(pb.AuditRecord(caller="bob"), 2.0)
    assert refusals.end_s == PERIOD_S
    (last,) = refusals.take()
    assert (last.audit_id, last.further_refusals) == ("999", 1_000 - MAX_RECORDS - 1)
    assert refusals.admit(pb.AuditRecord(caller="eve"), PERIOD_S)


async def test_caller_with_an_invalid_token_cannot_push_records_out(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    trail = AuditTrail(None, None)
    for _ in range(2 * MAX_RECORDS):
        trail.add(pb.AuditRecord(caller="cert:eve", reason=TOKEN_REFUSED))
    assert caplog.messages.count("audit.call") == MAX_RECORDS


def test_text_of_a_request_is_short_and_harmless_whatever_it_has() -> None:
    hostile = "\x1b[2J\u202e\"'\\\n" * 100_000
    request = registry.SetPoolRequest(name=hostile, owner=hostile, reason=hostile)
    for _ in range(10_000):
        request.instances.append(hostile[:100])
    text = message_text(request)
    assert text.isprintable()
    assert len(text.encode()) < 2 * MAX_TEXT
    assert json.loads(text)["owner"]


def test_text_of_a_request_says_what_a_switch_was_set_to() -> None:
    assert json.loads(message_text(topology_pb2.SetReadOnlyRequest()))["read_only"] is False


def test_messages_in_a_map_are_recorded_as_json() -> None:
    request = topology_pb2.ConfigureServersRequest()
    request.fixes["db1:3306"].variables["read_only"] = "ON"
    assert json.loads(message_text(request))["fixes"]["db1:3306"]["variables"] == {"read_only": "ON"}


def test_record_names_the_recovery_of_an_answer_from_another_node() -> None:
    answer = recovery_pb2.StartSwitchoverResponse(recovery=recovery_pb2.Recovery(recovery_id="r1"))
    for response in (answer, answer.SerializeToString()):
        record = pb.AuditRecord(method="/primacy.recovery.v1.RecoveryService/StartSwitchover")
        note_response(record, response)
        assert (record.recovery_id, record.reason) == ("r1", "")


@pytest.mark.parametrize(
    "response",
    [
        recovery_pb2.StartFailoverResponse(plan={"refusal": "PLAN_REFUSAL_VETO", "refusal_reason": "it lags"}),
        topology_pb2.RelocateResponse(change={"refusal": 1, "refusal_reason": "it lags"}),
    ],
    ids=["recovery", "change"],
)
def test_record_of_a_refused_dry_run_has_the_reason(response: Message) -> None:
    record = pb.AuditRecord()
    note_response(record, response)
    assert (record.reason, record.problem) == ("PLAN_REFUSED", "it lags")


def test_records_go_to_a_file_and_to_syslog(tmp_path: Path) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as syslog:
        syslog.bind(("127.0.0.1", 0))
        syslog.settimeout(5)
        for target in (f"{tmp_path}/audit.log", f"syslog:127.0.0.1:{syslog.getsockname()[1]}"):
            output = AuditOutput(target, "recovery", "node1")
            output.write({"caller": "cert:ann"})
            output.close()
        sent = syslog.recv(10_000).decode()
    written = json.loads((tmp_path / "audit.log").read_text(encoding="utf-8"))
    assert (written["caller"], written["service"], written["node"]) == ("cert:ann", "recovery", "node1")
    assert '"cert:ann"' in sent


def test_file_that_cannot_be_written_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    output = AuditOutput(f"{tmp_path}/missing/audit.log", "recovery", "node1")
    output.write({"caller": "cert:ann"})
    output.close()
    assert "audit.not_written" in caplog.messages


def test_a_large_fleet_file_is_recorded_with_its_reason_and_a_part_of_its_difference() -> None:
    request = fleet_pb2.ApplyFleetRequest(document="# comment\n" * 10_000, owner="ann", reason="PR 412")
    response = fleet_pb2.ApplyFleetResponse()
    for number in range(1_000):
        response.impact.value_changes.add(scope=f"clusters.ä{number}", name="domain", before="not set", after="x")
    record = pb.AuditRecord(method="/primacy.recovery.v1.FleetService/ApplyFleet")
    add_difference(record, request.SerializeToString(), response.SerializeToString())
    assert json.loads(record.arguments)["reason"] == "PR 412"
    assert "comment" not in record.arguments
    assert record.changes[0] == "clusters.ä0 domain: not set -> x"
    assert record.changes[-1] == f"… {1_001 - len(record.changes)} more"
    assert record.ByteSize() < 6_000
