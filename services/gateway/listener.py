"""The HTTP listener: uvicorn in the event loop of the service; it provides the address and certificate of clients."""

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, Final

import h11
import uvicorn
from cryptography import x509
from uvicorn.protocols.http.h11_impl import H11Protocol

from services.gateway.settings import GatewaySettings
from services.shared.runtime.listening import bind_listeners, read_tls_context
from services.shared.runtime.security.certificates import names_in

log = logging.getLogger(__name__)

CONNECTION: Final = "connection"
"""Key of the `Connection` in the state of an ASGI scope."""
MAX_CONNECTIONS: Final = 12_000
MAX_OF_HOST: Final = 8_000
"""Maximum number of connections from one address, so that one client cannot take them all."""
_REQUEST_S: Final = 10.0
"""How long a client may take to send a request, with its body."""
_STOP_GRACE_S: Final = 2
_LOOK_S: Final = 1.0
"""Minimum interval between two checks of the TLS files."""
_ESTABLISHED: Final = 1  # linux/tcp_states.h


class Connection:
    """The connection of a client: its addresses and certificate."""

    def __init__(self, transport: asyncio.BaseTransport, refusal: str) -> None:
        self.refusal = refusal
        """The limit that this connection exceeds; empty = its requests are served."""
        self._socket: socket.socket = transport.get_extra_info("socket")
        host, port = transport.get_extra_info("peername")[:2]
        self.client = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        """Address and port of the client."""
        tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        self.certificate: dict[str, Any] | None = None if tls is None else tls.getpeercert()
        """The client's verified certificate; empty or None without one."""
        der = None if tls is None else tls.getpeercert(binary_form=True)
        self.certificate_pem = ssl.DER_cert_to_PEM_cert(der).encode() if der else b""

    def is_open(self) -> bool:
        """Return whether the client is still connected, so that its port cannot belong to another process."""
        try:
            return self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _ESTABLISHED
        except OSError:
            return False


class _Protocol(H11Protocol):
    """Adds the connection to the scope of each request, and ends connections that take too long to send one."""

    _slow: asyncio.TimerHandle | None = None

    def __init__(self, *arguments: Any, request_s: float, by_host: Counter[str], **others: Any) -> None:
        super().__init__(*arguments, **others)
        self._by_host, self._host = by_host, ""
        self._request_s = request_s

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._slow = self.loop.call_later(self._request_s, transport.abort)
        self._host = self.client[0] if self.client else ""
        self._by_host[self._host] += 1
        refusal = ""
        if self._by_host[self._host] > MAX_OF_HOST:
            refusal = f"the limit of {MAX_OF_HOST} connections from {self._host} is reached; use another node"
        elif len(self.connections) > MAX_CONNECTIONS:
            refusal = f"the limit of {MAX_CONNECTIONS} connections is reached; use another node"
        self.app_state = {**self.app_state, CONNECTION: Connection(transport, refusal)}

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._limit_request()

    def on_response_complete(self) -> None:
        """Wait for the next request; a part of it may have already arrived."""
        super().on_response_complete()
        self._limit_request()

    def _limit_request(self) -> None:
        """Start the timeout of an incomplete request, and stop that of a complete one."""
        state = self.conn.their_state
        if state is h11.SEND_BODY or (state is h11.IDLE and self.conn.trailing_data[0]):
            self._slow = self._slow or self.loop.call_later(self._request_s, self.transport.abort)
        elif self._slow is not None:
            self._slow.cancel()
            self._slow = None

    def connection_lost(self, exc: Exception | None) -> None:
        if self._slow is not None:
            self._slow.cancel()
        self._by_host[self._host] -= 1
        if not self._by_host[self._host]:
            del self._by_host[self._host]
        super().connection_lost(exc)


class _Server(uvicorn.Server):
    """A uvicorn server that runs until `stopping` is set, and does not handle signals: the service does."""

    def __init__(self, config: uvicorn.Config, stopping: asyncio.Event) -> None:
        super().__init__(config)
        self._stopping = stopping

    async def main_loop(self) -> None:
        """Renew the `Date` header each second. uvicorn's own loop wakes up ten times as often to poll for its end."""
        while not self._stopping.is_set():
            await self.on_tick(0)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._stopping.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


class HttpListener:
    """Serves an ASGI application."""

    def __init__(self, settings: GatewaySettings, host_port: str, request_s: float = _REQUEST_S) -> None:
        """Bind the address; wait up to two seconds if it is in use.

        Raises:
            OSError: The address is in use or belongs to another host, or a TLS file cannot be read.
        """
        self._sockets = bind_listeners(host_port, only_ipv4=bool(settings.bind))
        self.port: int = self._sockets[0].getsockname()[1]
        self._settings = settings
        self._request_s = request_s
        self._stopping = asyncio.Event()

    async def serve(self, app: Any) -> None:
        settings = self._settings
        config = uvicorn.Config(
            app,
            http=partial(_Protocol, request_s=self._request_s, by_host=Counter()),  # type: ignore[arg-type]
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=_STOP_GRACE_S,
            timeout_keep_alive=60,
            ssl_context_factory=(lambda _config, _default: tls_context(settings)) if settings.tls_enabled else None,
        )
        await _Server(config, self._stopping).serve(sockets=self._sockets)

    def stop(self) -> None:
        """Refuse new connections, wait up to two seconds for running requests, then stop."""
        self._stopping.set()


def tls_context(settings: GatewaySettings) -> ssl.SSLContext:
    """Return a context that verifies the client's certificate, if there is one; changed files are read again.

    A client with a bearer token needs no certificate. One that asks for a name which the node's certificate lacks gets
    that of the console, if there is one.
    """
    files = (*settings.tls_files, *filter(None, [settings.console_cert_file]))
    present, select = _changes(files), _selector(settings)
    looked_at = time.monotonic()

    def renew(connection: ssl.SSLObject, name: str | None, _context: ssl.SSLContext) -> None:
        nonlocal present, select, looked_at
        if time.monotonic() - looked_at >= _LOOK_S:
            looked_at = time.monotonic()
            try:
                latest = _changes(files)
                if latest != present:
                    present, select = latest, _selector(settings)
                    log.info("tls.read")
            except (OSError, ValueError) as error:
                log.error("tls.unusable", extra={"problem": str(error)})
        connection.context = select(name)

    first = read_tls_context(settings.tls_files)
    first.sni_callback = renew  # Called for each connection, with or without a name.
    return first


def _selector(settings: GatewaySettings) -> Callable[[str | None], ssl.SSLContext]:
    """Return a function from the server name that a client sends to its context; raise `OSError` or `ValueError`."""
    authorities, _, certificate = settings.tls_files
    of_node = read_tls_context(settings.tls_files)
    if settings.console_cert_file is None:
        return lambda _name: of_node
    of_console = read_tls_context((authorities, settings.console_cert_file, settings.console_cert_file))
    own = [name.lower() for name in names_in(x509.load_pem_x509_certificate(certificate.read_bytes()))]
    return lambda name: of_console if name and not any(fnmatchcase(name.lower(), one) for one in own) else of_node


def _changes(files: tuple[Path, ...]) -> list[int]:
    return [file.stat().st_mtime_ns for file in files]
