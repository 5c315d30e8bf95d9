"""A router that is refused, or follows no gateway, makes the group not ready for a failover."""

from __future__ import annotations

from primacy.recovery.v1.node_report_pb2 import NodeReport

from services.gateway.http import Request
from services.gateway.routers import Routers
from services.recovery.core.health.group import router_problems

STREAM = Request("GET", "/routes/shop", "/routes/shop", headers={"primacy-router": "web1"})
CLIENT = "10.0.0.7:40000"


def test_router_is_reported_from_the_end_of_its_last_stream_until_it_is_forgotten() -> None:
    now_s = 0.0
    first, second = Routers(lambda: now_s), Routers(lambda: now_s)

    def reasons() -> list[str]:
        reports = [NodeReport(routers=gateway.states()) for gateway in (first, second)]
        return [condition.reason for condition in router_problems(reports)]

    with first.following(STREAM, CLIENT):
        with second.following(STREAM, CLIENT):
            pass
        now_s += 60
        assert reasons() == []
    now_s += 5
    assert reasons() == []
    now_s += 10
    assert reasons() == ["router-silent"]
    second.note_refusal(STREAM, CLIENT)
    assert reasons() == ["router-refused"]
    now_s += 3600
    assert reasons() == []


def test_router_with_an_id_stays_the_same_router_at_another_address() -> None:
    now_s = 0.0
    routers = Routers(lambda: now_s)
    stream = Request("GET", STREAM.path, STREAM.path, headers={**STREAM.headers, "primacy-router-id": "router-0.db"})
    with routers.following(stream, CLIENT):
        pass
    with routers.following(stream, "10.0.0.8:40000"):
        now_s += 60
        assert routers.states() == {"router-0.db": "following"}
