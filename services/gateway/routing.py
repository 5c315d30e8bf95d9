"""Health checks of load balancers: whether an instance is the primary of its cluster, or a replica that is fit to read.

A check usually asks again and again. HAProxy can wait instead: with `wait=1s`, and its header `X-Haproxy-Server-State`,
the response is sent as soon as the state differs from HAProxy's. So HAProxy learns of a new primary within
milliseconds, with one request per second. Replicas are read from discovery only while load balancers ask about them.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

import grpc
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc
from primacy.topology.v1 import topology_pb2

from services.gateway.directory import DirectoryFollower, plain
from services.gateway.http import Request, Response
from services.shared.runtime.values import parse_duration

_LONGEST_WAIT_S: Final = 30.0
_STATE: Final = "x-haproxy-server-state"
_UP: Final = "UP"
_MAX_LAG: Final = "10s"
_LOOK_S: Final = 0.25
"""Interval at which a waiting check evaluates a replica."""


class Routing:
    """Answers health checks from memory."""

    def __init__(self, directory: DirectoryFollower, replicas: Replicas) -> None:
        self._directory = directory
        self._replicas = replicas

    async def answer(self, request: Request) -> Response | None:
        """Return the response; None for a path that load balancers do not use."""
        kind, _, cluster = request.path.lstrip("/").partition("/")
        match kind:
            case "health" if not cluster:
                problem = self._directory.problem
                return _verdict(not problem, problem or "serving")
            case "leader" if not cluster:
                return _verdict(self._directory.leads, f"leader: {self._directory.leader or 'none'}")
            case "primary" | "replica" if cluster:
                return await self._instance(request, cluster, is_primary=kind == "primary")
        return None

    async def _instance(self, request: Request, cluster: str, *, is_primary: bool) -> Response:
        try:
            wait_s = min(parse_duration(request.query.get("wait", "0s")).total_seconds(), _LONGEST_WAIT_S)
            max_lag = parse_duration(request.query.get("max_lag", _MAX_LAG))
        except ValueError as error:
            return Response(400, f"{error}\n".encode())
        instance, state = request.query.get("instance", ""), request.headers.get(_STATE, "")
        deadline = time.monotonic() + (wait_s if state else 0)
        while True:
            if is_primary:
                response = self._primary(cluster, instance)
            else:
                response = _verdict(*await self._replicas.verdict(cluster, instance, max_lag))
            left_s = deadline - time.monotonic()
            if left_s <= 0 or (response.status == 200) is not state.startswith(_UP):
                return response
            await self._directory.change(left_s if is_primary else min(left_s, _LOOK_S))

    def _primary(self, cluster: str, instance: str) -> Response:
        primary = self._directory.primary_of(cluster)
        if primary is None:
            return _verdict(False, f"{cluster} has no published primary")
        if self._directory.is_replaced(primary):
            return _verdict(False, f"{primary.endpoint} is being replaced")
        if not instance:
            return _verdict(True, primary.endpoint)
        words = f"the primary of {primary.alias} is {primary.endpoint}, epoch {primary.epoch}"
        return _verdict(plain(instance) == primary.endpoint, words)


def _verdict(is_up: bool, words: str) -> Response:
    """Return 200 or 503. The header proves to load balancers that a gateway has answered, not a proxy before it."""
    return Response(200 if is_up else 503, f"{words}\n".encode(), headers=((b"primacy", b"gateway"),))


_FRESH_S: Final = 0.5
"""How old an answer may be."""
_TIMEOUT_S: Final = 2.0
_MOST_CLUSTERS: Final = 1_000
_MOST_INSTANCES: Final = 500


@dataclass
class _Known:
    """The last reading of a cluster."""

    read_at: float = float("-inf")
    replicas: dict[str, topology_pb2.Instance] = field(default_factory=dict)
    problem: str = ""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Replicas:
    """Decides from the last readings of discovery which replicas are fit to read."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
        self._clusters: dict[str, _Known] = {}

    async def verdict(self, cluster: str, instance: str, max_lag: timedelta) -> tuple[bool, str]:
        """Return whether an instance is a replica that applications may read from, and the reason.

        While discovery does not respond, its last readings apply: otherwise all readers would lose their servers.
        """
        if cluster not in self._clusters and len(self._clusters) >= _MOST_CLUSTERS:
            del self._clusters[next(iter(self._clusters))]
        known = self._clusters.setdefault(cluster, _Known())
        if time.monotonic() - known.read_at > _FRESH_S:
            async with known.lock:
                if time.monotonic() - known.read_at > _FRESH_S:
                    await self._read(cluster, known)
        replica = known.replicas.get(plain(instance))
        if replica is None:
            return False, known.problem or f"{instance} is not a replica of {cluster}"
        problem = problem_of(replica, max_lag)
        return not problem, f"{instance} {problem or 'replicates'}"

    async def _read(self, cluster: str, known: _Known) -> None:
        request = pb.ListInstancesRequest(cluster=cluster, page_size=_MOST_INSTANCES)
        try:
            response: Any = await self._stub.ListInstances(request, timeout=_TIMEOUT_S)
            known.replicas = {
                f"{instance.endpoint.host}:{instance.endpoint.port}": instance
                for instance in response.instances
                if instance.channels
            }
            known.problem = ""
        except grpc.aio.AioRpcError as error:
            known.problem = error.details() or error.code().name
            if error.code() is grpc.StatusCode.NOT_FOUND:
                known.replicas = {}
        known.read_at = time.monotonic()


def problem_of(replica: topology_pb2.Instance, max_lag: timedelta) -> str:
    """Return why applications should not read from a replica; empty = they may. A lag that is not known is too high."""
    reading = replica.reading
    if not (reading.last_check_valid or reading.outdated):
        return "does not respond"
    if replica.HasField("downtime"):
        return "is in downtime"
    for channel in replica.channels:
        lag = _lag(channel)
        if channel.sql_state != topology_pb2.THREAD_STATE_ON or lag is None:
            return "does not replicate"
        if lag > max_lag:
            return f"lags by {lag.total_seconds():.0f} s"
    return ""


def _lag(channel: topology_pb2.ReplicationChannel) -> timedelta | None:
    """Return how old the data may be; None = not known.

    While the source is down, servers report no lag. Until the replica is re-pointed, its data is as old as the last
    heartbeat: readers need not leave all replicas during a failover.
    """
    if channel.HasField("lag"):
        return channel.lag.ToTimedelta()
    if channel.io_state == topology_pb2.THREAD_STATE_CONNECTING and channel.HasField("heartbeat_age"):
        return channel.heartbeat_age.ToTimedelta()
    return None
