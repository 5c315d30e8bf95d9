"""The network of a company: its own certificate authority, and a forward proxy that leads every name to one port."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from lab.options import HOST


@dataclass
class WebProxy:
    """`requests` has the head of the first request on each connection."""

    url: str = ""
    requests: list[str] = field(default_factory=list)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)


@asynccontextmanager
async def web_proxy(monkeypatch: pytest.MonkeyPatch, port: int | None = None) -> AsyncIterator[WebProxy]:
    """Serve as the only proxy in the environment; without the `port` of a server, refuse every request."""
    proxy, handlers = WebProxy(), []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.append(asyncio.current_task())
        with closing(writer), suppress(asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            proxy.requests.append(head.decode())
            if port is None:
                writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
                return
            from_server, to_server = await asyncio.open_connection(HOST, port)
            if head.startswith(b"CONNECT "):
                writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            else:
                to_server.write(head)
            await asyncio.gather(_copy(reader, to_server), _copy(from_server, writer))

    async with await asyncio.start_server(serve, HOST, 0) as server:
        proxy.url = f"http://{HOST}:{server.sockets[0].getsockname()[1]}"
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
            monkeypatch.setenv(name, proxy.url)
        yield proxy
        await asyncio.gather(*handlers)


def trust_system_wide(monkeypatch: pytest.MonkeyPatch, ca_file: Path) -> None:
    """Let OpenSSL trust an authority, as `update-ca-certificates` does. Libraries keep the lists that they bring."""
    for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
