"""Identifies callers by what the transport proves: the name in the certificate, or the Unix user of a local client.

The kernel knows which user owns the client's socket. One request to `NETLINK_SOCK_DIAG` takes 10 µs, so nothing is
cached: a port may belong to another user a moment later.
"""

import asyncio
import grp
import logging
import os
import pwd
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any, Final
from urllib.parse import unquote

import grpc

from services.shared.runtime.process import user_name
from services.shared.topology.key import plain_address

Endpoint = tuple[str, int]

_SOCK_DIAG: Final = 4  # linux/netlink.h, linux/sock_diag.h, linux/inet_diag.h
_BY_FAMILY: Final = 20
_REQUEST: Final = 1
_HEADER: Final = struct.Struct("=IHHII")  # Length, type, flags, sequence, port.
_QUESTION: Final = struct.Struct("=BBBBI")  # Family, protocol, extensions, padding, states.
_SOCKET: Final = struct.Struct("!HH16s16sI8s")  # Local and remote port, local and remote address, interface, cookie.
_ANSWER: Final = struct.Struct("=BBBB40x8sIIIII")  # Family, state, …, the socket with its cookie, …, uid, inode.
_ESTABLISHED: Final = 1
_NO_COOKIE: Final = b"\xff" * 8


class LocalUsers:
    """Finds the owner of a local connection by asking the kernel."""

    def __init__(self) -> None:
        """Open the netlink socket; raise `OSError` if the platform does not support it."""
        if not hasattr(socket, "AF_NETLINK"):
            raise OSError("the owner of a socket is known on Linux only")
        kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _SOCK_DIAG)
        kernel.setblocking(False)
        self._kernel = kernel.detach()  # It stays open as long as the process runs.
        self._sequence = 0
        if self._kernel_omits_connections():
            raise OSError("the kernel was built without inet_diag")

    def _kernel_omits_connections(self) -> bool:
        """Return whether the kernel fails to report a connection that certainly exists.

        Return False if no test connection can be opened: otherwise a user who occupies all ports while a service starts
        would get access to it.
        """
        try:
            with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
                client.connect(listener.getsockname())
                return self.owner(client.getsockname(), listener.getsockname()) is None
        except OSError:
            return False

    def owner(self, client: Endpoint, server: Endpoint) -> tuple[int, bytes] | None:
        """Return the owner of the client's socket; None if the socket is closed or belongs to another host.

        The result is the user id and the socket's cookie, which is unique.

        Args:
            client: Its address and port, as the server sees them.
            server: Address and port that it is connected to.
        """
        its, other = _packed(client[0]), _packed(server[0])
        if len(its) != len(other):
            return None
        self._sequence = self._sequence + 1 & 0xFFFFFFFF
        family = socket.AF_INET if len(its) == 4 else socket.AF_INET6
        question = _QUESTION.pack(family, socket.IPPROTO_TCP, 0, 0, 1 << _ESTABLISHED)
        asked = question + _SOCKET.pack(client[1], server[1], its, other, 0, _NO_COOKIE)
        os.write(self._kernel, _HEADER.pack(_HEADER.size + len(asked), _BY_FAMILY, _REQUEST, self._sequence, 0) + asked)
        return self._read_owner()

    def _read_owner(self) -> tuple[int, bytes] | None:
        while True:
            try:
                answer = os.read(self._kernel, 4096)  # The kernel answers before `write` returns.
            except BlockingIOError:
                return None
            _, kind, _, sequence, _ = _HEADER.unpack_from(answer)
            if sequence != self._sequence:
                continue
            if kind != _BY_FAMILY:
                return None
            _, state, _, _, cookie, _, _, _, uid, inode = _ANSWER.unpack_from(answer, _HEADER.size)
            # A socket that is closed, or waits after its end, no longer has an inode, and seems to belong to root.
            return (uid, cookie) if state == _ESTABLISHED and inode else None


def local_users() -> LocalUsers:
    """Return the instance of this thread; raise `OSError` if it is not supported.

    A node in one process has two event loops. With one socket, each could receive the kernel's answer for the other.
    """
    return _local_users_of(threading.get_ident())


@cache
def _local_users_of(_thread_id: int) -> LocalUsers:
    return LocalUsers()


@lru_cache(maxsize=64)
def _packed(host: str) -> bytes:
    return plain_address(host).packed


@cache
def service_user() -> str:
    """Return the name of the user that this process runs as."""
    return user_name(os.geteuid())


def group_names(uid: int) -> frozenset[str]:
    """Return the names of the groups of a user. It may ask a directory service."""
    try:
        user = pwd.getpwuid(uid)
        return frozenset(grp.getgrgid(gid).gr_name for gid in os.getgrouplist(user.pw_name, user.pw_gid))
    except KeyError:
        return frozenset()


log = logging.getLogger(__name__)

_TURNS: Final = 5
_TURN_S: Final = 0.001
_USERS_KEPT_S: Final = 60.0
"""How long the name and the groups of a user are cached. The owner of a connection is determined for each call."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a caller.

    Attributes:
        name: Its name with the kind, such as `cert:ann` or `unix:ann`.
        names: All of its names, each with its kind.
        own: It is the user of the service, or root, or this platform cannot identify local users: it has every role.
        certificate: Its certificate, PEM, verified by TLS; None = it has none.
        chain: The further certificates that it has sent, PEM; empty if they are not known.
    """

    name: str
    names: frozenset[str] = frozenset()
    own: bool = False
    certificate: bytes | None = None
    chain: bytes = b""

    @property
    def is_unix_user(self) -> bool:
        return self.name.startswith("unix:")


ANONYMOUS: Final = Identity("anonymous", own=True)
WITHOUT_CERTIFICATE: Final = Identity("anonymous")
"""A client with TLS that has no certificate. Only a token gives it a role."""
UNKNOWN: Final = Identity("unix:?")
"""The kernel knows no open socket of the client: the client has disconnected, or the connection is relayed."""


_identity: Final[ContextVar[Identity]] = ContextVar("identity")


def identity_of_caller() -> Identity:
    """Return the identity of the caller of the running call, which was determined when the call arrived."""
    return _identity.get()


def set_identity(identity: Identity) -> None:
    """Set the identity of the caller of the call that the running task serves."""
    _identity.set(identity)


def certified_names(context: grpc.aio.ServicerContext[Any, Any]) -> frozenset[str] | None:
    """Return the names in the caller's certificate; None without TLS."""
    facts = context.auth_context()
    return _names(facts) if tuple(facts.get("transport_security_type", ())) == (b"ssl",) else None


def _names(facts: Any) -> frozenset[str]:
    names = (*facts.get("x509_subject_alternative_name", ()), *facts.get("x509_common_name", ()))
    return frozenset(name.decode("utf-8", "replace") for name in names)


def of_certificate(context: grpc.aio.ServicerContext[Any, Any]) -> Identity:
    """Return the identity of a caller with TLS: its common name, or else the first other name in its certificate."""
    facts = context.auth_context()
    if not facts.get("x509_pem_cert"):
        return WITHOUT_CERTIFICATE
    names, common = _names(facts), b"".join(facts.get("x509_common_name", ())).decode("utf-8", "replace")
    return Identity(
        f"cert:{common or min(names, default='?')}",
        frozenset(f"cert:{name}" for name in names),
        certificate=b"".join(facts.get("x509_pem_cert", ())),
        chain=b"".join(facts.get("x509_pem_cert_chain", ())),
    )


class LoopbackIdentities:
    """Identifies callers on loopback by their Unix user."""

    def __init__(self, host: str, port: int) -> None:
        """Create it for a server at this address; raise `OSError` if the platform names no owner of a socket."""
        self._users = local_users()
        hosts = ("127.0.0.1", "::1") if host == "localhost" else (host,)
        self._servers: tuple[Endpoint, ...] = tuple((address, port) for address in hosts)
        self._own = {uid: Identity(f"unix:{user_name(uid)}", own=True) for uid in (0, os.geteuid())}
        self._settled: dict[Endpoint, bytes] = {}
        """The socket that was last seen at each port of a client: no more than there are ports."""
        self._others: dict[int, tuple[float, Identity]] = {}

    async def of(self, peer: str, is_open: Callable[[], bool] | None = None) -> Identity:
        """Return the identity of a caller.

        Args:
            peer: Its address as gRPC has it, `ipv4:127.0.0.1:41234` or `ipv6:%5B::1%5D:41234`.
            is_open: Returns whether the connection is still open, if the server knows: then its port was not reused.
        """
        host, _, port = address_of(peer).rpartition(":")
        if not port.isdigit():  # gRPC no longer knows the peer of a call that was cancelled.
            return UNKNOWN
        client = (host.strip("[]"), int(port))
        owner = self._owner(client)
        if owner is None:
            return UNKNOWN
        uid, cookie = owner
        if is_open is not None:
            if not is_open():
                return UNKNOWN
        elif self._settled.get(client) != cookie:
            await _settle()
            self._settled[client] = cookie
        return self._own.get(uid) or await self._other(uid)

    def _owner(self, client: Endpoint) -> tuple[int, bytes] | None:
        owners = (self._users.owner(client, server) for server in self._servers)
        return next((owner for owner in owners if owner is not None), None)

    async def _other(self, uid: int) -> Identity:
        until, identity = self._others.get(uid, (0.0, UNKNOWN))
        if time.monotonic() >= until:
            identity = await asyncio.to_thread(_of_user, uid)
            self._others[uid] = (time.monotonic() + _USERS_KEPT_S, identity)
        return identity


async def _settle() -> None:
    """Give gRPC the time to cancel the running call if its connection has ended.

    Another user may send a call and reset the connection. If root gets the same port before the caller is identified,
    the socket that is found belongs to root. By then the call is cancelled, but the event loop may not know it yet.
    """
    for _ in range(_TURNS):
        await asyncio.sleep(_TURN_S)


def _of_user(uid: int) -> Identity:
    name = f"unix:{user_name(uid)}"
    return Identity(name, frozenset((name, *(f"group:{group}" for group in group_names(uid)))))


def address_of(peer: str) -> str:
    """Return `host:port` of a caller's address as gRPC has it."""
    return unquote(peer.partition(":")[2])


class Identification:
    """Identifies the callers of one server."""

    def __init__(self, *, certificates: bool) -> None:
        """Create it for a server that does not listen yet; with `certificates`, it has TLS."""
        self._certificates = certificates
        self._loopback: LoopbackIdentities | None = None

    def on_loopback(self, host: str, port: int) -> None:
        """Identify callers by their Unix user from now on: the server listens on loopback, without TLS."""
        try:
            self._loopback = LoopbackIdentities(host, port)
        except OSError as error:
            log.warning("callers.not_told_apart", extra={"port": port, "problem": str(error)})

    async def identify(self, context: grpc.aio.ServicerContext[Any, Any]) -> Identity:
        if self._certificates:
            return of_certificate(context)
        return ANONYMOUS if self._loopback is None else await self._loopback.of(context.peer())
