"""The listener that tells Prometheus what a process counts."""

import asyncio
import socket
import threading

import pytest
from opentelemetry.metrics import CallbackOptions, Observation
from prometheus_client.core import GaugeMetricFamily

from lab.eventually import eventually
from services.shared.runtime.telemetry.graphite import Graphite
from services.shared.runtime.telemetry.metrics import Metrics


async def ask(port: int, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(request)
        async with asyncio.timeout(5):
            return await reader.read()
    finally:
        writer.close()


async def test_metrics_are_told_in_the_format_of_prometheus() -> None:
    metrics = Metrics()
    metrics.meter("test").create_counter("primacy_test_things").add(3, {"kind": "good"})
    port = await metrics.listen("127.0.0.1:0")
    try:
        answer = await ask(port, b"GET /metrics HTTP/1.1\r\nHost: h\r\n\r\n")
    finally:
        metrics.close()
    assert answer.startswith(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain")
    assert b'primacy_test_things_total{kind="good"} 3.0' in answer
    assert b"process_open_fds" in answer


@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="another-path"),
        pytest.param(b"POST /metrics HTTP/1.1\r\n\r\n", id="another-method"),
        pytest.param(b"\x16\x03\x01 nonsense\r\n\r\n", id="no-http"),
    ],
)
async def test_anything_else_is_not_found(request_: bytes) -> None:
    metrics = Metrics()
    port = await metrics.listen("127.0.0.1:0")
    try:
        assert (await ask(port, request_)).startswith(b"HTTP/1.1 404")
    finally:
        metrics.close()


async def test_metrics_of_two_services_do_not_mix() -> None:
    one, other = Metrics(), Metrics()
    one.meter("one").create_counter("primacy_one").add(1)
    assert b"primacy_one" in one.text()
    assert b"primacy_one" not in other.text()


async def test_taken_address_is_an_error_of_the_start() -> None:
    one, other = Metrics(), Metrics()
    port = await one.listen("127.0.0.1:0")
    try:
        with pytest.raises(OSError, match="address already in use"):
            await other.listen(f"127.0.0.1:{port}")
    finally:
        one.close()


async def test_many_scrapes_cost_as_much_as_one() -> None:
    metrics, looks = Metrics(), 0

    def look(_: CallbackOptions) -> list[Observation]:
        nonlocal looks
        looks += 1
        return [Observation(1)]

    metrics.meter("test").create_observable_gauge("primacy_test_size", [look])
    port = await metrics.listen("127.0.0.1:0")
    try:
        answers = await asyncio.gather(*(ask(port, b"GET /metrics HTTP/1.1\r\n\r\n") for _ in range(20)))
    finally:
        metrics.close()
    assert all(b"primacy_test_size" in answer for answer in answers)
    assert looks < 10


def test_graphite_gets_paths_without_empty_parts() -> None:
    lag = GaugeMetricFamily("primacy_test_lag", "", labels=["server", "channel"])
    lag.add_metric(["db1.example:3306", ""], 3)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        Graphite(f"127.0.0.1:{listener.getsockname()[1]}", "primacy", "a.dc1").send([lag])
        with listener.accept()[0] as connection, connection.makefile() as received:
            assert received.read().startswith("primacy.a_dc1.primacy_test_lag.server.db1_example_3306 3.0 ")


async def test_unreachable_graphite_is_logged_once_and_tried_again(caplog: pytest.LogCaptureFixture) -> None:
    readers: list[threading.Thread] = []

    def observe(_: CallbackOptions) -> list[Observation]:
        readers.append(threading.current_thread())
        return [Observation(3)]

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        metrics = Metrics(Graphite(f"127.0.0.1:{closed.getsockname()[1]}", "primacy", "a"))
        metrics.meter("test").create_observable_gauge("primacy_test_lag", callbacks=[observe])
        pushing = asyncio.create_task(metrics.push(0.01))
        await eventually(lambda: len(readers) > 3, within=20)
        pushing.cancel()
    assert caplog.messages == ["metrics.not_sent"]
    assert set(readers) == {threading.current_thread()}, "instruments have no locks"
