"""The conversion of timestamps between the clocks of a service and its callers."""

import importlib
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.consensus.v1 import journal_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2

from services.shared.runtime.rpc.contract import contract_files
from services.shared.runtime.rpc.timestamps import ClockInterceptor, shifted
from tests.support.stepped_system import stepped_system

THEN_S = 1_800_000_000
NEVER_S = 30_000_000_000


def record_at(time_s: int) -> journal_pb2.RecoveryRecord:
    time = Timestamp(seconds=time_s)
    step = journal_pb2.StepRecord(intent_time=time, data=recovery_pb2.Step(start_time=time).SerializeToString())
    data = recovery_pb2.Recovery(start_time=time).SerializeToString()
    return journal_pb2.RecoveryRecord(register_time=time, data=data, steps=[step, step])


def test_nested_and_serialized_times_are_shifted_in_a_copy() -> None:
    record = record_at(THEN_S)
    assert shifted(record, timedelta(seconds=-60)) == record_at(THEN_S - 60)
    assert record == record_at(THEN_S)
    assert shifted(shifted(record, timedelta(milliseconds=-1)), timedelta(milliseconds=1)) == record
    assert shifted(record, timedelta()) is record


@pytest.mark.parametrize("record", [record_at(0), record_at(NEVER_S), journal_pb2.RecoveryRecord(data=b"\xff")])
def test_missing_times_and_never_stay(record: journal_pb2.RecoveryRecord) -> None:
    assert shifted(record, timedelta(hours=1)) == record


@dataclass
class Context:
    clock: str

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("primacy-clock", self.clock),) if self.clock else ()


@pytest.mark.parametrize(
    ("clock", "uses_wall_clock", "ahead_s"),
    [
        pytest.param("", False, -60, id="a person"),
        pytest.param("nonsense", False, -60, id="malformed"),
        pytest.param("{boot} {before} -60000", False, 0, id="started before the step"),
        pytest.param("{boot} {before} 0", False, 0, id="called before the step"),
        pytest.param("{boot} {after} 0", False, -60, id="started after the step"),
        pytest.param("other 1 0", False, -60, id="another host"),
        pytest.param("other 1 5000", False, -65, id="another host after its own step"),
        pytest.param("", True, 0, id="a person calls consensus"),
        pytest.param("{boot} {before} -60000", True, 60, id="a service calls consensus"),
    ],
)
async def test_server_converts_both_directions(clock: str, uses_wall_clock: bool, ahead_s: int) -> None:
    async def serve(request: Any, _: object) -> bytes:
        assert request.at_time.seconds == THEN_S
        return discovery_pb2.GetTopologyResponse(as_of_time=request.at_time).SerializeToString()

    with stepped_system() as system:
        system.pass_time(1, step_s=-60)
        origins = {"before": system.steady_origin_us(), "after": system.wall_origin_us()}
        handler = ClockInterceptor(uses_wall_clock=uses_wall_clock).wrap(
            grpc.unary_unary_rpc_method_handler(serve), "/primacy.discovery.v1.DiscoveryService/GetTopology"
        )
        request = discovery_pb2.GetTopologyRequest(at_time=Timestamp(seconds=THEN_S + ahead_s))
        response = await handler.unary_unary(request, Context(clock.format(boot=system.boot_id(), **origins)))
    parsed = discovery_pb2.GetTopologyResponse.FromString(response) if isinstance(response, bytes) else response
    assert parsed.as_of_time == request.at_time


def test_every_method_of_the_contract_can_be_converted() -> None:
    """Timestamps in a stream of requests would not be, and `wrap` refuses them."""
    for file in (file for file in contract_files() if file.package.startswith("primacy.")):
        importlib.import_module(f"{file.name.removesuffix('.proto').replace('/', '.')}_pb2")
        for service in file.service:
            for method in service.method:
                kind = (
                    grpc.stream_stream_rpc_method_handler
                    if method.client_streaming
                    else grpc.unary_unary_rpc_method_handler
                )
                assert ClockInterceptor().wrap(kind(print), f"/{file.package}.{service.name}/{method.name}")
