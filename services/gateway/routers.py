"""Remembers the routers that read this gateway's stream of routes, and asks them whether they route to a server.

An open stream proves little: a router that hangs or is cut off keeps it open. So a promotion sends a question through
the stream, and the router answers with a request of its own. After a bad answer about the primary, or none, the
question is repeated until the answer is good. A router can also request that question, if the primary rejects it.

A router is also asked about each replica that a failover may promote. That check ends in a denied login, which some
authentication plugins count towards `max_connect_errors`, and on a replica no successful login may ever reset that
count. So it is periodic only if the router has seen a plugin that does not; otherwise the status notes its age.

The group stores each router with its last routes (see `known_routers.py`), so a gateway also knows those that have been
silent since before its start.
"""

import asyncio
import contextlib
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final, Protocol

from primacy.analysis.v1.analysis_pb2 import SEVERITY_INFO, SEVERITY_WARNING, Condition
from primacy.consensus.v1.registry_pb2 import KnownRouter
from primacy.recovery.v1.node_report_pb2 import RouterReport

from services.gateway.directory import PublishedPrimary
from services.gateway.http import Request
from services.shared.advice.advice import by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.advice.login import ALLOW_ROUTER, ROUTER_FAILING, ROUTER_UNCHECKED
from services.shared.mapping import time_to_proto
from services.shared.registry.items import Registry
from services.shared.runtime.clock import monotonic_s, to_wall, utc_now
from services.shared.runtime.system import new_uuid

PATH: Final = "/routers"
_HEADER: Final = "primacy-router"
_ID_HEADER: Final = "primacy-router-id"
"""Identifies a router whose address changes, such as a pod. Host names alone are not unique."""
_GRACE_S: Final = 10.0
"""Longer than a restart of HAProxy, and than its search for a silent stream."""
_FORGOTTEN_S: Final = 24 * 3600.0
"""How long a silent router is kept that the group has not stored, as during an upgrade."""
_ASK_AGAIN_S: Final = 2.0
_FIRST_REPLICA_RETRY_S: Final = 5.0
"""The pause after a bad answer about a replica. It doubles without a limit, for the same reason."""
_REPLICA_INTERVAL_S: Final = 3600.0
"""Long, because MariaDB logs each denied login, and tools such as fail2ban count them."""
_ANSWERABLE_S: Final = 30.0
_MAX_ROUTERS: Final = 2_000
_MAX_ERROR: Final = 200


class Directory(Protocol):
    """The part of `DirectoryFollower` that routers depend on."""

    next_change: asyncio.Event
    registry: Registry

    def primary_of(self, cluster: str) -> PublishedPrimary | None: ...

    def drain_left_s(self, primary: PublishedPrimary) -> float: ...

    def notify_change(self) -> None: ...


@dataclass(slots=True)
class _ReplicaCheck:
    """Whether a router can connect to a replica.

    Attributes:
        due_s: The monotonic time of the next question; infinite if a good answer may not be repeated.
        pause_s: The time between that question and the one after it.
        answered_s: The monotonic time of the last answer.
    """

    due_s: float = -math.inf
    pause_s: float = _FIRST_REPLICA_RETRY_S
    answered_s: float = -math.inf
    error: str = ""

    def note_answer(self, error: str, now_s: float, *, is_repeatable: bool) -> None:
        self.error, self.answered_s = error, now_s
        if error:
            self.due_s = min(self.due_s, now_s + self.pause_s)
        else:
            self.due_s = now_s + _REPLICA_INTERVAL_S if is_repeatable else math.inf
            self.pause_s = _FIRST_REPLICA_RETRY_S

    def is_outdated(self, now_s: float) -> bool:
        return self.due_s == math.inf and now_s >= self.answered_s + _REPLICA_INTERVAL_S


@dataclass(slots=True)
class _Route:
    """What a router is known to have for one name of a cluster.

    Attributes:
        epoch: That of `primary`; 0 = the router has not followed this gateway, and can know no later primary.
        errors: Why it does not route to a server, by the endpoint in the last question.
        route_time: Since when it has had `primary`; None = not known.
        replicas: The endpoints of the replicas that a failover may promote now.
    """

    cluster_id: str
    epoch: int
    primary: str
    errors: dict[str, str] = field(default_factory=dict)
    asked_s: float = float("-inf")
    route_time: datetime | None = None
    replicas: Sequence[str] = ()


@dataclass(slots=True)
class Question:
    """Asks a router whether it can connect to `server`, and which primary it has for the cluster with this `name`."""

    id: str
    name: str
    server: str
    asked_s: float
    is_answered: bool = False


@dataclass(slots=True)
class Router:
    """One router. Times are monotonic; `followed_s` is the end of its last stream.

    Attributes:
        streams: The names of the clusters in each open stream.
        checks: By the endpoint of a replica.
        is_mute: It has not answered the last question in time.
        saved: What this gateway has last had stored about it; None = nothing.
    """

    name: str
    contact_s: float
    followed_s: float = float("-inf")
    streams: list[Sequence[str]] = field(default_factory=list)
    routes: dict[str, _Route] = field(default_factory=dict)
    questions: list[Question] = field(default_factory=list)
    checks: dict[str, _ReplicaCheck] = field(default_factory=dict)
    is_refused: bool = False
    is_mute: bool = False
    site: str = ""
    saved: KnownRouter | None = None

    @property
    def cluster_ids(self) -> set[str]:
        return {route.cluster_id for route in self.routes.values()}

    @property
    def has_followed(self) -> bool:
        """Whether it was ever accepted. Any client can pose as a router that is refused."""
        return self.followed_s > float("-inf")


class Routers:
    """The routers by id, or else by name and address. A request without a name is not one of a router."""

    def __init__(self, directory: Directory, now_s: Callable[[], float] = monotonic_s) -> None:
        self._directory = directory
        self._now_s = now_s
        self._routers: dict[str, Router] = {}
        self._stored: Mapping[str, KnownRouter] = {}
        self._next_answer = asyncio.Event()

    # What routers do. `client` is the `host:port` of a request, and `names` are the clusters in it.

    @contextlib.contextmanager
    def following(self, request: Request, client: str, names: Sequence[str]) -> Iterator[Router]:
        """Record a stream for the length of a block."""
        router = self._of(request, client)
        router.streams.append(names)
        router.site = request.query.get("site", "")
        router.is_refused = router.is_mute = False
        for check in router.checks.values():
            if check.error:  # A reload of HAProxy repeats a failed check at once.
                check.due_s, check.pause_s = -math.inf, _FIRST_REPLICA_RETRY_S
        for name, primary in self._primaries(names):
            errors = router.routes[name].errors if name in router.routes else {}
            router.routes[name] = _Route(primary.cluster_id, primary.epoch, primary.endpoint, errors)
        try:
            yield router
        finally:
            router.streams.remove(names)
            router.followed_s = router.contact_s = self._now_s()

    def note_refusal(self, request: Request, client: str, names: Sequence[str]) -> None:
        router = self._of(request, client)
        router.is_refused, router.contact_s = True, self._now_s()
        for name, primary in self._primaries(names):
            router.routes.setdefault(name, _Route(primary.cluster_id, 0, primary.endpoint))
        self._notify()

    def note_rejection(self, request: Request, client: str, names: Sequence[str]) -> None:
        """Ask a router about the primaries that have rejected its host, so that its answers decide what is reported."""
        router = self._of(request, client)
        for name, primary in self._primaries(names):
            if name in router.routes and self._now_s() >= router.routes[name].asked_s + _ASK_AGAIN_S:
                self._ask(router, name, primary.endpoint)

    def note_replicas(self, router: Router, name: str, replicas: Sequence[str]) -> None:
        """Record the replicas of a cluster that a router should reach, and ask about those whose check is due."""
        if (route := router.routes.get(name)) is None:
            return
        route.replicas, now_s = replicas, self._now_s()
        for replica in replicas:
            check = router.checks.setdefault(replica, _ReplicaCheck())
            if now_s >= check.due_s:
                check.due_s, check.pause_s = now_s + check.pause_s, 2 * check.pause_s
                router.questions.append(Question(new_uuid().hex, name, replica, now_s))

    def questions_for(self, router: Router, names: Sequence[str]) -> list[Question]:
        """Return the open questions for a stream that is about to send the routes of these clusters."""
        now_s = self._now_s()
        for name, primary in self._primaries(names):
            route = router.routes.get(name)
            if route is None or route.cluster_id != primary.cluster_id:
                router.routes[name] = _Route(primary.cluster_id, primary.epoch, primary.endpoint)
            elif (router.is_mute or route.errors.get(primary.endpoint)) and now_s >= route.asked_s + _ASK_AGAIN_S:
                self._ask(router, name, primary.endpoint)
        router.questions = [
            question
            for question in router.questions
            if not question.is_answered and now_s < question.asked_s + _ANSWERABLE_S
        ]
        return [question for question in router.questions if question.name in names]

    def note_answer(
        self, question_id: str, endpoint: str, error: str, age_ms: str = "", *, is_repeatable: bool = False
    ) -> None:
        """Record the primary that a router has had for some time, and why it cannot connect to a question's server.

        Args:
            is_repeatable: The server does not count that login towards `max_connect_errors`.
        """
        route_time = utc_now() - timedelta(milliseconds=int(age_ms)) if re.fullmatch("[0-9]{1,12}", age_ms) else None
        for router in self._routers.values():
            for question in router.questions:
                if question.id == question_id and not question.is_answered:
                    question.is_answered, router.is_mute = True, False
                    problem = error and f"cannot connect to {question.server}: {_printable(error)}"
                    check = router.checks.setdefault(question.server, _ReplicaCheck())
                    check.note_answer(problem, self._now_s(), is_repeatable=is_repeatable)
                    self._note_route(router, question, _printable(endpoint), problem, route_time)
        self._notify()

    def _note_route(
        self, router: Router, question: Question, endpoint: str, error: str, route_time: datetime | None
    ) -> None:
        route, primary = router.routes.get(question.name), self._directory.primary_of(question.name)
        if route is None or primary is None:
            return
        if endpoint == primary.endpoint:
            route.epoch, route.primary, route.route_time = primary.epoch, endpoint, route_time
        elif question.server == primary.endpoint:
            error = f"still has {endpoint or 'no server'} as the primary"
        route.errors[question.server] = error

    # What recovery reads.

    def reports(self) -> list[RouterReport]:
        """Return one report for each router, and one more for each cluster that it may not route correctly."""
        reports = []
        for router in self._current():
            state = self._state_of(router)
            reports.append(
                RouterReport(name=router.name, kind=RouterReport.KIND_HAPROXY, state=state, site=router.site)
            )
            for name, route in router.routes.items():
                primary = self._directory.primary_of(route.cluster_id)
                report = self._report(router, name, primary.endpoint) if primary else None
                # A name that was lost does no harm until the primary changes.
                is_harmless = self._directory.primary_of(name) is None and primary and primary.endpoint == route.primary
                if report is not None and report.state != RouterReport.STATE_FOLLOWING and not is_harmless:
                    reports.append(report)
                for replica in route.replicas if state == RouterReport.STATE_FOLLOWING else ():
                    if error := router.checks[replica].error:
                        reports.append(_with_warning(router, route, _unreachable(router.name, error)))
                    elif router.checks[replica].is_outdated(self._now_s()):
                        reports.append(_with_warning(router, route, _unchecked(router.name, replica)))
        return reports

    async def check(
        self, cluster_id: str, epoch: int, server: str, within_s: float, *, draining: bool = False
    ) -> list[RouterReport]:
        """Ask the routers of a cluster about a server; they count as silent if this gateway lacks the epoch.

        Args:
            draining: It must also learn of a drain first. A stream sends the routes before the question.
        """

        def is_current() -> bool:
            primary = self._directory.primary_of(cluster_id)
            if primary is None or primary.epoch < epoch:
                return False
            return not draining or self._directory.drain_left_s(primary) > 0

        deadline_s = asyncio.get_running_loop().time() + within_s
        try:
            async with asyncio.timeout_at(deadline_s):
                while not is_current():
                    await self._directory.next_change.wait()
        except TimeoutError:
            names = (router.name for router in self._current() if cluster_id in router.cluster_ids)
            return [
                RouterReport(name=name, kind=RouterReport.KIND_HAPROXY, state=RouterReport.STATE_SILENT)
                for name in names
            ]
        routes = [
            (router, name)
            for router in self._current()
            for name, route in router.routes.items()
            if route.cluster_id == cluster_id
        ]
        asked = [
            (router, self._ask(router, name, server))
            for router, name in routes
            if self._state_of(router) == RouterReport.STATE_FOLLOWING and self._directory.primary_of(name)
        ]

        def awaited() -> list[Router]:
            return [router for router, question in asked if not (question.is_answered or router.is_refused)]

        if asked:
            self._directory.notify_change()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                while awaited():
                    await self._next_answer.wait()
        for router in awaited():
            router.is_mute = True
        return [self._report(router, name, server) for router, name in routes if name in router.routes]

    def forget(self, name: str) -> bool:
        """Forget a router, unless it follows this gateway; return whether it was forgotten."""
        self._take_stored()
        return self._drop(name)

    def _drop(self, name: str) -> bool:
        router = self._routers.get(name)
        if router is None or (router.streams and not router.is_mute):
            return False
        del self._routers[name]
        return True

    def is_forgotten(self, router: Router) -> bool:
        """Return whether the streams of a router must end: if it is alive, it becomes known again with its next one."""
        return router.is_mute and self._routers.get(router.name) is not router

    # What the group stores.

    def unsaved(self) -> list[tuple[Router, KnownRouter]]:
        """Return the routers that follow this gateway and differ from what the group has, each with its new item.

        Gateways may see different routes of one router. Each stores its own view only once, or they would never stop.
        """
        items = ((router, _item_of(router)) for router in self._current() if router.streams and not router.is_mute)
        return [
            (router, item)
            for router, item in items
            if (stored := self._stored.get(router.name)) is None or (item != router.saved and _is_news(item, stored))
        ]

    def _take_stored(self) -> None:
        """Add the routers that the group has stored, with their newest routes, and drop those that it has forgotten."""
        before, self._stored = self._stored, self._directory.registry.routers
        if before is self._stored:
            return
        for name in before.keys() - self._stored.keys():
            self._drop(name)
        for name, item in self._stored.items():
            router = self._routers.setdefault(name, Router(name, self._now_s(), site=item.site))
            if router.streams and not router.is_mute:
                continue
            known, router.routes = router.routes, {}
            for route in item.routes:
                own, stored = known.get(route.cluster), _Route(route.cluster_id, route.epoch, route.primary)
                router.routes[route.cluster] = own if own is not None and own.epoch >= stored.epoch else stored

    def _report(self, router: Router, name: str, server: str) -> RouterReport:
        route, state = router.routes[name], self._state_of(router)
        is_named = self._directory.primary_of(name) is not None
        error = route.errors.get(server, "") if is_named else f"follows the name {name}, which the cluster has lost"
        is_failing = state == RouterReport.STATE_FOLLOWING and error
        return RouterReport(
            name=router.name,
            kind=RouterReport.KIND_HAPROXY,
            state=RouterReport.STATE_FAILING if is_failing else state,
            cluster_id=route.cluster_id,
            epoch=route.epoch,
            primary=server if is_failing else route.primary,
            error=error if is_failing else "",
            route_time=None if is_failing else time_to_proto(route.route_time and to_wall(route.route_time)),
        )

    def _state_of(self, router: Router) -> RouterReport.State.ValueType:
        if router.is_refused and not router.streams and self._now_s() - router.contact_s < _GRACE_S:
            return RouterReport.STATE_REFUSED
        is_in_contact = router.streams or self._now_s() - router.followed_s < _GRACE_S
        return RouterReport.STATE_FOLLOWING if is_in_contact and not router.is_mute else RouterReport.STATE_SILENT

    def _current(self) -> list[Router]:
        """Return the routers by name, without those that are retired and the clusters that they no longer follow."""
        self._take_stored()
        now_s = self._now_s()
        self._routers = {
            name: router
            for name, router in self._routers.items()
            if router.streams
            or name in self._stored
            or now_s - router.contact_s < (_FORGOTTEN_S if router.has_followed else _GRACE_S)
        }
        for router in self._routers.values():
            if followed := {name for names in router.streams for name in names}:
                router.routes = {name: route for name, route in router.routes.items() if name in followed}
        return [router for _, router in sorted(self._routers.items())]

    def _ask(self, router: Router, name: str, server: str) -> Question:
        question = Question(new_uuid().hex, name, server, self._now_s())
        router.routes[name].asked_s = question.asked_s
        router.questions.append(question)
        return question

    def _notify(self) -> None:
        answered, self._next_answer = self._next_answer, asyncio.Event()
        answered.set()

    def _primaries(self, names: Sequence[str]) -> list[tuple[str, PublishedPrimary]]:
        return [(name, primary) for name in names if (primary := self._directory.primary_of(name))]

    def _of(self, request: Request, client: str) -> Router:
        host_name, router_id = (
            re.sub(r"[^\w.-]", "_", request.headers.get(header, "")[:64], flags=re.ASCII)
            for header in (_HEADER, _ID_HEADER)
        )
        new = Router(router_id or f"{host_name}@{client.rpartition(':')[0]}", self._now_s())
        if not host_name or len(self._routers) >= _MAX_ROUTERS:
            return self._routers.get(new.name, new)
        return self._routers.setdefault(new.name, new)


def _item_of(router: Router) -> KnownRouter:
    item = KnownRouter(router=router.name, site=_printable(router.site).strip())
    for name, route in sorted(router.routes.items()):
        item.routes.add(cluster=name, cluster_id=route.cluster_id, primary=route.primary, epoch=route.epoch)
    return item


def _is_news(item: KnownRouter, stored: KnownRouter) -> bool:
    """Return whether an item has another site, other clusters or a later primary than the stored one."""
    epochs, stored_epochs = (
        {(route.cluster, route.cluster_id): route.epoch for route in router.routes} for router in (item, stored)
    )
    is_other = item.site != stored.site or epochs.keys() != stored_epochs.keys()
    return is_other or any(epoch > stored_epochs[cluster] for cluster, epoch in epochs.items())


def _unreachable(router: str, error: str) -> Condition:
    """Return the problem of a router that would not reach a replica after its promotion."""
    return Condition(
        type=Condition.TYPE_FAILOVER_READY,
        status=Condition.STATUS_FALSE,
        severity=SEVERITY_WARNING,
        reason=ROUTER_FAILING,
        evidence=f"the router {router} {error}",
        advice=advice_to_proto(by_hand(f"{ALLOW_ROUTER}, and reload HAProxy to repeat the check")),
    )


def _unchecked(router: str, replica: str) -> Condition:
    """Return the note on a check that is not repeated. It is no alarm, because nothing suggests a problem."""
    advice = "repeat the check with a dry run of a switchover"
    return Condition(
        type=Condition.TYPE_FAILOVER_READY,
        status=Condition.STATUS_UNKNOWN,
        severity=SEVERITY_INFO,
        reason=ROUTER_UNCHECKED,
        evidence=f"the router {router} has not tried its connection to {replica} for over an hour",
        advice=advice_to_proto(by_hand(advice)),
        accepted="repeated checks could get its host blocked",
    )


def _with_warning(router: Router, route: _Route, warning: Condition) -> RouterReport:
    """Return the report on a router that has the primary."""
    return RouterReport(
        name=router.name,
        kind=RouterReport.KIND_HAPROXY,
        state=RouterReport.STATE_FOLLOWING,
        cluster_id=route.cluster_id,
        epoch=route.epoch,
        primary=route.primary,
        warnings=[warning],
    )


def _printable(text: str) -> str:
    return re.sub(r"[^ -~]", "?", text[:_MAX_ERROR])
