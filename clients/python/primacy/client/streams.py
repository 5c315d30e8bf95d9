"""Keeps one stream open to each node, so that a node that is frozen, cut off or dead delays nothing."""

import contextlib
import errno
import ipaddress
import logging
import os
import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import grpc

log = logging.getLogger("primacy.client")

SILENCE_S: Final = 3.0
"""Nodes send a message every second. An older one no longer counts as confirmed."""
_FIRST_PAUSE_S: Final = 0.05
_MAX_PAUSE_S: Final = 1.0
_HAS_PROXY: Final = bool(os.environ.get("grpc_proxy"))  # noqa: SIM112
_CHANNEL_OPTIONS: Final = (
    # Channels share connections by default, so a new channel would reuse a dead one.
    ("grpc.use_local_subchannel_pool", 1),
    # `http_proxy` is meant for the internet. Only `grpc_proxy`, which gRPC prefers to it, is meant for the nodes.
    ("grpc.enable_http_proxy", int(_HAS_PROXY)),
)


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files of the authority, and of the client's certificate and key. Each new connection reads them again.

    A client with a token needs only the authority.
    """

    ca_file: str | Path
    cert_file: str | Path | None = None
    key_file: str | Path | None = None

    def __post_init__(self) -> None:
        if (self.cert_file is None) != (self.key_file is None):
            raise ValueError("pass both cert_file and key_file, or neither")

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for a channel, or raise `OSError`."""
        files = (self.ca_file, self.key_file, self.cert_file)
        return grpc.ssl_channel_credentials(*(_read_pem(file) for file in files if file is not None))


def _read_pem(file: str | Path) -> bytes:
    # A file is empty while it is overwritten, and gRPC aborts the process on an empty key.
    if content := Path(file).read_bytes():
        return content
    raise OSError(errno.ENODATA, "the file is empty", str(file))


@dataclass(frozen=True, slots=True)
class Nodes:
    """How to reach the nodes. `PrimaryFollower` describes the fields, and the errors for invalid values."""

    endpoints: Sequence[str]
    tls: Tls | None
    token: str = field(repr=False)
    stream_deadline_s: float

    def __post_init__(self) -> None:
        if self.tls is not None:
            self.tls.credentials()
            if self.tls.cert_file is None and not self.token:
                raise ValueError("nodes with TLS need a `token`, or a certificate in `tls`")
        elif self.token and not all(map(_is_loopback, self.endpoints)):
            raise ValueError("a token is sent only over TLS or to loopback; pass `tls`")

    def open_channel(self, node: str) -> grpc.Channel:
        """Return a new channel, or raise `OSError`."""
        target = _resolve(node)
        authority = () if target == node else (("grpc.default_authority", node),)  # TLS verifies this name.
        if self.tls is None:
            return grpc.insecure_channel(target, (*_CHANNEL_OPTIONS, *authority))
        return grpc.secure_channel(target, self.tls.credentials(), (*_CHANNEL_OPTIONS, *authority))


def _resolve(node: str) -> str:
    """Return a target with the addresses of a node, from the system's resolver; or raise `socket.gaierror`.

    gRPC's own resolver waits for DNS even if /etc/hosts has the name. `GRPC_DNS_RESOLVER` would change that, but for
    all channels of the application, and only if it is set before their first use.
    """
    named = re.fullmatch(r"([\w.-]+):(\d+)", node)
    if named is None or _HAS_PROXY:  # A proxy resolves the name itself.
        return node
    try:
        hosts = [str(entry[4][0]) for entry in socket.getaddrinfo(named[1], None, type=socket.SOCK_STREAM)]
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "it is not a host name") from None
    # A target has addresses of one family. gRPC connects to a mapped address with IPv4.
    return "ipv6:" + ",".join(f"[{host if ':' in host else '::ffff:' + host}]:{named[2]}" for host in hosts)


class Streams:
    """Calls one streaming method on every node, again and again, with one thread per node."""

    def __init__(
        self,
        nodes: Nodes,
        subject: str,
        call: Callable[..., Any],
        receive: Callable[[str, Any], str],
    ) -> None:
        """Prepare the streams; `start` opens them.

        Args:
            subject: What they report, for the log: `primary of shop`.
            call: Starts a call; takes a channel, and the keyword arguments `timeout` and `metadata`.
            receive: Takes a node and its response. Returns why the response is rejected, or "" if it is not.
        """
        self._nodes, self._subject = nodes, subject
        self._call, self._receive = call, receive
        self._first_response_due_s = time.monotonic() + SILENCE_S
        self._metadata = (("authorization", f"Bearer {nodes.token}"),) if nodes.token else ()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._calls: dict[str, Any] = {}
        self._problems = dict.fromkeys(nodes.endpoints, "no response yet")
        self._failing: set[str] = set()
        self._threads = [
            threading.Thread(target=self._follow, args=(node,), name=f"primacy-{node}", daemon=True)
            for node in self._problems
        ]

    @property
    def is_starting(self) -> bool:
        """Whether no response has been accepted yet, but one may still arrive in time."""
        return time.monotonic() < self._first_response_due_s and len(self._failing) < len(self._problems)

    @property
    def problems(self) -> str:
        """The last error of each node."""
        return "; ".join(f"{node}: {problem or 'silent'}" for node, problem in self._problems.items())

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        """End all streams and wait for the threads."""
        with self._lock:
            self._closed.set()
            for call in self._calls.values():
                call.cancel()
        deadline_s = time.monotonic() + SILENCE_S  # Nothing interrupts a thread that waits for DNS.
        for thread in self._threads:
            thread.join(max(deadline_s - time.monotonic(), 0))

    def _follow(self, node: str) -> None:
        pause_s = _FIRST_PAUSE_S
        while not self._closed.is_set():
            try:
                with self._nodes.open_channel(node) as channel:
                    while self._watch(node, channel):
                        pause_s = _FIRST_PAUSE_S
            except socket.gaierror as error:
                self._report(node, f"cannot resolve its name: {error.strerror}")
            except OSError as error:
                self._report(node, f"cannot read {error.filename}: {error.strerror}")
            self._closed.wait(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _watch(self, node: str, channel: grpc.Channel) -> bool:
        """Read one stream to its end; return whether it had responses and lasted until its deadline."""
        with self._lock:
            if self._closed.is_set():
                return False
            call = self._call(channel, timeout=self._nodes.stream_deadline_s, metadata=self._metadata)
            self._calls[node] = call
        responded = False
        with contextlib.suppress(grpc.RpcError):
            for response in call:
                responded = True
                if not (problem := self._receive(node, response)):
                    self._first_response_due_s = 0.0
                self._report(node, problem)
        if responded and call.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            return True
        self._report(node, f"{call.code().name}: {call.details()}")
        return False

    def _report(self, node: str, problem: str) -> None:
        """Record the problem of a node, "" = none. Attempts fail in many ways, so only the first is a warning."""
        if not problem and node in self._failing:
            self._failing.remove(node)
            log.info("%s reports the %s again", node, self._subject)
        elif problem and problem != self._problems[node] and not self._closed.is_set():
            level = logging.DEBUG if node in self._failing else logging.WARNING
            self._failing.add(node)
            log.log(level, "no current %s from %s: %s", self._subject, node, problem)
        self._problems[node] = problem


def _is_loopback(node: str) -> bool:
    host = node.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
