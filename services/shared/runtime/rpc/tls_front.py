"""Terminates TLS in front of a gRPC server, so that a client may present a token in place of a certificate.

gRPC for Python either requires a certificate of every client, or requests none. Python's `ssl` can leave the choice to
the client. So the front accepts the connections, and forwards each one through a Unix socket with a random name. gRPC
reports that name as the peer of a call, and `context_of` finds the real client by it. A process that connects to the
inner socket itself has no such name, and is refused.

The front has its own thread, so that the handshakes of strangers do not delay the event loop of the service.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, cast
from urllib.parse import quote

from cryptography import x509

from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.reloading import Reloading
from services.shared.runtime.errors import DomainError, InvalidField
from services.shared.runtime.listening import bind_listeners, read_tls_context
from services.shared.runtime.rpc.status import shown
from services.shared.runtime.security.callers import CallerCredentials, bearer_token_of
from services.shared.runtime.security.certificates import names_in
from services.shared.runtime.security.identification import WITHOUT_CERTIFICATE
from services.shared.runtime.security.trust import Trust

log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 1_024
"""Maximum number of connections of each kind: in their handshake, with a certificate, and without one. Clients without
a certificate therefore cannot displace nodes and agents."""
_HANDSHAKE_S: Final = 5.0
_PROOF_S: Final = 10.0
"""A connection without a certificate is closed after this time, unless a call on it had a valid token."""
_CLOSE_S: Final = 1.0
_SCHEME: Final = "unix-abstract:"


@dataclass(slots=True)
class Client:
    """A connection to the front.

    Attributes:
        peer: Its address, in the form of `ServicerContext.peer`.
        facts: What TLS has verified, in the form of `ServicerContext.auth_context`.
        is_known: It has presented a certificate, or a valid token.
    """

    peer: str
    facts: Mapping[str, Sequence[bytes]]
    is_known: bool


class FrontContext:
    """The context of a call, as if gRPC itself had accepted the connection of its client."""

    def __init__(self, context: Any, client: Client) -> None:
        self._context = context
        self._client = client

    def peer(self) -> str:
        return self._client.peer

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        return self._client.facts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)


class _End(asyncio.Protocol):
    """One of the two connections of a client. It reads only while the other one can write."""

    def __init__(self) -> None:
        self.lost = asyncio.get_running_loop().create_future()
        self.transport: asyncio.Transport
        self._other: _End | None = None
        self._early: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.tls: ssl.SSLObject = transport.get_extra_info("ssl_object")
        self.transport.pause_reading()

    def forward_to(self, other: _End) -> None:
        self._other = other
        other.transport.write(b"".join(self._early))
        self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        if self._other is None:
            self._early.append(data)
        elif not self._other.transport.is_closing():
            self._other.transport.write(data)

    def pause_writing(self) -> None:
        if self._other is not None and not self._other.lost.done():
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self._other is not None and not self._other.lost.done():
            self._other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set_result(None)


class TlsFront:
    """The listener of a gRPC server.

    Attributes:
        inner_address: Where the gRPC server must listen, without TLS.
    """

    def __init__(self, host_port: str, tls_files: tuple[Path, Path, Path]) -> None:
        """Bind the address, or raise `OSError`. New connections use changed files."""
        self._tls_context = Reloading(partial(_read_http2_context, tls_files), *tls_files)
        self._listeners = bind_listeners(host_port)
        self.port: int = self._listeners[0].getsockname()[1]
        self.inner_address = _new_address()
        self._clients: dict[str, Client] = {}
        self._counts: Counter[str] = Counter()
        self._full: set[str] = set()
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="tls-front", daemon=True)

    def context_of(self, context: Any, trust: Trust) -> FrontContext:
        """Return the context of a call with its real client; raise `InvalidField` if that is not connected."""
        if (client := self._clients.get(context.peer())) is None:
            raise InvalidField("request", "was cancelled")
        if not client.is_known:
            with contextlib.suppress(DomainError):  # The call is refused later, and recorded.
                trust.caller_of(CallerCredentials(WITHOUT_CERTIFICATE, token=bearer_token_of(context)), wall_now())
                client.is_known = True
        return FrontContext(context, client)

    def start(self) -> None:
        self._thread.start()

    async def stop(self) -> None:
        """Close the listeners and all connections."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            await asyncio.to_thread(self._thread.join)
        self._loop.close()
        for listener in self._listeners:
            listener.close()

    def _run(self) -> None:
        self._loop.run_until_complete(self._serve())

    async def _serve(self) -> None:
        clients: set[asyncio.Task[None]] = set()
        accepting = [asyncio.create_task(self._accept(listener, clients)) for listener in self._listeners]
        await self._stopping.wait()
        for task in accepting:
            task.cancel()
        if clients:  # gRPC has closed their inner connections, and the last responses are on their way.
            await asyncio.wait(clients, timeout=_CLOSE_S)
        for task in clients:
            task.cancel()
        await asyncio.wait((*accepting, *clients))
        await asyncio.sleep(0)  # Transports close their sockets in the next turn.

    async def _accept(self, listener: socket.socket, clients: set[asyncio.Task[None]]) -> None:
        listener.setblocking(False)
        while True:
            try:
                connection, address = await self._loop.sock_accept(listener)
            except OSError as error:  # For example, the process has too many open files.
                log.warning("connection.not_accepted", extra={"problem": str(error)})
                await asyncio.sleep(_CLOSE_S)
                continue
            clients.add(task := asyncio.create_task(self._serve_client(connection, *address[:2])))
            task.add_done_callback(clients.discard)
            await asyncio.sleep(0)  # `sock_accept` does not yield while connections are waiting.

    async def _serve_client(self, connection: socket.socket, host: str, port: int) -> None:
        outer, inner = _End(), _End()
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(connection.close)
                with self._counted("in their handshake"):
                    stack.pop_all()  # The transport closes the socket, also after an error.
                    await self._loop.connect_accepted_socket(
                        lambda: outer, connection, ssl=self._tls_context(), ssl_handshake_timeout=_HANDSHAKE_S
                    )
                stack.callback(outer.transport.abort)
                client, address = _client_of(outer.tls, host, port), _new_address()
                stack.enter_context(self._counted("with a certificate" if client.is_known else "without a certificate"))
                self._clients[address] = client
                stack.callback(self._clients.pop, address)
                await self._connect_inner(inner, address)
                stack.callback(inner.transport.abort)
                await _forward(outer, inner, client)
        except (ssl.SSLCertVerificationError, ValueError) as error:
            log.warning("certificate.refused", extra={"address": host, "problem": shown(str(error))})
        except OSError:
            pass  # Port scans and health checks end like this.

    async def _connect_inner(self, inner: _End, address: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.setblocking(False)
            connection.bind(_socket_name(address))
            connection.connect(_socket_name(self.inner_address))  # It succeeds or fails at once.
        except OSError:
            connection.close()
            raise
        await self._loop.create_unix_connection(lambda: inner, sock=connection)

    @contextlib.contextmanager
    def _counted(self, kind: str) -> Iterator[None]:
        if self._counts[kind] >= MAX_CONNECTIONS:
            if kind not in self._full:
                log.warning("connection.refused", extra={"problem": f"there are {MAX_CONNECTIONS} connections {kind}"})
            self._full.add(kind)
            raise ConnectionRefusedError
        self._counts[kind] += 1
        try:
            yield
        finally:
            self._counts[kind] -= 1
            if self._counts[kind] < MAX_CONNECTIONS // 2:
                self._full.discard(kind)


async def _forward(outer: _End, inner: _End, client: Client) -> None:
    """Forward data until either connection ends."""
    outer.forward_to(inner)
    inner.forward_to(outer)
    ends = (outer.lost, inner.lost)
    await asyncio.wait(ends, timeout=_PROOF_S, return_when=asyncio.FIRST_COMPLETED)
    if client.is_known:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
    if not outer.transport.is_closing():
        outer.transport.close()  # Unlike `abort`, it sends the last responses.
    await asyncio.wait((outer.lost,), timeout=_CLOSE_S)


def _read_http2_context(files: tuple[Path, Path, Path]) -> ssl.SSLContext:
    context = read_tls_context(files)
    context.set_alpn_protocols(["h2"])
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")  # Those that HTTP/2 allows with TLS 1.2.
    return context


def _new_address() -> str:
    return f"{_SCHEME}primacy-{secrets.token_hex(16)}"


def _socket_name(address: str) -> str:
    return "\0" + address.removeprefix(_SCHEME)


def _client_of(tls: ssl.SSLObject, host: str, port: int) -> Client:
    peer = f"ipv6:{quote(f'[{host}]', safe=':')}:{port}" if ":" in host else f"ipv4:{host}:{port}"
    facts: dict[str, Sequence[bytes]] = {"transport_security_type": [b"ssl"]}
    if encoded := tls.getpeercert(binary_form=True):
        certificate = x509.load_der_x509_certificate(encoded)
        common_names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        facts["x509_common_name"] = [str(name.value).encode() for name in common_names[:1]]
        facts["x509_subject_alternative_name"] = [name.encode() for name in names_in(certificate)]
        facts["x509_pem_cert"] = [ssl.DER_cert_to_PEM_cert(encoded).encode()]
    return Client(peer, facts, is_known=bool(encoded))
