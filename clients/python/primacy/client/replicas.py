"""Opens connections for reads: to the replicas that the nodes report as fit, or else to the primary."""

import logging
import random
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, Final, cast

from primacy.client.connector import Connector, Route, may_pass
from primacy.client.follower import NoPrimary
from primacy.client.logins import FIRST_PAUSE_S, MAX_PAUSE_S, RESPONSE_S, Attempt, Login, log_in, passes
from primacy.client.streams import SILENCE_S, Streams
from primacy.recovery.v1.replica_pb2 import ReadRoute, WatchReplicasRequest, WatchReplicasResponse
from primacy.recovery.v1.replica_pb2_grpc import ReplicaServiceStub

log = logging.getLogger("primacy.client")

DEFAULT_MAX_LAG_S: Final = 10.0
_AVOIDED_S: Final = 10.0
"""After a failed login, a replica is tried again only after this time, unless no other server may be used."""


class NoReplica(NoPrimary):
    """No replica is fit for reads, and the policy does not let them go to the primary."""


class ReplicaRoute(Route):
    """The route of one connection to a replica."""


class ReplicaConnector:
    """Opens DB-API connections for reads. Thread-safe."""

    def __init__(self, primary: Connector, *, max_lag_s: float = DEFAULT_MAX_LAG_S) -> None:
        """Start to follow the replicas, until the follower of `primary` is closed. It needs port 14053 of the nodes.

        Args:
            primary: Opens the connections while no replica is fit. Its `wait_s` and `addresses` also apply to replicas.
            max_lag_s: A replica that lags more gets no reads.

        Raises:
            ValueError: `max_lag_s` is not positive.
        """
        if not max_lag_s > 0:
            raise ValueError("max_lag_s must be positive")
        self.follower: Final = primary.follower
        self._primary, self._max_lag_s = primary, max_lag_s
        self._changed = threading.Condition()
        self._listeners: list[Callable[[], object]] = []
        self._reports: dict[str, tuple[float, ReadRoute]] = {}
        """The last report of each node, with its monotonic time."""
        self._last_fit: frozenset[str] = frozenset()
        self._may_use_primary = True
        self._avoided_until: dict[str, float] = {}
        request = WatchReplicasRequest(cluster=self.follower.cluster)
        request.max_lag.FromTimedelta(timedelta(seconds=max_lag_s))
        self._streams = Streams(
            self.follower.nodes,
            f"replicas of {self.follower.cluster}",
            lambda channel, **options: ReplicaServiceStub(channel).WatchReplicas(request, **options),
            self._receive,
        )
        self._streams.start()
        self.follower.on_close(self._streams.close)

    def connect[T](self, login: Callable[[str, int], T]) -> T:
        """Return a connection to a random fit replica, or else to the primary; otherwise like `Connector.connect`."""
        return cast(T, self.open(login)[0])

    # The following members are for pools, as in `Connector`.

    def open(self, login: Login, *, closes_itself: bool = False) -> tuple[Any, Route]:
        deadline_s, pause_s, patience_s = time.monotonic() + self._primary.wait_s, FIRST_PAUSE_S, RESPONSE_S
        with self._changed:
            while self._streams.is_starting and time.monotonic() < deadline_s:
                self._changed.wait(FIRST_PAUSE_S)
        cause: Exception = NoReplica(
            f"no replica of {self.follower.cluster} is within {self._max_lag_s:g} s of its primary, "
            "and the policy does not let reads go to the primary"
        )
        while time.monotonic() < deadline_s:
            if replicas := self._usable() or ([] if self._may_use_primary else list(self._fit())):
                endpoint = random.choice(replicas)  # noqa: S311
                try:
                    return self._log_in(login, endpoint, min(patience_s, deadline_s - time.monotonic()))
                except Exception as error:
                    cause = error
                    if self._usable() or self._may_use_primary:
                        continue
                    if not may_pass(error):
                        raise
            elif self._may_use_primary:
                try:
                    wait_s = min(patience_s, deadline_s - time.monotonic())
                    return self._primary.open_for_reads(login, wait_s, closes_itself=closes_itself)
                except Exception as error:
                    if not may_pass(error):
                        raise
                    cause = error
                    self._avoided_until.clear()
            time.sleep(max(min(pause_s, deadline_s - time.monotonic()), 0))
            pause_s, patience_s = min(2 * pause_s, MAX_PAUSE_S), patience_s + RESPONSE_S
        raise cause

    def is_current(self, route: Route) -> bool:
        """Return True: a read that has begun may finish on its server."""
        return True

    def accepts_work(self, route: Route) -> bool:
        if isinstance(route, ReplicaRoute):
            return route.endpoint in self._fit()
        return self._may_use_primary and not self._usable() and self._primary.accepts_work(route)

    def is_usable(self, connection: Any, route: Route, ping: Callable[[Any], object]) -> bool:
        if isinstance(route, ReplicaRoute):
            return passes(ping, connection)
        return self._primary.is_usable(connection, route, ping)

    def on_drop(self, listener: Callable[[], object]) -> None:
        def call() -> None:
            with self._changed:
                listener()

        self._listeners.append(call)
        self._primary.on_drop(call)

    def _log_in(self, login: Login, endpoint: str, limit_s: float) -> tuple[Any, Route]:
        attempt = Attempt(partial(log_in, login, endpoint, self._primary.addresses, lambda _: None), self._changed)
        try:
            with self._changed:
                if not self._changed.wait_for(attempt.future.done, limit_s):
                    attempt.abandon()
                    raise NoReplica(f"the replica {endpoint} does not respond")
            connection = attempt.take()
        except Exception as error:
            log.warning("cannot connect to the replica %s: %s", endpoint, error)
            self._avoided_until[endpoint] = time.monotonic() + _AVOIDED_S
            raise
        self._avoided_until.pop(endpoint, None)
        return connection, ReplicaRoute(endpoint)

    def _usable(self) -> list[str]:
        return [replica for replica in self._fit() if self._avoided_until.get(replica, 0) <= time.monotonic()]

    def _fit(self) -> frozenset[str]:
        """Return the fit replicas. Without nodes, their lag is unknown, so the primary is preferred if allowed."""
        if routes := self._recent_routes():
            return frozenset(replica.endpoint for route in routes for replica in route.replicas)
        return frozenset() if self._may_use_primary else self._last_fit

    def _recent_routes(self) -> list[ReadRoute]:
        """Return the recent reports with the highest epoch. A node that is cut off may not reach a fit replica."""
        routes = [route for time_s, route in list(self._reports.values()) if time.monotonic() - time_s < SILENCE_S]
        return [route for route in routes if route.epoch == max(other.epoch for other in routes)]

    def _receive(self, node: str, response: WatchReplicasResponse) -> str:
        with self._changed:
            self._reports[node] = time.monotonic(), response.route
            self._may_use_primary = all(route.read_from_primary for route in self._recent_routes())
            before, self._last_fit = self._last_fit, self._fit()
            if before - self._last_fit:
                for listener in self._listeners:
                    listener()
        return ""
