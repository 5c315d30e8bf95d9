"""Receives the primary of one cluster from all nodes, and keeps the newest response."""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

from primacy.client.cache import Answer, AnswerCache, default_directory
from primacy.client.streams import SILENCE_S, Nodes, Streams, Tls
from primacy.consensus.v1.primary_pb2 import ExpiringCredential, Primary, WatchPrimaryRequest, WatchPrimaryResponse
from primacy.consensus.v1.primary_pb2_grpc import PrimaryServiceStub

log = logging.getLogger("primacy.client")

_WARNING_INTERVAL_S: Final = 3600.0


class NoPrimary(Exception):
    """The primary is not known, or does not accept writes. The message has the last error of each node."""


class PrimaryFollower:
    """Keeps the current primary of a cluster, with one thread per node, until it is closed. Thread-safe."""

    def __init__(
        self,
        cluster: str,
        nodes: Sequence[str],
        *,
        tls: Tls | None = None,
        token: str = "",
        cache: str | Path | bool = True,
        stream_deadline_s: float = 5.0,
    ) -> None:
        """Start to follow, without waiting for a response.

        Args:
            cluster: Its alias or id.
            nodes: `host:port` of each node, by default port 14053.
            tls: None = plain text.
            token: Bearer token, sent only over TLS or to loopback; empty = none.
            cache: Directory for the last answer, which a `Connector` uses if no node responds after a start.
                True = `primacy` in the user's cache directory; False = none.
            stream_deadline_s: Each stream is renewed after this time, because a frozen node cannot end it.

        Raises:
            ValueError: There is no node, `tls` has no credential, or the token would cross a network in plain text.
            OSError: A file of `tls` cannot be read, or is empty.
        """
        if isinstance(nodes, str) or not nodes:
            raise ValueError('nodes must be a list such as ["node1:14053", "node2:14053", "node3:14053"]')
        self.cluster: Final = cluster
        self.nodes: Final = Nodes([node.strip() for node in nodes], tls, token.strip(), stream_deadline_s)
        self._pid = os.getpid()
        self._lock = threading.Condition()
        self._known = threading.Event()
        self._closed = threading.Event()
        self._listeners: list[Callable[[Primary], object]] = []
        self._drain_listeners: list[Callable[[Primary], object]] = []
        self._update_listeners: list[Callable[[], object]] = []
        self._next_warning_s = 0.0
        self._drain_index = 0
        self._drain_end_s = 0.0
        self._resources = contextlib.ExitStack()
        directory = default_directory() if cache is True else Path(cache).expanduser() if cache else None
        self._cache = None if directory is None else AnswerCache(directory, cluster, self.nodes.endpoints)
        self._answer = None
        if self._cache is not None:
            self._resources.callback(self._cache.close)
            self._answer = self._cache.load()
        request = WatchPrimaryRequest(cluster=cluster)
        self._streams = Streams(
            self.nodes,
            f"primary of {cluster}",
            lambda channel, **options: PrimaryServiceStub(channel).WatchPrimary(request, **options),
            self._receive,
        )
        self._streams.start()
        self._resources.callback(self._streams.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def primary(self, timeout_s: float = 10.0) -> Primary:
        """Return the newest primary that a node has reported; do not modify it. Only the first calls wait.

        The last primary stays in use while no node responds, because an outage of primacy must not stop writes. See
        `staleness_s`. The cached answer is never returned: only a `Connector` can check it on the servers.

        Raises:
            NoPrimary: There was no first response within `timeout_s`.
            RuntimeError: The follower is closed, or belongs to the parent of this process.
        """
        self._require_open()
        self._known.wait(timeout_s)
        if (answer := self._answer) is None or answer.is_cached:
            raise NoPrimary(self.why_unconfirmed)
        return answer.response.primary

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
        answer = self._answer
        return None if answer is None or answer.is_cached else time.monotonic() - answer.time_s

    def on_change(self, listener: Callable[[Primary], object]) -> None:
        """Call `listener` with the current primary, if it is known, and then with each new one, in order.

        It runs in a thread of the follower, and delays later changes until it returns. Its exceptions are logged.
        """
        with self._lock:
            self._listeners.append(listener)
            if self._answer is not None and not self._answer.is_cached:
                _notify(listener, self._answer.response.primary)

    def on_drain(self, listener: Callable[[Primary], object]) -> None:
        """Call `listener` when a drain begins, as in `on_change`. It should close idle connections to that primary."""
        with self._lock:
            self._drain_listeners.append(listener)

    def close(self) -> None:
        """End all streams and wait for the threads. A listener must not call this."""
        with self._lock:
            self._closed.set()
            self._lock.notify_all()
        self._resources.close()

    # The following members are for the connectors of this package.

    @property
    def answer(self) -> Answer | None:
        """The newest answer, which may be the cached one. Raises `RuntimeError` like `primary`."""
        self._require_open()
        return self._answer

    @property
    def is_confirmed(self) -> bool:
        """Whether a node has just reported the primary."""
        staleness_s = self.staleness_s
        return staleness_s is not None and staleness_s < SILENCE_S

    @property
    def is_starting(self) -> bool:
        """Whether the first response may still arrive in time."""
        return self._streams.is_starting and not self._known.is_set()

    @property
    def why_unconfirmed(self) -> str:
        return f"no node reports the primary of {self.cluster}: {self._streams.problems}"

    def on_update(self, listener: Callable[[], object]) -> None:
        """Call `listener` after each response."""
        with self._lock:
            self._update_listeners.append(listener)

    def on_close(self, listener: Callable[[], object]) -> None:
        self._resources.callback(listener)

    def _require_open(self) -> None:
        if self._closed.is_set() or os.getpid() != self._pid:
            raise RuntimeError("the follower is closed, or was created before fork(); create one in each process")

    def _receive(self, node: str, response: WatchPrimaryResponse) -> str:
        with self._lock:
            primary, previous = response.primary, self._answer
            self._warn_of_expiry(response.expiring_credential)
            if problem := self._why_outdated(primary):
                return problem
            if previous is None or previous.is_cached:
                changed = True
            elif primary.cluster_id == previous.response.primary.cluster_id:
                changed = primary.epoch > previous.response.primary.epoch
                if not changed and response.revision <= previous.response.revision:
                    response = previous.response
            elif response.revision > previous.response.revision:
                changed = True  # The alias has moved, and the epochs of two clusters do not compare.
            else:
                return ""
            self._answer = answer = Answer(response, time.monotonic())
            self._known.set()
            if self._cache is not None:
                self._cache.save(answer)
            if changed:
                log.info("primary of %s: %s, epoch %d", self.cluster, primary.endpoint, primary.epoch)
                for listener in self._listeners:
                    _notify(listener, primary)
            self._note_drain(response.primary)
            for update_listener in () if self._closed.is_set() else self._update_listeners:
                _notify(update_listener)
            return ""

    def _warn_of_expiry(self, credential: ExpiringCredential) -> None:
        if credential.name and time.monotonic() >= self._next_warning_s:
            self._next_warning_s = time.monotonic() + _WARNING_INTERVAL_S
            expiry = credential.expire_time.ToJsonString()
            log.warning("the credential %s expires at %s; replace it, or miss later failovers", credential.name, expiry)

    def _why_outdated(self, primary: Primary) -> str:
        """Return why a reported primary is older than the last answer, or "" if it is not."""
        if self._answer is None:
            return ""
        known = self._answer.response.primary
        if primary.cluster_id != known.cluster_id or primary.epoch >= known.epoch:
            return ""
        problem = f"epoch {primary.epoch} is older than {known.epoch}"
        if self._cache is None or not self._answer.is_cached:
            return problem
        # The epochs of a group that was installed again start at 1, but it has published its primary later.
        if primary.endpoint == known.endpoint or primary.publish_time.seconds > known.publish_time.seconds:
            return ""
        return f"{problem}; if the group was reset, delete {self._cache.file} and restart this program"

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


def _notify(listener: Callable[..., object], *arguments: object) -> None:
    try:
        listener(*arguments)
    except Exception:
        log.exception("a listener for changes of the primary failed")
