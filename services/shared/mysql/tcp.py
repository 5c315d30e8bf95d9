"""Opens TCP connections within a time limit that neither a slow resolver nor the kernel's back-off extends."""

import os
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from typing import Any, Final, NamedTuple

from services.shared.runtime.own_address import RESOLVER
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

Addresses = Sequence[tuple[socket.AddressFamily, Any]]

_SLOW_LOOKUP_S: Final = 0.05
_MIN_QUERY_TIMEOUT_S: Final = 0.9
"""A lookup that took this long may have given up on a query, so its "unknown name" proves nothing. For example, if the
query for `db1.example.net` times out, after about a second at the least, glibc returns the response for `db1`."""
_FIRST_LOOKUP_SHARE: Final = 0.3
"""The part of a timeout in which DNS is preferred to a stored address, at which the server may no longer be."""
_NEXT_ATTEMPT_S: Final = 0.35
"""The kernel repeats a lost SYN only after a second, so a short outage would seem that much longer."""
_SYN_REPEATED_S: Final = 1.0
_LOCAL_TIMEOUT_S: Final = 1.3
"""While an agent holds its server's replies, it admits a node on the same host by the port of each connection. So the
first SYN of every attempt gets no answer, and a timeout of a second would end just before the second one does."""
ACCEPTED_ATTEMPTS: Final = 10
"""How many connections the last address of a deleted name may accept. A dying server still accepts a few, and a live
one blocks this host after `max_connect_errors` (100) without a login."""


def _look_up(key: InstanceKey, flags: int = 0) -> Addresses:
    records = RESOLVER.look_up(key.host, key.port, flags)
    return [(family, address) for family, *_, address in records]


class Connected(NamedTuple):
    """An open socket.

    Attributes:
        expected: The server at whose stored address it was opened; None = DNS has given the address. Another server may
            be there now, so the caller must check its identity, and report the result to `note_identity`.
    """

    socket: socket.socket
    expected: Instance | None = None


class _Lookup(Future[Addresses]):
    def __init__(self, start_s: float) -> None:
        super().__init__()
        self.start_s = start_s


class AddressCache:
    """Looks up a name for each connection, and falls back to its last addresses (RFC 8767). Thread-safe.

    A process that starts while DNS is down has no last addresses. It uses those that discovery has stored.

    Attributes:
        known_server: Returns the server with a name as discovery has last read it; it is called in any thread.
    """

    def __init__(
        self, look_up: Callable[[InstanceKey], Addresses] = _look_up, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock_s = clock_s
        self._look_up = look_up
        self._lock = threading.Lock()
        self._pending: dict[InstanceKey, _Lookup] = {}
        self._last: dict[InstanceKey, tuple[Addresses, float]] = {}
        self._deleted: dict[InstanceKey, tuple[Addresses, float, int]] = {}
        self._identified: set[InstanceKey] = set()  # The servers that were found at their stored address.
        self.known_server: Callable[[InstanceKey], Instance | None] = lambda _: None

    def connect(self, key: InstanceKey, timeout_s: float, max_age_s: float) -> Connected:
        """Return a connection to a server, or raise `OSError`; see `resolve`.

        A name may be deleted because its server has died. A refusal at its last address shows that at once, and spares
        a failover the failure timeout. A connection there is never used, because it may be to another server.
        """
        try:
            addresses, expected = self._resolve(key, timeout_s, max_age_s)
        except socket.gaierror:
            self._raise_if_refused(key, min(timeout_s, _NEXT_ATTEMPT_S), max_age_s)
            raise
        if expected is not None:
            return Connected(self._open_at_stored(key, addresses, timeout_s), expected)
        connection = open_socket(addresses, timeout_s)
        with self._lock:  # An address that stays in use outlasts an outage of DNS, as an open connection does.
            if key in self._last and self._last[key][0] == addresses:
                self._last[key] = addresses, self._clock_s()
        return Connected(connection)

    def note_identity(self, key: InstanceKey, *, is_expected: bool) -> None:
        """Record whether the expected server has responded at its stored address."""
        if is_expected:
            self._identified.add(key)
        else:
            self._identified.discard(key)

    def _open_at_stored(self, key: InstanceKey, addresses: Addresses, timeout_s: float) -> socket.socket:
        """Return a connection to a stored address, or raise `OSError`.

        A refusal counts as the end of the server only if this process has found it there. Otherwise the server may
        have moved while this node was down, and still run.
        """
        try:
            return open_socket(addresses, timeout_s)
        except ConnectionRefusedError:
            if key in self._identified:
                raise
            raise TimeoutError("DNS is unavailable, and no server listens at its last address") from None

    def _raise_if_refused(self, key: InstanceKey, timeout_s: float, max_age_s: float) -> None:
        addresses, resolved_s, attempts_left = self._deleted.get(key, ((), 0.0, 0))
        if not attempts_left or self._clock_s() - resolved_s > max_age_s:
            return
        try:
            with suppress(ConnectionResetError):
                open_socket(addresses, timeout_s).close()
            attempts_left -= 1
        except ConnectionRefusedError:
            raise
        except OSError:
            attempts_left = 0  # The address has vanished with the name, so further attempts would only wait.
        self._deleted[key] = addresses, resolved_s, attempts_left

    def resolve(self, key: InstanceKey, timeout_s: float, max_age_s: float) -> Addresses:
        """Return the addresses of a server, or raise `OSError`.

        Args:
            max_age_s: While the resolver is slow or unavailable, an earlier result is returned for this long after its
                lookup or its last connection.
        """
        return self._resolve(key, timeout_s, max_age_s)[0]

    def _resolve(self, key: InstanceKey, timeout_s: float, max_age_s: float) -> tuple[Addresses, Instance | None]:
        """Return the addresses of a server, and the known server if they are its stored ones."""
        with suppress(socket.gaierror):
            return _look_up(key, socket.AI_NUMERICHOST), None
        deadline_s = time.monotonic() + timeout_s
        lookup = self._lookup_of(key)
        wait([lookup], _SLOW_LOOKUP_S)
        addresses, resolved_s = self._last.get(key, ((), 0.0))
        if addresses and self._clock_s() - resolved_s <= max_age_s:
            return addresses, None
        if (server := self.known_server(key)) is not None and server.server_uuid and server.addresses:
            wait([lookup], 0 if key in self._identified else timeout_s * _FIRST_LOOKUP_SHARE)
            if key not in self._deleted and not (lookup.done() and lookup.exception() is None):
                stored = (InstanceKey(host, key.port) for host in server.addresses)
                return [address for at in stored for address in _look_up(at, socket.AI_NUMERICHOST)], server
        try:
            return lookup.result(max(deadline_s - time.monotonic(), 0)), None
        except TimeoutError:
            raise TimeoutError("the lookup of its host name timed out") from None

    def lookup_hangs(self, key: InstanceKey, timeout_s: float) -> bool:
        """Return whether a lookup of a server's name gets no response within a time; an error is a response.

        The time counts from the start of a running lookup: the resolver may be just about to give it up with an error.
        """
        lookup = self._lookup_of(key)
        left_s = lookup.start_s + timeout_s - self._clock_s()
        return left_s <= 0 or not wait([lookup], left_s).done

    def is_unresolvable(self, key: InstanceKey, timeout_s: float, go_on: Callable[[], None]) -> bool:
        """Return whether DNS is down for a name that has resolved before: a lookup fails, or takes too long.

        A deleted name is no outage of DNS, and neither is one without a cached or stored address.

        Args:
            timeout_s: Counts from the start of a running lookup.
            go_on: Called during the wait; it may raise an exception to end it.
        """
        server = self.known_server(key)
        if key not in self._last and (server is None or not server.addresses):
            return False
        lookup = self._lookup_of(key)
        while not wait([lookup], _SLOW_LOOKUP_S).done:
            go_on()
            if self._clock_s() - lookup.start_s > timeout_s:
                return True
        return lookup.exception() is not None and key not in self._deleted

    def _lookup_of(self, key: InstanceKey) -> _Lookup:
        """Return the running lookup of a name, or start one."""
        with self._lock:
            if key not in self._pending:
                self._pending[key] = _Lookup(self._clock_s())
                # A lookup cannot be aborted, and in a pool the hanging ones would delay all others.
                threading.Thread(target=self._refresh, args=(key,), name="lookup", daemon=True).start()
            return self._pending[key]

    def _refresh(self, key: InstanceKey) -> None:
        try:
            addresses = self._look_up(key)
        except OSError as error:
            with self._lock:
                is_prompt = self._clock_s() - self._pending[key].start_s < _MIN_QUERY_TIMEOUT_S
                is_deleted = error.errno != socket.EAI_AGAIN and is_prompt
                if is_deleted and key in self._last:
                    self._deleted[key] = *self._last.pop(key), ACCEPTED_ATTEMPTS
                elif is_deleted:
                    self._deleted.setdefault(key, ((), 0.0, 0))
                self._pending.pop(key).set_exception(error)
        else:
            with self._lock:
                self._last[key] = addresses, self._clock_s()
                self._deleted.pop(key, None)
                self._pending.pop(key).set_result(addresses)


ADDRESSES: Final = AddressCache()


def open_socket(addresses: Addresses, timeout_s: float) -> socket.socket:
    """Return the first connection of overlapping attempts (RFC 8305), or raise `OSError`."""
    start_s, candidates = time.monotonic(), deque(addresses)
    deadline_s = start_s + timeout_s
    with selectors.PollSelector() as selector, ExitStack() as attempts:
        while (left_s := deadline_s - time.monotonic()) > 0:
            target = candidates[0]
            candidates.rotate(-1)
            try:
                attempt = attempts.enter_context(socket.socket(target[0]))
                attempt.setblocking(False)
                with suppress(BlockingIOError):
                    attempt.connect(target[1])
                if timeout_s >= _SYN_REPEATED_S and attempt.getsockname()[0] == target[1][0]:
                    deadline_s = max(deadline_s, start_s + _LOCAL_TIMEOUT_S)
                selector.register(attempt, selectors.EVENT_WRITE, (attempt, target))
                for ready, _ in selector.select(min(left_s, _NEXT_ATTEMPT_S)):
                    attempt, target = selector.unregister(ready.fd).data
                    return _connected(attempt, timeout_s)
            except OSError:
                candidates = deque(candidate for candidate in candidates if candidate != target)
                if not candidates:
                    raise
    raise TimeoutError("connection timed out")


def _connected(attempt: socket.socket, timeout_s: float) -> socket.socket:
    """Take over the connection of a completed attempt, or raise its error."""
    if number := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))
    connection = socket.socket(fileno=attempt.detach())
    connection.settimeout(timeout_s)
    return connection
