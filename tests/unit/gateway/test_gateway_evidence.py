"""Which readings show a gateway without a leader that the primary was not replaced."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.directory import PublishedPrimary
from services.gateway.evidence import doubt_about

NOW = datetime(2026, 1, 1, tzinfo=UTC)
PRIMARY = PublishedPrimary("c1", "shop", "p:3306", 2)


def server(host: str, source: str = "p", silent_s: int = 0, io: str = "ON", **facts: Any) -> pb.Instance:
    seen = Timestamp(seconds=int(NOW.timestamp()) - silent_s)
    reading = pb.Reading(
        last_check_valid=not silent_s, last_seen_time=seen, first_missed_time=seen if silent_s else None
    )
    member = pb.Instance(endpoint=f"{host}:3306", reading=reading, **facts)
    if source:
        member.channels.add(source=f"{source}:3306", io_state=f"THREAD_STATE_{io}")
    return member


@pytest.mark.parametrize(
    ("others", "is_kept"),
    [
        pytest.param([], True, id="no-replicas"),
        pytest.param([server("a"), server("b", "a")], True, id="chain"),
        pytest.param([server("a"), server("b", io="OFF")], True, id="stopped-for-a-backup"),
        pytest.param([server("a", io="OFF"), server("b", io="CONNECTING")], False, id="none-connected"),
        pytest.param([server("a"), server("b", silent_s=2)], False, id="cut-with-a-local-replica"),
        pytest.param([server("a"), server("b", silent_s=60)], True, id="replica-failed-earlier"),
        pytest.param([server("b", silent_s=60)], False, id="only-replica-failed-earlier"),
        pytest.param([server("b", silent_s=2, promotion_rule=pb.PROMOTION_RULE_MUST_NOT)], True, id="must-not"),
        pytest.param([server("b", silent_s=2, log_bin=False)], True, id="no-binary-log"),
        pytest.param([server("a"), server("b", "")], False, id="promoted"),
        pytest.param([server("a"), server("b", io="OFF", channels_left_over=True)], False, id="promoted-with-channel"),
        pytest.param([server("former", "", silent_s=2, role=pb.ROLE_DEPOSED)], True, id="dead-former-primary"),
        pytest.param([server("former", "", silent_s=2, role=pb.ROLE_CLAIMED)], False, id="being-promoted"),
        pytest.param([server("former", "", read_only=True, role=pb.ROLE_FENCED)], True, id="fenced-former-primary"),
        pytest.param(
            [server("a"), server("former", silent_s=2, role=pb.ROLE_FENCED)], False, id="rejoined-former-primary"
        ),
        pytest.param([server("a", "", group=pb.GroupState(name="g"))], True, id="galera"),
    ],
)
def test_primary_is_kept_only_on_evidence(others: list[pb.Instance], is_kept: bool) -> None:
    doubt = doubt_about(PRIMARY, [server("p", ""), *others], NOW, NOW - timedelta(seconds=10))
    assert (not doubt) is is_kept, doubt
