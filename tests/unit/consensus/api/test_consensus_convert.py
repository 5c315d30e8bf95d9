"""Requests whose times and spans could never be told again are refused: one in the log would break every list."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from google.protobuf import duration_pb2, timestamp_pb2
from primacy.consensus.v1 import journal_pb2 as pb
from primacy.consensus.v1 import registry_pb2

from services.consensus.api.convert import record_steps_from_proto, register_from_proto
from services.consensus.api.registry_requests import KINDS, put_from_request
from services.consensus.core.state.registry import Item
from services.shared.runtime.errors import InvalidField
from tests.support.machine_script import Script

ID = "6f2c1d0e-7a57-4c1c-9f0b-0d4f0c6a5b11"
LATEST = timestamp_pb2.Timestamp(seconds=253_402_300_799)
"""The last second that a time can name."""
ENDLESS = duration_pb2.Duration(seconds=2**62)
TOO_LONG = duration_pb2.Duration(seconds=3_661 * 86_400)


begin_downtime = partial(put_from_request, KINDS["downtime"])


def downtime(begin_time: timestamp_pb2.Timestamp) -> registry_pb2.BeginDowntimeRequest:
    instance = "db1:3306"
    return registry_pb2.BeginDowntimeRequest(
        request_id=ID, owner="ops", reason="upgrade", instance=instance, begin_time=begin_time
    )


def register(block_period: duration_pb2.Duration) -> pb.RegisterRecoveryRequest:
    return pb.RegisterRecoveryRequest(
        recovery_id=ID, cluster_id=ID, fencing_token=1, failed_instance="db1:3306", block_period=block_period
    )


def intent(hold: duration_pb2.Duration) -> pb.RecordStepRequest:
    step = pb.StepRecord(number=1, phase=pb.StepRecord.PHASE_INTENT, hold=hold)
    return pb.RecordStepRequest(recovery_id=ID, fencing_token=1, step=step)


@pytest.mark.parametrize(
    ("parse", "request_", "field"),
    [
        pytest.param(begin_downtime, downtime(LATEST), "begin_time", id="downtime-in-the-last-year"),
        pytest.param(register_from_proto, register(ENDLESS), "block_period", id="endless-block"),
        pytest.param(register_from_proto, register(TOO_LONG), "block_period", id="block-of-eleven-years"),
        pytest.param(record_steps_from_proto, intent(ENDLESS), "step.hold", id="endless-hold"),
    ],
)
def test_time_that_could_not_be_told_is_refused(parse: Callable[[Any], object], request_: Any, field: str) -> None:
    with pytest.raises(InvalidField) as refused:
        parse(request_)
    assert refused.value.field == field


def test_latest_downtime_can_be_told() -> None:
    begin = timestamp_pb2.Timestamp(seconds=221_845_392_000)
    kept = Script().apply(begin_downtime(downtime(begin)))
    assert isinstance(kept, Item)
    assert kept.value.begin_time == begin
    assert kept.value.end_time.ToDatetime().year == 9000
