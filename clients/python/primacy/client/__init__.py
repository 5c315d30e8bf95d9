"""Follows the primary of one cluster, for applications.

A follower has one stream of `PrimaryService.WatchPrimary` to each node, and uses the newest response of any of them.
A node that is frozen, cut off or dead therefore delays nothing. `primacy.client.sqlalchemy` connects an engine to it.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

import grpc
from primacy.consensus.v1.primary_pb2 import Primary, WatchPrimaryRequest, WatchPrimaryResponse
from primacy.consensus.v1.primary_pb2_grpc import PrimaryServiceStub

__all__ = ["NoPrimary", "Primary", "PrimaryFollower", "Tls"]

log = logging.getLogger(__name__)

_FIRST_PAUSE_S: Final = 0.05
_MAX_PAUSE_S: Final = 1.0
_CHANNEL_OPTIONS: Final = (
    # Channels share connections by default, so a new channel would reuse a dead one.
    ("grpc.use_local_subchannel_pool", 1),
    # `http_proxy` is meant for the internet. Only `grpc_proxy`, which gRPC prefers to it, is meant for the nodes.
    ("grpc.enable_http_proxy", int(bool(os.environ.get("grpc_proxy")))),  # noqa: SIM112
)


class NoPrimary(Exception):
    """No node has reported the primary yet. The message has the last error of each node."""


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files of the authority, and of the client's certificate and key. Each new connection reads them again."""

    ca_file: str | Path
    cert_file: str | Path
    key_file: str | Path

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for a channel, or raise `OSError`."""
        return grpc.ssl_channel_credentials(*map(_read_pem, (self.ca_file, self.key_file, self.cert_file)))


def _read_pem(file: str | Path) -> bytes:
    # A file is empty while it is overwritten, and gRPC aborts the process on an empty key.
    if content := Path(file).read_bytes():
        return content
    raise OSError(errno.ENODATA, "the file is empty", str(file))


class PrimaryFollower:
    """Keeps the current primary of a cluster, with one thread per node, until it is closed. Thread-safe."""

    def __init__(
        self,
        cluster: str,
        nodes: Sequence[str],
        *,
        tls: Tls | None = None,
        token: str = "",
        stream_deadline_s: float = 5.0,
    ) -> None:
        """Start to follow, without waiting for a response.

        Args:
            cluster: Its alias or id.
            nodes: `host:port` of the consensus service of each node, by default port 14054.
            tls: None = plain text.
            token: Bearer token, sent only over TLS or to loopback; empty = none.
            stream_deadline_s: Each stream is renewed after this time, because a frozen node cannot end it.

        Raises:
            ValueError: There is no node, or the token would be sent over a network in plain text.
            OSError: A file of `tls` cannot be read, or is empty.
        """
        if isinstance(nodes, str) or not nodes:
            raise ValueError('nodes must be a list such as ["node1:14054", "node2:14054", "node3:14054"]')
        if tls is not None:
            tls.credentials()
        elif token and not all(map(_is_loopback, nodes)):
            raise ValueError("a token is sent only over TLS or to loopback; pass `tls`")
        self._request = WatchPrimaryRequest(cluster=cluster)
        self._tls = tls
        self._metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self._stream_deadline_s = stream_deadline_s
        self._pid = os.getpid()
        self._lock = threading.Condition()
        self._newest: WatchPrimaryResponse | None = None
        self._confirmed_at: float | None = None
        self._known = threading.Event()
        self._closed = threading.Event()
        self._listeners: list[Callable[[Primary], object]] = []
        self._drain_listeners: list[Callable[[Primary], object]] = []
        self._drain_index = 0
        self._drain_end_s = 0.0
        self._calls: dict[str, Any] = {}
        self._problems = dict.fromkeys(nodes, "no response yet")
        self._failing: set[str] = set()
        self._threads = [
            threading.Thread(target=self._follow, args=(node,), name=f"primacy-{node}", daemon=True)
            for node in self._problems
        ]
        for thread in self._threads:
            thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def primary(self, timeout_s: float = 10.0) -> Primary:
        """Return the newest known primary; do not modify it. Only calls before the first response wait.

        The last primary stays in use while no node responds, because an outage of primacy must not stop writes. See
        `staleness_s`.

        Raises:
            NoPrimary: There was no first response within `timeout_s`.
            RuntimeError: The follower is closed, or belongs to the parent of this process.
        """
        if self._closed.is_set() or os.getpid() != self._pid:
            raise RuntimeError("the follower is closed, or was created before fork(); create one in each process")
        self._known.wait(timeout_s)
        if self._newest is None:
            problems = "; ".join(f"{node}: {problem}" for node, problem in self._problems.items())
            raise NoPrimary(f"no node has reported the primary of {self._request.cluster}: {problems}")
        return self._newest.primary

    @property
    def is_draining(self) -> bool:
        """Whether a switchover asks clients to start no transaction."""
        return time.monotonic() < self._drain_end_s

    def await_primary(self, timeout_s: float = 10.0) -> Primary:
        """Return the primary like `primary`, but first wait for the end of a drain, which takes at most 10 s."""
        if self.is_draining:
            with self._lock:
                while self.is_draining and not self._closed.is_set():
                    self._lock.wait(self._drain_end_s - time.monotonic())
        return self.primary(timeout_s)

    @property
    def staleness_s(self) -> float | None:
        """Seconds since a node last reported the current primary, normally less than two; None = never."""
        return None if self._confirmed_at is None else time.monotonic() - self._confirmed_at

    def on_change(self, listener: Callable[[Primary], object]) -> None:
        """Call `listener` with the current primary, if it is known, and then with each new one, in order.

        It runs in a thread of the follower, and delays later changes until it returns. Its exceptions are logged.
        """
        with self._lock:
            self._listeners.append(listener)
            if self._newest is not None:
                _notify(listener, self._newest.primary)

    def on_drain(self, listener: Callable[[Primary], object]) -> None:
        """Call `listener` when a drain begins, as in `on_change`. It should close idle connections to that primary."""
        with self._lock:
            self._drain_listeners.append(listener)

    def close(self) -> None:
        """End all streams and wait for the threads. A listener must not call this."""
        with self._lock:
            self._closed.set()
            self._lock.notify_all()
            for call in self._calls.values():
                call.cancel()
        for thread in self._threads:
            thread.join()

    def _follow(self, node: str) -> None:
        pause_s = _FIRST_PAUSE_S
        while not self._closed.is_set():
            try:
                with self._open_channel(node) as channel:
                    while self._watch(node, channel):
                        pause_s = _FIRST_PAUSE_S
            except OSError as error:
                self._report(node, f"cannot read {error.filename}: {error.strerror}")
            self._closed.wait(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def _open_channel(self, node: str) -> grpc.Channel:
        if self._tls is None:
            return grpc.insecure_channel(node, _CHANNEL_OPTIONS)
        return grpc.secure_channel(node, self._tls.credentials(), _CHANNEL_OPTIONS)

    def _watch(self, node: str, channel: grpc.Channel) -> bool:
        """Read one stream to its end; return whether it had responses and lasted until its deadline."""
        with self._lock:
            if self._closed.is_set():
                return False
            call = self._calls[node] = PrimaryServiceStub(channel).WatchPrimary(
                self._request, timeout=self._stream_deadline_s, metadata=self._metadata
            )
        responded = False
        with contextlib.suppress(grpc.RpcError):
            for response in call:
                responded = True
                self._receive(node, response)
        if responded and call.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            return True
        self._report(node, f"{call.code().name}: {call.details()}")
        return False

    def _receive(self, node: str, response: WatchPrimaryResponse) -> None:
        with self._lock:
            primary, previous = response.primary, self._newest
            if previous is not None and primary.cluster_id == previous.primary.cluster_id:
                if primary.epoch < previous.primary.epoch:
                    self._report(node, f"epoch {primary.epoch} is older than {previous.primary.epoch}")
                    return
                changed = primary.epoch > previous.primary.epoch
            else:
                # The alias has moved, and the epochs of two clusters do not compare.
                if previous is not None and response.revision <= previous.revision:
                    return
                changed = True
            self._problems[node] = ""
            if node in self._failing:
                self._failing.remove(node)
                log.info("%s reports the primary of %s again", node, self._request.cluster)
            self._confirmed_at = time.monotonic()
            if changed or (previous is not None and response.revision > previous.revision):
                self._newest = response
            self._known.set()
            if changed:
                log.info("primary of %s: %s, epoch %d", self._request.cluster, primary.endpoint, primary.epoch)
                for listener in self._listeners:
                    _notify(listener, primary)
            if self._newest is response:
                self._note_drain(primary)

    def _note_drain(self, primary: Primary) -> None:
        """Begin or end a drain. Repeated reports never extend one, whatever the clocks of the nodes are."""
        if not primary.HasField("drain"):
            self._drain_end_s = 0.0
            self._lock.notify_all()
        elif primary.drain.log_index != self._drain_index:
            self._drain_index = primary.drain.log_index
            self._drain_end_s = time.monotonic() + primary.drain.remaining.ToTimedelta().total_seconds()
            for listener in self._drain_listeners:
                _notify(listener, primary)

    def _report(self, node: str, problem: str) -> None:
        """Record the problem of a node. Attempts fail in many ways, so only the first of an outage is a warning."""
        if problem != self._problems[node] and not self._closed.is_set():
            level = logging.DEBUG if node in self._failing else logging.WARNING
            self._failing.add(node)
            log.log(level, "no current primary of %s from %s: %s", self._request.cluster, node, problem)
        self._problems[node] = problem


def _notify(listener: Callable[[Primary], object], primary: Primary) -> None:
    try:
        listener(primary)
    except Exception:
        log.exception("a listener for changes of the primary failed")


def _is_loopback(node: str) -> bool:
    host = node.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
