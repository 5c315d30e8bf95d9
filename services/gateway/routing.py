"""Answers load balancers from memory: health checks of single instances, and a stream with the routes of clusters.

`docs/reference/http.md#load-balancers` describes both.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final
from urllib.parse import quote, unquote

from services.gateway.clusters import ClusterFollower, Clusters, Standing
from services.gateway.directory import DirectoryFollower, PublishedPrimary, plain
from services.gateway.http import Receive, Request, Response, Send, read_body, while_connected
from services.gateway.routers import Question, Router, Routers
from services.shared.replication.data_age import DEFAULT_MAX_LAG
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.values import parse_duration
from services.shared.topology.instance import PromotionRule

ROUTES: Final = "/routes/"
_MAX_LAG: Final = f"{DEFAULT_MAX_LAG.total_seconds():g}s"
_HEARTBEAT_S: Final = 1.0
_READABLE: Final = (Standing.CLOSED, Standing.DRAINING, Standing.CURRENT, Standing.FOLLOWED, Standing.UNVERIFIED)
_IS_ROUTED: Final = {
    Standing.DOUBTFUL: False,
    Standing.ABANDONED: False,
    Standing.UNVERIFIED: None,
    Standing.REPLACED: None,
}
"""Whether a key-value store of this site names the primary; None = as before. With any other standing, it does."""
_MAX_CLUSTERS: Final = 200
"""The names in a request of HAProxy must fit into its buffer of 16 KB."""


class Routing:
    """Answers health checks and streams routes.

    Attributes:
        routers: The readers of the streams.
    """

    def __init__(self, directory: DirectoryFollower, clusters: Clusters) -> None:
        self._directory = directory
        self._clusters = clusters
        self._stopping = False
        self.routers = Routers(directory)

    async def answer(self, request: Request) -> Response | None:
        """Return the response to a health check; None for any other path."""
        kind, _, cluster = request.path.lstrip("/").partition("/")
        instance = plain(request.query.get("instance", ""))
        match kind:
            case "health" if not cluster:
                problem = self._directory.problem
                return _check_response(not problem, problem or "serving")
            case "leader" if not cluster:
                return _check_response(self._directory.leads, f"leader: {self._directory.leader or 'none'}")
            case "primary" if cluster:
                return await self._primary(cluster, instance)
            case "replica" if cluster:
                try:
                    max_lag = parse_duration(request.query.get("max_lag", _MAX_LAG))
                except ValueError as error:
                    return Response(400, f"{error}\n".encode())
                return await self._replica(cluster, instance, max_lag)
        return None

    def standings(self) -> Response:
        """Return the epoch of every primary and whether it is routed, for the key-value stores of this node."""
        routes = {
            primary.cluster_id: {
                "epoch": primary.epoch,
                "routed": _IS_ROUTED.get(self._clusters.of(primary).standing(primary), True),
            }
            for primary in self._directory.primaries()
        }
        return Response.of_json(routes)

    def keep_routes(self, forced_epochs: Mapping[str, int]) -> list[str]:
        """Route the primaries whose writes an operator has forced; return the IDs of the clusters without a route."""
        for cluster_id, epoch in forced_epochs.items():
            if (primary := self._directory.primary_of(cluster_id)) is not None and primary.epoch == epoch:
                self._clusters.of(primary).force(epoch)
        return [
            primary.cluster_id
            for primary in self._directory.primaries()
            if not primary.writes_closed and _IS_ROUTED.get(self._clusters.standing_of(primary)) is False
        ]

    async def _primary(self, name: str, instance: str) -> Response:
        primary = self._directory.primary_of(name)
        if primary is None:
            return _check_response(False, f"{name} has no published primary")
        if primary.writes_closed:
            return _check_response(False, f"writes to {primary.alias} are closed")
        cluster = self._clusters.of(primary)
        match cluster.standing(primary):
            case Standing.UNVERIFIED if not cluster.evaluated.is_set():
                await cluster.evaluated.wait()
                return await self._primary(name, instance)
            case Standing.REPLACED | Standing.ABANDONED:
                return _check_response(False, f"{primary.endpoint} is being replaced")
            case Standing.DOUBTFUL:
                return _check_response(
                    False, f"this node has no leader, and cannot confirm the primary: {cluster.doubt}"
                )
        if not instance:
            return _check_response(True, primary.endpoint)
        text = f"the primary of {primary.alias} is {primary.endpoint}, epoch {primary.epoch}"
        return _check_response(instance == primary.endpoint, text)

    async def _replica(self, name: str, instance: str, max_lag: timedelta) -> Response:
        primary = self._directory.primary_of(name)
        if primary is None:
            return _check_response(False, f"{name} has no published primary")
        cluster = self._clusters.of(primary)
        await cluster.evaluated.wait()
        if cluster.members is None:
            return _check_response(False, f"the discovery service of this node has not reported {name} yet")
        if instance not in cluster.members:
            return _check_response(False, f"{instance} is not a replica of {name}")
        problem = cluster.readiness[instance].why_no_reads(max_lag, cluster.down)
        return _check_response(not problem, f"{instance}: {problem}" if problem else f"{instance} replicates")

    async def stream(
        self, request: Request, client: str, is_allowed: Callable[[], bool], receive: Receive, send: Send
    ) -> Response | None:
        """Send routes until the client disconnects or its access is revoked, or return a refusal.

        A request with the parameter `answer` is not for a stream: it answers a question that one has sent. With
        `rejected`, a router reports that the primary rejects its host.
        """
        if "rejected" in request.query:
            self.routers.note_rejection(request, client, _names_in(request)[:_MAX_CLUSTERS])
            return Response(200)
        if "answer" in request.query:
            answer = (request.query.get(name, "") for name in ("answer", "primary", "error", "age"))
            self.routers.note_answer(*answer, is_repeatable="repeatable" in request.query)
            return Response(200)
        names = _names_in(request)
        if len(names) > _MAX_CLUSTERS:
            return Response(400, f"a stream can have at most {_MAX_CLUSTERS} clusters\n".encode())
        try:
            max_lag = parse_duration(request.query.get("max_lag", _MAX_LAG))
        except ValueError as error:
            return Response(400, f"{error}\n".encode())
        await read_body(receive)
        headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"cache-control", b"no-store")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        site = request.query.get("site", "")
        with self.routers.following(request, client, names) as router:
            await while_connected(receive, self._send_routes(router, names, max_lag, site, is_allowed, send))
        return None

    def note_refusal(self, request: Request, client: str) -> None:
        """Record that the credential in a request for routes was refused; `client` is its `host:port`."""
        self.routers.note_refusal(request, client, _names_in(request)[:_MAX_CLUSTERS])

    def stop(self) -> None:
        """End all streams."""
        self._stopping = True
        self._directory.notify_change()

    async def _send_routes(
        self,
        router: Router,
        names: Sequence[str],
        max_lag: timedelta,
        site: str,
        is_allowed: Callable[[], bool],
        send: Send,
    ) -> None:
        sent_ids: set[str] = set()
        while is_allowed() and not self._stopping and not self.routers.is_forgotten(router):
            changed = self._directory.next_change
            lines, interval_s = [], _HEARTBEAT_S
            for name in names:
                if primary := self._directory.primary_of(name):
                    # A report from across a cut must expire before the local gateway withdraws the primary.
                    valid_s = self._directory.failure_timeout_s(primary) / 2
                    interval_s = min(interval_s, valid_s / 3)
                    lines.append(f"{quote(name, safe=':')} {valid_s:g} {self._route(name, primary, max_lag, site)} ;\n")
                    self.routers.note_replicas(router, name, self._promotable(name, primary, max_lag))
            questions = self.routers.questions_for(router, names)
            lines += (self._question_line(question) for question in questions if question.id not in sent_ids)
            sent_ids = {question.id for question in questions}
            await send({"type": "http.response.body", "body": "".join(lines).encode() or b"\n", "more_body": True})
            with contextlib.suppress(TimeoutError):
                # All streams wake up together, which costs less than a turn of the loop for each.
                async with asyncio.timeout(interval_s - monotonic_s() % interval_s):
                    await changed.wait()
        await send({"type": "http.response.body", "body": b""})

    def _route(self, cluster_name: str, primary: PublishedPrimary, max_lag: timedelta, site: str) -> str:
        cluster = self._clusters.of(primary)
        members = cluster.members or {}
        standing: str = cluster.standing(primary)
        if standing is Standing.DRAINING:
            standing += f"={self._directory.drain_left_s(primary):.3f}"
        fields = [primary.cluster_id, str(primary.epoch), standing, _server(primary.endpoint, cluster)]
        marks = self._readers(primary, cluster, max_lag, site, self._directory.distant_replicas(cluster_name, primary))
        readers = [f"{mark}{_server(name, cluster)}" for name, mark in marks.items()]
        return " ".join(fields + (readers if members else ["?"]))

    def _promotable(self, name: str, primary: PublishedPrimary, max_lag: timedelta) -> list[str]:
        """Return the working replicas that a failover may promote; none while the primary is not settled."""
        cluster, distant = self._clusters.of(primary), self._directory.distant_replicas(name, primary)
        members = cluster.members if cluster.standing(primary) is Standing.CURRENT and cluster.down is None else None
        return [
            endpoint
            for endpoint, member in (members or {}).items()
            if endpoint != primary.endpoint and endpoint not in distant and cluster.address_of(endpoint)
            if member.promotion_rule is not PromotionRule.MUST_NOT
            if not cluster.readiness[endpoint].why_no_reads(max_lag, None)
        ]

    def _question_line(self, question: Question) -> str:
        primary = self._directory.primary_of(question.name)
        server = _server(question.server, None if primary is None else self._clusters.of(primary))
        return f"? {question.id} {quote(question.name, safe=':')} {server} ;\n"

    def _readers(
        self, primary: PublishedPrimary, cluster: ClusterFollower, max_lag: timedelta, site: str, distant: set[str]
    ) -> dict[str, str]:
        """Return the servers whose data may be read; `!` marks those that keep their connections, but get no more."""
        replicas = {name: member for name, member in (cluster.members or {}).items() if name != primary.endpoint}
        fit = [name for name in replicas if not cluster.readiness[name].why_no_reads(max_lag, cluster.down)]
        chosen = [name for name in fit if site and replicas[name].data_center.casefold() == site.casefold()]
        chosen = chosen or [name for name in fit if name not in distant]
        fresh = [name for name in replicas if cluster.is_fresh(name, max_lag)]
        if cluster.standing(primary) in _READABLE:
            fresh.append(primary.endpoint)
            is_down = cluster.down is not None and plain(str(cluster.down.key)) == primary.endpoint
            if not chosen and not is_down and self._directory.policy_of(primary).read_from_primary:
                chosen = [primary.endpoint]
        return {name: "" if name in chosen else "!" for name in fresh}


def _server(endpoint: str, cluster: ClusterFollower | None) -> str:
    return f"{quote(endpoint, safe=':')}={'' if cluster is None else cluster.address_of(endpoint)}"


def _names_in(request: Request) -> list[str]:
    return [unquote(name) for name in request.raw_path.removeprefix(ROUTES).split("/")]


def _check_response(is_up: bool, text: str) -> Response:
    return Response(200 if is_up else 503, f"{text}\n".encode())
