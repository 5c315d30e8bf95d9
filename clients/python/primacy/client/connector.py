"""Opens connections to the primary: waits through a failover, and asks the servers while no node responds."""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, cast

from primacy.client.cache import Answer
from primacy.client.fallback import (
    LastPrimary,
    Reading,
    Undecided,
    choose_primary,
    is_writable,
    query_rows,
    read_server,
)
from primacy.client.follower import NoPrimary, PrimaryFollower
from primacy.client.logins import (
    FIRST_PAUSE_S,
    MAX_PAUSE_S,
    RESPONSE_S,
    Attempt,
    Login,
    close_quietly,
    is_transient,
    log_in,
    normalized,
    passes,
)

log = logging.getLogger("primacy.client")

DEFAULT_WAIT_S: Final = 30.0
_CLOSES_ITSELF: Final = "DO GET_LOCK(CONCAT('primacy.client.', CONNECTION_ID()), 0)"
"""A drain waits for a session with this lock instead of closing it between two statements."""
_TICK_S: Final = 0.05
"""Interval at which a waiting caller checks the conditions that nothing announces, such as the end of a drain."""
_PROBE_VALID_S: Final = 1.0
"""All callers share the result of a probe for this long, so that many of them do not flood a server."""
_PROBE_LOST_S: Final = 30.0
"""A probe without a result is repeated after this time: the driver may have no timeout."""


@dataclass(slots=True, eq=False)
class Route:
    """One period in which a server is the primary. Connections of an earlier route must not be used.

    Attributes:
        term: The cluster id and the epoch; None = no node has reported an epoch for this route yet.
        stays_read_only: The nodes have confirmed the server for a whole wait, in which it was read-only.
    """

    endpoint: str
    term: tuple[str, int] | None = None
    stays_read_only: bool = False


class _Use(NamedTuple):
    closes_itself: bool
    only_reads: bool


class _ReadOnly(NoPrimary):
    """The primary is read-only, although no switchover runs and its writes are not closed."""

    def __init__(self, route: Route) -> None:
        super().__init__(f"the primary {route.endpoint} is read-only")
        self.route = route


class _Late(NoPrimary):
    """The deadline has ended an attempt. The error of an earlier attempt says more."""


class Connector:
    """Opens DB-API connections to the primary of a follower. Thread-safe."""

    def __init__(
        self,
        follower: PrimaryFollower,
        *,
        fallback: Sequence[str] = (),
        wait_s: float = DEFAULT_WAIT_S,
        addresses: Mapping[str, tuple[str, int]] | None = None,
    ) -> None:
        """Create a connector. It ends with its follower.

        Args:
            fallback: `host:port` of all database servers of the cluster. While no node responds, they are checked
                together with the servers of the last answer.
            wait_s: How long a new connection waits for a primary.
            addresses: Host and port at which this program reaches a server, by the `host:port` that the nodes report,
                for servers behind port mappings or tunnels. Other servers are reached as reported.

        Raises:
            ValueError: `fallback` is not a list of servers, or `wait_s` is not positive.
        """
        if isinstance(fallback, str):
            raise ValueError('fallback must be a list such as ["db1:3306", "db2:3306", "db3:3306"]')
        if not wait_s > 0:
            raise ValueError("wait_s must be positive: it also limits the login")
        self.follower: Final = follower
        self.wait_s: Final = wait_s
        self.addresses: Final = addresses or {}
        self._fallback = [normalized(server) for server in fallback if server.strip()]
        self._changed = threading.Condition()
        self._listeners: list[Callable[[], object]] = []
        self._answer: Answer | None = None
        self._last: LastPrimary | None = None
        self._route: Route | None = None
        self._is_trusted = False
        """A node or the servers have shown the route to this process, so it is more than a cached answer."""
        self._probes: dict[str, Attempt[Reading]] = {}
        follower.on_update(self._wake)
        follower.on_drain(lambda _: self._drop_idle())

    def connect[T](self, login: Callable[[str, int], T]) -> T:
        """Return a connection to the primary, and wait for one if necessary.

        Args:
            login: Takes a host and a port, and returns a DB-API connection. It runs in another thread.

        Raises:
            NoPrimary: There was no writable primary within `wait_s`.
            Exception: That of `login`, at once if no failover can cause it, and otherwise after `wait_s`.
        """
        return cast(T, self.open(login)[0])

    # The following members are for pools.

    def open(self, login: Login, *, closes_itself: bool = False) -> tuple[Any, Route]:
        """Return a connection like `connect`, with its route.

        Args:
            closes_itself: The caller closes the connection when a drain begins, as soon as it is idle.
        """
        use = _Use(closes_itself, only_reads=False)
        try:
            return self._open_within(self.wait_s, login, use)
        except _ReadOnly as error:
            # No failover has come, so a person has made the primary read-only. Reads must still work.
            error.route.stays_read_only = True
            return self._open_within(RESPONSE_S, login, use)

    def open_for_reads(self, login: Login, wait_s: float, *, closes_itself: bool) -> tuple[Any, Route]:
        """Return a connection like `open`, but also to a read-only primary that the nodes confirm."""
        return self._open_within(wait_s, login, _Use(closes_itself, only_reads=True))

    @property
    def route(self) -> Route | None:
        """The current route; None = no primary is known. Raises `RuntimeError` like `PrimaryFollower.primary`."""
        if self.follower.answer is not self._answer:
            with self._changed:
                self._take_answer()
        return self._route

    def is_current(self, route: Route) -> bool:
        """Return whether a connection that is in use may send further statements."""
        return route is self.route

    def accepts_work(self, route: Route) -> bool:
        """Return whether a connection may begin a transaction."""
        return self.is_current(route) and not self.follower.is_draining

    def is_usable(self, connection: Any, route: Route, ping: Callable[[Any], object]) -> bool:
        """Return whether an idle connection still works. Without nodes, only its server can show a switchover."""
        return passes(ping if self.follower.is_confirmed or self._has_closed_writes else is_writable, connection)

    def on_drop(self, listener: Callable[[], object]) -> None:
        """Call `listener` whenever idle connections must be closed."""
        with self._changed:
            self._listeners.append(listener)

    @property
    def _has_closed_writes(self) -> bool:
        return self._last is not None and self._last.writes_closed

    def _open_within(self, wait_s: float, login: Login, use: _Use) -> tuple[Any, Route]:
        deadline_s, pause_s = time.monotonic() + wait_s, FIRST_PAUSE_S
        cause: Exception | None = None
        while cause is None or time.monotonic() < deadline_s:
            route = self.route
            try:
                return self._try_to_open(login, deadline_s, use)
            except _Late as error:
                cause = cause or error
            except Exception as error:
                if not may_pass(error):
                    raise
                cause = error
            self._wait(partial(self._has_left, route), min(time.monotonic() + pause_s, deadline_s))
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
        raise cause

    def _try_to_open(self, login: Login, deadline_s: float, use: _Use) -> tuple[Any, Route]:
        follower = self.follower
        if not self._wait(lambda: not (follower.is_starting or follower.is_draining), deadline_s):
            raise _Late("a switchover is running" if follower.is_draining else follower.why_unconfirmed)
        with self._changed:
            self._take_answer()
        if not follower.is_confirmed and (not self._is_trusted or self._has_closed_writes):
            self._ask_servers(login, deadline_s)
        route = self.route
        assert route is not None
        prepare = partial(self._prepare, route=route, use=use)
        attempt = Attempt(partial(log_in, login, route.endpoint, self.addresses, prepare), self._changed)
        try:
            self._await_login(attempt, route, login, deadline_s)
        except BaseException:
            attempt.abandon()
            raise
        try:
            return attempt.take(), route
        except Exception as error:
            if may_pass(error) and not follower.is_confirmed:
                self._ask_servers(login, deadline_s)
            raise

    def _await_login(self, attempt: Attempt[Any], route: Route, login: Login, deadline_s: float) -> None:
        """Return when a login has ended; raise `NoPrimary` if it is late, or no longer wanted."""

        def has_ended() -> bool:
            return attempt.future.done() or not self.accepts_work(route)

        while not self._wait(has_ended, min(time.monotonic() + RESPONSE_S, deadline_s)):
            if time.monotonic() >= deadline_s:
                raise _Late(f"the primary {route.endpoint} does not respond")
            if not self.follower.is_confirmed:
                with contextlib.suppress(NoPrimary):  # The server may only be slow.
                    self._ask_servers(login, deadline_s)
        if not self.accepts_work(route):
            raise NoPrimary(f"{route.endpoint} is being replaced")

    def _prepare(self, connection: Any, *, route: Route, use: _Use) -> None:
        answer, last = self._answer, self._last
        assert last is not None
        is_late_drain = answer is not None and answer.response.primary.HasField("drain")
        if not self.follower.is_confirmed:
            if not last.is_still_primary(read_server(connection)):
                raise NoPrimary(f"{route.endpoint} is read-only or has restarted, and {self.follower.why_unconfirmed}")
        elif is_writable(connection):
            route.stays_read_only = False
        elif is_late_drain:
            raise NoPrimary(f"{route.endpoint} is read-only for a switchover")
        elif not (last.writes_closed or route.stays_read_only or use.only_reads):
            raise _ReadOnly(route)
        if use.closes_itself:
            try:
                query_rows(connection, _CLOSES_ITSELF)
            except Exception as error:
                if is_transient(error):  # Other errors do not matter: Galera refuses named locks.
                    raise

    def _ask_servers(self, login: Login, deadline_s: float) -> None:
        """Set the route by the readings of all servers, unless a node responds first; or raise `NoPrimary`."""
        with self._changed:
            known = () if self._last is None else (self._last.endpoint, *self._last.members)
            probes = {server: self._probe_of(server, login) for server in (*known, *self._fallback)}
            if not probes:
                raise NoPrimary(f"{self.follower.why_unconfirmed}; there is no cached answer, and no fallback")

            def is_complete() -> bool:
                return self.follower.is_confirmed or not any(probe.is_pending for probe in probes.values())

            if not self._wait(is_complete, deadline_s):
                raise _Late(f"the servers are slow to respond, and {self.follower.why_unconfirmed}")
            if not self.follower.is_confirmed:
                self._choose(probes)

    def _choose(self, probes: Mapping[str, Attempt[Reading]]) -> None:
        problems = {
            server: probe.future.exception() if probe.future.done() else "no response"
            for server, probe in probes.items()
        }
        readings = {server: None if problems[server] else probes[server].future.result() for server in probes}
        try:
            self._last = chosen = choose_primary(self._last, readings)
        except Undecided as error:
            silent = "".join(f"; {server}: {problem}" for server, problem in problems.items() if problem)
            raise NoPrimary(f"{error}{silent}; {self.follower.why_unconfirmed}") from None
        self._is_trusted = True
        if self._route is None or self._route.endpoint != chosen.endpoint:
            log.warning("using %s, the only writable server: %s", chosen.endpoint, self.follower.why_unconfirmed)
            self._replace_route(Route(chosen.endpoint))

    def _probe_of(self, server: str, login: Login) -> Attempt[Reading]:
        """Return a running or a recent probe of a server, or else a new one."""

        def read() -> Reading:
            connection = log_in(login, server, self.addresses, lambda _: None)
            try:
                return read_server(connection)
            finally:
                close_quietly(connection)

        probe = self._probes.get(server)
        if probe is None or time.monotonic() >= (
            probe.began_s + _PROBE_LOST_S if probe.ended_s is None else probe.ended_s + _PROBE_VALID_S
        ):
            probe = self._probes[server] = Attempt(read, self._changed)
        return probe

    def _take_answer(self) -> None:
        answer = self.follower.answer
        if answer is None or answer is self._answer:
            return
        primary, route = answer.response.primary, self._route
        # A single server has epoch 0. It stays the primary when it gets a name or a replica.
        term = None if answer.is_cached or not primary.epoch else (primary.cluster_id, primary.epoch)
        self._last, self._is_trusted = LastPrimary.of(answer), not answer.is_cached
        if route is not None and route.endpoint == primary.endpoint and route.term in (None, term):
            route.term = term  # The return of the nodes ends no transaction.
        else:
            self._replace_route(Route(primary.endpoint, term))
        self._answer = answer  # Last, because `route` reads it without the lock.

    def _replace_route(self, route: Route) -> None:
        self._route = route
        self._drop_idle()

    def _drop_idle(self) -> None:
        with self._changed:
            for listener in self._listeners:
                listener()
            self._changed.notify_all()

    def _wake(self) -> None:
        with self._changed:
            self._take_answer()
            self._changed.notify_all()

    def _has_left(self, route: Route | None) -> bool:
        return route is not self.route

    def _wait(self, condition: Callable[[], bool], until_s: float) -> bool:
        """Return True as soon as a condition holds, or False at a monotonic time."""
        with self._changed:
            while not condition():
                if (left_s := until_s - time.monotonic()) <= 0:
                    return False
                self._changed.wait(min(left_s, _TICK_S))
        return True


def may_pass(error: Exception) -> bool:
    """Return whether a later attempt may succeed."""
    return isinstance(error, NoPrimary) or is_transient(error)
