"""No client keeps the gateway from answering others: load balancers learn of a new primary from it."""

import asyncio
import gzip
import json
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from lab.errors import MissingPrerequisite
from lab.nodes.certificates import Authority, bearer_token, trust_state
from services.gateway import http
from services.gateway.http import MAX_OF_VIEWER, Response, read_body
from services.gateway.listener import MAX_OF_HOST, HttpListener
from services.gateway.settings import GatewaySettings
from services.gateway.wrong_tokens import BURST, INTERVAL_S
from services.shared.runtime.process import raise_file_limit
from tests.support.http import client_tls, fetch
from tests.unit.gateway.gateways import DISCOVERY, Discovery, gateway

_WHOLE = b"GET /a HTTP/1.1\r\nhost: a\r\n\r\n"


@pytest.mark.parametrize(
    ("sent", "answers"),
    [
        pytest.param(b"", 0, id="nothing"),
        pytest.param(b"GET /a HTTP/1.1\r\nho", 0, id="half a head"),
        pytest.param(_WHOLE + b"GET /a HTTP/1.1\r\nho", 1, id="half a head after a request"),
        pytest.param(b"POST /a HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\n{", 0, id="half a body"),
    ],
)
async def test_request_that_is_not_sent_in_time_ends_its_connection(sent: bytes, answers: int) -> None:
    async def app(scope: object, receive: object, send: object) -> None:
        await read_body(receive)  # type: ignore[arg-type]
        await Response(200).send(send)  # type: ignore[arg-type]

    listener = HttpListener(GatewaySettings(), "127.0.0.1:0", request_s=0.2)
    serving = asyncio.create_task(listener.serve(app))
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(sent)
    async with asyncio.timeout(5):
        received = b""
        try:
            while part := await reader.read(9999):
                received += part
        except ConnectionResetError:
            pass
    assert received.count(b"200 OK") == answers
    writer.close()
    listener.stop()
    await serving


async def test_viewer_sends_short_requests_only_and_sees_no_internal_error(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node, eve = authority.issue("node1"), authority.issue("eve")
    files = {
        "tls_cert_file": node.cert,
        "tls_key_file": node.key,
        "tls_ca_file": node.ca,
    }
    async with gateway(Discovery(), **files) as (port, _):  # type: ignore[abstract, arg-type]
        tls, path = client_tls(eve), f"{DISCOVERY}/GetCluster"
        empty = json.dumps({"instances": [{}] * (MAX_OF_VIEWER // 3)}).encode()
        assert (await fetch(port, path, empty, tls=tls)).status == 413, "parsing it would stop the gateway"
        packed = {"content-type": "application/json", "content-encoding": "gzip"}
        assert (await fetch(port, path, gzip.compress(b" " * (1 << 20)), packed, tls=tls)).status >= 400
        for headers in ({"primacy-forward": "a\tb"}, {"traceparent": "\xe9"}, {"x-name": "\xe9"}):
            assert (await fetch(port, path, {"cluster": "shop"}, headers, tls=tls)).status == 200
        for odd in ("/api/leader-check/%C2%B2", "/api/instance/db1/%C2%B2", f"/primary/shop?wait={'9' * 300}h"):
            response = await fetch(port, odd, tls=tls)
            assert b"Internal Server Error" not in response.body, odd


async def test_long_response_waits_for_its_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "_SLICE_S", 0.01)
    sent: list[int] = []

    async def send(event: dict[str, Any]) -> None:
        sent.append(len(event["body"]))
        if len(sent) == 2:
            await asyncio.Event().wait()  # The client has stopped reading.

    with pytest.raises(TimeoutError):
        await http.sliced(send)({"type": "http.response.body", "body": bytes(1 << 20)})
    assert sent == [http.SLICE] * 2


async def test_wrong_tokens_are_limited_without_locking_known_ones_out(tmp_path: Path) -> None:
    node = Authority(tmp_path).issue("node1")
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    trust = trust_state({}, *(bearer_token(name, "viewer", name) for name in ("first", "second")))
    async with gateway(Discovery(), None, (), trust, **files) as (port, _):  # type: ignore[abstract]

        async def status(token: str) -> int:
            headers, tls = {"authorization": f"Bearer {token}"}, client_tls(node, shown=False)
            return (await fetch(port, f"{DISCOVERY}/GetCluster", {"cluster": "shop"}, headers, tls=tls)).status

        assert {await status("expired") for _ in range(5 * BURST)} == {401, 429}
        assert await status("first") == 200, "a client that repeats one token does not block its neighbours"
        started = time.monotonic()
        guesses = [await status(f"guess{number}") for number in range(5 * BURST)]
        assert set(guesses) == {401, 429}
        assert guesses.count(401) <= BURST + (time.monotonic() - started) / INTERVAL_S
        assert await status("first") == 200


@pytest.mark.slow
async def test_connection_beyond_the_limit_of_its_address_is_refused_with_the_number() -> None:
    if raise_file_limit() < 2 * MAX_OF_HOST + 1_000:
        raise MissingPrerequisite("both ends of all connections need a higher limit of open files")
    async with gateway(Discovery()) as (port, _):  # type: ignore[abstract]
        with ExitStack() as stack:
            for _ in range(MAX_OF_HOST):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                stack.callback(writer.close)
                writer.write(b"GET /health HTTP/1.1\r\nhost: a\r\n\r\n")
                assert b" 429 " not in await reader.readline()
            refused = await fetch(port, "/health")
        assert refused.status == 429
        assert str(MAX_OF_HOST) in refused.json["message"]
