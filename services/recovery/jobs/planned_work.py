"""Carries out planned maintenance, such as drains and rolling restarts; see `core/procedures/planned_work`.

A request reads its clusters and runs their next *moves* (single actions, such as a switchover) until none is left or
its wait expires. It keeps no state, so a client continues on any leader by repeating the request. If the client of a
drain has left, the leader finishes it.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Final, NoReturn

from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.recovery.controller.declarations.forgetting import Forgetting, ReleaseTerms
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.node import journal_errors_as_unavailable
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRefused, ChangeRequest
from services.recovery.core.model.errors import ObserveOnly, PlanRefused, RecoveryOpen, WorkRefused
from services.recovery.core.model.planned_work import DrainedServer, Drill, PlannedWork, Roll
from services.recovery.core.model.recovery import Precondition, RecoveryOptions
from services.recovery.core.model.servers.inventory import describe_restart_risk
from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
from services.recovery.core.model.software import Software
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.procedures.planned_work import drains, roll
from services.recovery.core.procedures.planned_work.drains import DrainOptions
from services.recovery.core.procedures.planned_work.moves import (
    Change,
    CloseSessions,
    Copy,
    Inspect,
    JobContext,
    Move,
    Store,
    Switchover,
    Waiting,
)
from services.recovery.ports import (
    AdminLogin,
    Admission,
    ClusterStore,
    JournalRefused,
    JournalUnavailable,
    Monitoring,
    Provision,
)
from services.shared.advice.advice import by_hand
from services.shared.narration.impact import require_confirmed
from services.shared.narration.work import describe_drains, describe_retirement
from services.shared.registry.items import moment
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import (
    DependencyUnavailable,
    DomainError,
    EpochChanged,
    InstanceUnknown,
    NoLeader,
    NotLeader,
    RecordChanged,
)
from services.shared.runtime.system import new_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_AGENT_CHECK_S: Final = 10
"""Seconds to wait for a host's agent to check a just restarted server that an operator is adding to a cluster."""
_AGAIN_S: Final = 0.5
_UNATTENDED_S: Final = 4.0
"""A client that follows its drain calls again at once, so it has left after this time without a call."""
_WAIT_FOR_WRITES: Final = timedelta(minutes=5)
_SWITCHOVERS_AT_ONCE: Final = 4
"""Limit on concurrent switchovers: a site may have hundreds of primaries, and switchovers slow each other."""

type NextMove = Callable[[JobContext], Move | None]


@dataclass(frozen=True, slots=True)
class Scope:
    """The servers that a maintenance request names: one server, or all on a host or in a site.

    If `cluster` is set, only the servers of that cluster are meant.
    """

    instance: InstanceKey | None = None
    host: str = ""
    site: str = ""
    cluster: str = ""

    def has(self, server: Instance) -> bool:
        endpoints = (server.key, *server.other_endpoints)
        if self.instance is not None:
            return self.instance in endpoints
        hosts = {*(endpoint.host for endpoint in endpoints), *server.addresses}
        return self.host.lower() in hosts if self.host else server.data_center == self.site


@dataclass(slots=True)
class Progress:
    """What a maintenance request, such as a drain, has done and still waits for; complete if `waits_for` is empty."""

    effects: list[str] = field(default_factory=list)
    waits_for: str = ""
    settings_remain: bool = False
    impact: Impact | None = None


@dataclass(slots=True)
class _Job:
    """The state of one maintenance request, such as a drain, in one cluster.

    `next_move` returns the next action. `marks` has the first successful read of each server, and `probed` the servers
    that discovery was already asked to probe.
    """

    cluster_id: str
    next_move: NextMove
    marks: dict[InstanceKey, Instance] = field(default_factory=dict)
    probed: set[InstanceKey] = field(default_factory=set)
    software: dict[InstanceKey, Software | None] = field(default_factory=dict)


class PlannedWorkRequests:
    """Handles maintenance requests, such as draining, adding or retiring a server, and rolling restarts.

    With `dry_run`, a method changes nothing. Each raises `NotLeader` or `NoLeader` without the leader lease,
    `DependencyUnavailable` if the Raft log cannot be written, `ClusterUnknown`, `InstanceUnknown`, `ObserveOnly` or
    `WorkRefused`.
    """

    def __init__(
        self,
        app: RecoveryApp,
        store: ClusterStore,
        monitoring: Monitoring,
        forgetting: Forgetting,
        provision: Provision,
        health: Mapping[str, ClusterHealth],
        admission: Admission | None = None,
    ) -> None:
        self._app = app
        self._node = app.node
        self._state = app.node.state
        self._store = store
        self._monitoring = monitoring
        self._forgetting = forgetting
        self._provision = provision
        self._health = health
        self._admission = admission
        self._starting = asyncio.Lock()
        self._unattended: set[str] = set()

    async def drain(self, scope: Scope, terms: DrainOptions, wait: timedelta, *, dry_run: bool = False) -> Progress:
        servers = self._servers(scope)
        unrecorded = [
            key for cluster_id in servers.keys() - self._state.primaries.keys() for key in servers[cluster_id]
        ]
        servers = {cluster_id: keys for cluster_id, keys in servers.items() if cluster_id in self._state.primaries}
        if not servers:
            raise WorkRefused(
                f"{unrecorded[0]} belongs to no cluster with a primary", by_hand("use `primacy server downtime begin`")
            )
        progress = Progress([f"{key} is left out: its cluster has no published primary" for key in sorted(unrecorded)])
        jobs = [
            _Job(key, partial(drains.drain_servers, endpoints=keys, options=terms)) for key, keys in servers.items()
        ]
        for cluster_id, keys in () if dry_run else servers.items():
            self._require_drain_allowed(cluster_id, keys)

        def plan(place: JobContext) -> tuple[Sequence[InstanceKey], Sequence[str]]:
            """Return the servers to take out of service, and the effects; none while other work is running."""
            is_busy = self._state.journal.open_record(place.record.cluster_id) is not None
            if not dry_run and is_busy:
                return (), ()
            keys, due = servers[place.record.cluster_id], place.primary.key if dry_run and not is_busy else None
            new = [key for key in keys if key == due or place.drain_of(key) is None]
            begun = [f"the drain of {key} has begun already" for key in keys if key not in new]
            return new, [*begun, *drains.plan_drain(place, new, terms.successor)]

        if dry_run or len(jobs) > 1:  # If one cluster refuses, no other one is changed.
            impacts = []
            for place, (new, effects) in await asyncio.gather(*(self._checked(job, plan) for job in jobs)):
                await self._require_writer(place, new, terms)
                progress.effects += effects if dry_run else ()
                impacts.append(drains.describe_drain(place, new, terms))
            impact = describe_drains([key for keys in servers.values() for key in keys], impacts)
            if dry_run:
                return replace(progress, impact=impact)
            require_confirmed(impact, terms.confirmed)
        return await self._advance(jobs, wait, progress)

    async def finish_drains(self) -> NoReturn:
        """Continue the drains that no request follows any more, such as after a dialog was closed."""
        refused: set[str] = set()

        async def finish(cluster_id: str) -> None:
            try:
                await self._run(_Job(cluster_id, drains.finish_drains), Progress())
            except DomainError as error:
                log.warning("recovery.drain_interrupted", extra={"cluster": cluster_id, "problem": str(error)})
                if isinstance(error, WorkRefused):
                    refused.add(cluster_id)

        while True:
            records, now = self._state.primaries if self._state.ready and self._node.may_act else {}, utc_now()
            self._unattended = {
                key
                for key, record in records.items()
                if record.planned_work.drained and drains.list_unfinished_drains(record.planned_work, now)
            }
            await asyncio.sleep(_UNATTENDED_S)
            refused &= self._unattended  # A new request gets a new attempt.
            await asyncio.gather(*map(finish, sorted(self._unattended - refused)))

    def _require_drain_allowed(self, cluster_id: str, keys: Sequence[InstanceKey]) -> None:
        """Raise `ObserveOnly` if a drain needs a switchover or must move replicas, and the mode is not `act`.

        Any other drain only changes the record, which every mode allows.
        """
        snapshot = self._state.snapshot
        if (primary := snapshot.known_as(self._state.primaries[cluster_id].endpoint)) in keys:
            self._node.policies.require(cluster_id, primary)
        if primary in keys or any(replica.key not in keys for key in keys for replica in snapshot.direct_replicas(key)):
            self._node.policies.require(cluster_id)

    async def undrain(self, scope: Scope, owner: str, wait: timedelta, *, await_restart: bool, force: bool) -> Progress:
        def next_move(endpoints: Sequence[InstanceKey], place: JobContext) -> Move | None:
            move = drains.undrain_servers(place, endpoints, owner, await_restart=await_restart, force=force)
            return move or (None if force else drains.wait_for_acknowledgers(place))

        self._node.require_lease()
        servers = defaultdict[str, list[InstanceKey]](list)
        only = self._state.cluster_of(scope.cluster)
        for cluster_id, record in self._state.primaries.items():  # A drained server need not be monitored.
            for entry in record.planned_work.drained if only in ("", cluster_id) else ():
                if scope.has(self._state.snapshot.at(entry.endpoint) or Instance(entry.endpoint)):
                    servers[cluster_id].append(entry.endpoint)
        if not servers:
            servers.update((key, []) for key in self._servers(scope) if key in self._state.primaries)
        return await self._advance([_Job(key, partial(next_move, keys)) for key, keys in servers.items()], wait)

    async def roll(
        self, cluster: str, terms: roll.RollOptions, wait: timedelta, *, dry_run: bool = False
    ) -> tuple[Progress, Roll | None]:
        """Run the next steps of a rolling restart, which takes a cluster's servers out of service one at a time.

        The client repeats this call, which blocks for about `wait` at most. The first result lists what was done. Once
        its field `waits_for` is empty, the next server, if any is left, is out of service, and the client can restart
        it. The second result is the stored state, with the remaining servers; None if this client has no rolling
        restart.
        """
        job = _Job(self._record(cluster).cluster_id, partial(roll.advance_roll, options=terms))
        self._node.policies.require(job.cluster_id)
        progress = Progress()
        if dry_run or terms.begin:
            place, planned = await self._checked(job, partial(roll.begin_roll, options=terms))
            await self._require_writer(place, planned.work.roll.remaining if planned.work.roll else (), terms.drain)
            warning = describe_restart_risk(await self._node.executor.uncloned_tables(place.primary))
            progress.effects += [f"warning: {warning}"] if warning else []
            impact = roll.describe_roll(place, planned.work.roll, terms)
            if dry_run:
                return Progress([*progress.effects, *planned.effects], impact=impact), planned.work.roll
            require_confirmed(impact, terms.drain.confirmed)
        progress = await self._advance([job], wait, progress)
        record = self._state.primaries.get(job.cluster_id)  # The progress is returned even without the lease.
        state = None if record is None else record.planned_work.roll
        return progress, state if state is not None and state.client_id == terms.client_id else None

    async def _require_writer(self, place: JobContext, leaving: Sequence[InstanceKey], terms: DrainOptions) -> None:
        """Raise `WorkRefused` if the primary is in `leaving`, and routers could not send writes to its successor.

        `leaving` are the servers to take out of service. `terms.force` skips the check.
        """
        if place.primary.key in leaving and not terms.force:
            successor = terms.successor and place.server(terms.successor).key
            if problem := await self._app.requests.promotions.why_no_writer(place.situation, successor):
                raise WorkRefused(f"{place.primary.key} is the primary, and {problem}")

    async def cancel_roll(self, cluster: str) -> Progress:
        work = await self.update(cluster, lambda work: replace(work, roll=None))
        if work.roll is None or not work.roll.remaining:
            return Progress(["no roll is unfinished"])
        drained = (f"{entry.endpoint} stays drained: {advised.undrain(entry.endpoint).text}" for entry in work.drained)
        return Progress(["the roll is discarded", *drained])

    async def add(
        self, endpoint: InstanceKey, cluster: str, site: str, login: AdminLogin | None, owner: str, wait: timedelta
    ) -> Progress:
        await self._publish_single_server(cluster, endpoint)
        job = _Job(
            self._record(cluster).cluster_id, partial(drains.join_server, endpoint=endpoint, site=site, owner=owner)
        )
        self._node.policies.require(job.cluster_id, endpoint)
        place, progress = await self._job_context(job), Progress()
        if place.drain_of(endpoint) is None and not drains.is_in_service(place, endpoint):
            drains.require_source(place.situation)
            known = self._state.snapshot.at(endpoint)
            if known is not None and known.cluster_id in self._state.primaries.keys() - {job.cluster_id}:
                raise WorkRefused(f"{endpoint} belongs to another cluster: retire it there first")
            is_copying = known is not None and known.responds and place.role_of(known) is not None
            if login is not None and not is_copying:
                if (guard := self._node.lease.guard()) is None:
                    raise DependencyUnavailable("recovery", "the lease has just ended")
                progress.effects += await self._provision(
                    endpoint,
                    login,
                    place.primary,
                    place.situation.servers,
                    drains.list_options_of_blank_server(place, endpoint),
                    guard,
                    partial(self._require_copy, place, endpoint, site),
                )
            if problem := await self._monitoring.discover(endpoint):
                remedy = "" if login else "; --admin-user creates primacy's accounts on a blank server"
                raise WorkRefused(f"{endpoint} was not added: {problem}{remedy}")
        if self._admission is not None:  # Its copy logs in to the donor.
            await self._admission.admit_server(job.cluster_id, endpoint)
        if site and place.server(endpoint).data_center != site:
            await self._set_site(endpoint, site, owner)
        return await self._advance([job], wait, progress)

    async def _require_copy(self, place: JobContext, endpoint: InstanceKey, site: str, version: str) -> None:
        """Raise `WorkRefused` if the cluster's data could not be copied to an empty server that is being added.

        This check runs before primacy creates accounts or changes settings on that server.
        """
        for _ in range(_AGENT_CHECK_S):
            if (host := self._node.agents.copy_host(endpoint)) is None or not host.obstacle:
                break
            await asyncio.sleep(1)
        plan = await self._app.requests.attachments.plan_rebuild_as_member(
            drains.predict_prepared_server(place, endpoint, version), place.record
        )
        refusal = plan.refusal_reason if plan.refusal is not None else ""
        # Where sites come from labels, that of the server is known only once it has an account and was read.
        registry, members = self._state.registry, place.situation.servers
        if all(member.key in registry.sites for member in members if member.data_center):
            site = site or registry.site_of([endpoint]) or place.server(endpoint).data_center
            refusal = refusal or drains.why_site_is_needed(place, site)
        if refusal:
            raise WorkRefused(f"{endpoint} was not added, and nothing was changed there: {refusal}")

    async def _set_site(self, endpoint: InstanceKey, site: str, owner: str) -> None:
        try:
            await self._store.set_site(endpoint, site, owner)
        except JournalRefused as refusal:
            raise WorkRefused(f"{endpoint} did not get the site {site}: {refusal}") from None
        except JournalUnavailable as error:
            raise DependencyUnavailable("consensus", str(error)) from None

    async def _publish_single_server(self, cluster: str, joining: InstanceKey) -> None:
        """Record the only server of a cluster as its primary, so that `joining` can be added as its first replica.

        The control loop records a primary automatically only once it has a replica or a name.
        """
        self._node.require_lease()
        if not self._state.ready or cluster in self._state.primaries:
            return
        cluster_id = self._state.cluster_of(cluster)
        members = self._state.snapshot.members(cluster_id)
        if cluster_id in self._state.primaries or not members:
            return
        if self._state.snapshot.known_as(joining) == members[0].key:
            raise WorkRefused(f"{joining} is the server to add: name the server with the data in --cluster")
        self._node.policies.require(cluster_id, joining)
        reading = await self._node.executor.read(members[0])
        primary = drains.require_single_server(self._node.situation(reading.key).with_readings([reading]))
        with journal_errors_as_unavailable(), suppress(EpochChanged):  # Another request may have been quicker.
            await self._app.publish(cluster_id, None, primary)

    async def retire(
        self, endpoint: InstanceKey, terms: DrainOptions, wait: timedelta, *, undo_settings: bool, dry_run: bool
    ) -> Progress:
        scope, release = Scope(endpoint), ReleaseTerms(terms.owner, undo_settings)
        ((cluster_id, (key,)),) = self._servers(scope).items()
        self._record(cluster_id)
        forgetting = self._forgetting.describe(key)
        if dry_run:
            progress = await self.drain(scope, terms, wait, dry_run=True)
            progress.effects.append(f"{key} no longer replicates, and is forgotten; its data is kept")
            released = await self._forgetting.release({key: False}, release, dry_run=True)
            impact = describe_retirement(key, filter(None, (progress.impact, forgetting)))
            return Progress([*progress.effects, *released.effects], "", released.settings_remain, impact)
        require_confirmed(describe_retirement(key, [forgetting]), terms.confirmed)
        self._require_drain_allowed(cluster_id, [key])
        if (server := self._state.snapshot.at(key)) and server.responds and server.channels:
            self._node.policies.require(cluster_id, key)
        progress = await self._advance(
            [_Job(cluster_id, partial(drains.detach_server, endpoint=key, options=terms))], wait
        )
        if not progress.waits_for:
            with _keeping_effects(progress):
                outcome = await self._forgetting.forget(
                    key, release, accept_loss=terms.confirmed is not None, dry_run=False
                )
                progress.effects += outcome.declaration.effects
                progress.settings_remain = outcome.settings_remain
        return progress

    async def set_drill(self, cluster: str, drill: Drill | None) -> Progress:
        record = self._record(cluster)
        if drill is None or drill.next_time is None:
            await self.update(cluster, lambda work: replace(work, drill=None))
            return Progress([f"{record.alias} has no drill"])
        if drill.successor is not None and self._state.member_at(record.cluster_id, drill.successor) is None:
            raise WorkRefused(f"{drill.successor} is not a member of {record.alias}")
        await self.update(cluster, lambda work: replace(work, drill=drill))
        when = moment(drill.next_time) + (", and then every week" if drill.weekly else "")
        return Progress([f"{record.alias} switches over to {drill.successor or 'its best replica'} at {when}"])

    async def hand_over(self, key: InstanceKey, request_id: str, owner: str) -> str:
        """Switch over from a primary that is about to shut down; return the outcome, or empty while it is pending.

        No operator has requested this switchover, so whatever blocks automatic work, such as a pause, blocks it too. A
        failed router check does not: the failover after the shutdown would have the same routing problem, and might
        lose transactions.
        """
        if (own := self._state.journal.records.get(request_id)) is not None:
            if own.open:
                return ""
            switchover = own.recovery
            if switchover.state.succeeded:
                but = switchover.routing_error and f", but {switchover.routing_error}"
                return f"{switchover.successor} has replaced {key} as the primary{but}"
            return f"the switchover failed: {switchover.error}"
        server = self._node.situation(key).primary
        record = self._state.primaries.get(server.cluster_id)
        if record is None or self._state.snapshot.known_as(record.endpoint) != key:
            return f"{key} is not a primary"
        if reason := self._node.policies.why_not_reconciled(server):
            return f"{key} stays the primary: {reason}"
        options = RecoveryOptions(
            choose_successor=True, reason="the server is being stopped", force=True, kill_long_writes=True
        )
        try:
            await self._app.requests.promotions.start_on(
                record.cluster_id, RecoveryKind.SWITCHOVER, options, request_id, owner, Precondition(record.epoch)
            )
        except (PlanRefused, ObserveOnly) as refusal:
            return f"{key} stays the primary: {refusal}"
        except RecoveryOpen, EpochChanged, NotLeader, NoLeader, DependencyUnavailable:
            pass  # The next call tries again.
        return ""

    async def update(self, cluster: str, change: Callable[[PlannedWork], PlannedWork]) -> PlannedWork:
        """Apply `change` to a cluster's stored maintenance state, such as its drained servers; return the old state."""
        while True:
            record = self._record(cluster)
            try:
                await self._write(record, change(record.planned_work))
            except RecordChanged:
                await asyncio.sleep(_AGAIN_S)
            else:
                return record.planned_work

    # The moves.

    async def _advance(self, jobs: Sequence[_Job], wait: timedelta, progress: Progress | None = None) -> Progress:
        """Run a maintenance request in each cluster until all are done or `wait` expires; return the progress.

        Return earlier as soon as anything was changed, so that the client can show it.
        """
        progress, deadline = progress or Progress(), utc_now() + wait
        with _keeping_effects(progress):
            while True:
                self._unattended -= {job.cluster_id for job in jobs}
                outcomes = await asyncio.gather(*(self._run(job, progress) for job in jobs), return_exceptions=True)
                for outcome in outcomes:
                    if isinstance(outcome, BaseException):
                        raise outcome
                jobs = [job for job, outcome in zip(jobs, outcomes, strict=True) if outcome]
                progress.waits_for = next((str(outcome) for outcome in outcomes if outcome), "")
                if not jobs or progress.effects or utc_now() >= deadline:
                    break
                await asyncio.sleep(_AGAIN_S)
        return progress

    async def _run(self, job: _Job, progress: Progress) -> str:
        """Run the maintenance actions that are possible in a cluster now; return what they wait for; empty = done."""
        effect_count = len(progress.effects)
        while not (running := self._running(job.cluster_id)):
            try:
                place, move = await self._node.confirmed(job.cluster_id, partial(self._next_move, job))
            except WorkRefused:
                if len(progress.effects) == effect_count:
                    raise
                return "the next step is being checked"  # An error has no effects; the next call is refused.
            if isinstance(move, Waiting) and move.unread is not None and move.unread not in job.probed:
                job.probed.add(move.unread)
                await self._monitoring.discover(move.unread)
            if move is None or isinstance(move, Waiting):
                return "" if move is None else move.reason
            try:
                progress.effects += await self._make(place, move)
            except RecordChanged, RecoveryOpen, EpochChanged:
                return "other work in the cluster is running"
        return running

    async def _next_move(
        self, job: _Job
    ) -> tuple[JobContext, Store | Switchover | Copy | CloseSessions | Change | Waiting | None]:
        """Read the servers of a cluster; return them with the next action of a maintenance request."""
        place = await self._job_context(job)
        if (running := self._running(job.cluster_id)) or self._record(job.cluster_id).version != place.record.version:
            return place, Waiting(running or "the roles of the cluster are changing")
        while isinstance(move := job.next_move(place), Inspect):
            readings = (self._node.executor.software(place.server(key)) for key in move.servers)
            job.software.update(zip(move.servers, await asyncio.gather(*readings), strict=True))
            place = replace(place, software=dict(job.software))
        return place, move

    async def _checked[T](self, job: _Job, check: Callable[[JobContext], T]) -> tuple[JobContext, T]:
        """Read the servers of a cluster; return them with the result of a check that may raise `WorkRefused`."""

        async def read_and_check() -> tuple[JobContext, T]:
            place = await self._job_context(job)
            return place, check(place)

        return await self._node.confirmed(job.cluster_id, read_and_check)

    def _running(self, cluster_id: str) -> str:
        self._node.require_lease()
        if (recovery := self._state.journal.open_recovery(cluster_id)) is None:
            return ""
        progress = self._node.executor.progress(recovery.failed)
        if recovery.change_kind is ChangeKind.DRAIN_CLIENTS:
            return f"moving read traffic off {recovery.failed}" + (f": {progress}" if progress else "")
        if (copy := recovery.last_step(StepKind.COPY)) is not None and not copy.state.ended:
            progress = copy.outcome
        text = f"the {recovery.kind.value.replace('_', ' ')} of {recovery.failed} is running"
        if recovery.kind is RecoveryKind.STOPPED_REPLICA:
            text = f"primacy is starting replication on {recovery.failed}"
        return f"{text}: {progress}" if progress else text

    async def _make(self, place: JobContext, move: Store | Switchover | Copy | CloseSessions | Change) -> Sequence[str]:
        """Run one action of planned work, such as a switchover, and return its effects as messages."""
        record, requests, epoch = place.record, self._app.requests, Precondition(place.record.epoch)
        match move:
            case Store():
                await self._write(record, move.work)
                if move.refusal:
                    raise WorkRefused(move.refusal)
                return move.effects
            case Change():
                problem = await self._change(move)
                if move.afterwards is not None:
                    drained = move.afterwards.drained
                    await self.update(record.cluster_id, lambda work: _with_replicas_of(work, drained))
                elif problem:
                    raise WorkRefused(f"{problem}; a server may still be drained")
                return [problem or move.effect]
            case CloseSessions(drain, timeout):
                request = ChangeRequest(ChangeKind.DRAIN_CLIENTS, drain.endpoint, timeout=timeout, owner=drain.owner)
                try:
                    await requests.changes.change(replace(request, request_id=drain.recovery_id, reason=drain.reason))
                except ChangeRefused as refusal:
                    raise WorkRefused(f"the sessions on {drain.endpoint} were not closed: {refusal}") from None
                return []
        entry = move.drain
        try:
            if isinstance(move, Copy):
                await requests.attachments.start_rebuild(
                    entry.endpoint, record.cluster_id, entry.recovery_id, entry.owner, epoch
                )
                return [f"the copy to {entry.endpoint} has started: recovery {entry.recovery_id}"]
            options = RecoveryOptions(
                move.successor, reason=entry.reason, wait_for_writes=_WAIT_FOR_WRITES, force=move.force
            )
            kind = RecoveryKind.SWITCHOVER
            async with self._starting:
                if (
                    sum(other.recovery.kind is kind for other in self._state.journal.open_records())
                    >= _SWITCHOVERS_AT_ONCE
                ):
                    raise RecoveryOpen(record.cluster_id, "of another cluster")
                await requests.promotions.start_on(
                    record.cluster_id, kind, options, entry.recovery_id, entry.owner, epoch
                )
        except PlanRefused as refusal:
            await self.update(record.cluster_id, lambda work: work.without_drained(entry.endpoint))
            raise WorkRefused(str(refusal)) from None
        return [f"a switchover replaces {entry.endpoint} with {move.successor}: recovery {entry.recovery_id}"]

    async def _change(self, move: Change) -> str:
        """Run a topology change; return the error message, or empty on success."""
        try:
            error = await self._app.requests.changes.ensure(move.request)
        except ChangeRefused as refusal:
            error = str(refusal)
        return error and f"{move.request.instance} was not changed: {error}"

    async def _write(self, record: ClusterRecord, work: PlannedWork) -> None:
        token = self._node.require_token()
        with journal_errors_as_unavailable():
            stored = await self._store.update_cluster(token, record, RecordUpdate(planned_work=work))
        self._state.change_primaries([stored], first=False)

    # The input.

    async def _job_context(self, job: _Job) -> JobContext:
        """Read the servers of a cluster, and return the input for choosing the next action of a maintenance request.

        The primary is read first, so that replicas do not seem to lag.
        """
        node, record = self._node, self._record(job.cluster_id)
        known = node.primary_situation(record)
        known = replace(known, cluster=node.cluster(record.cluster_id, known.snapshot))
        primary = await node.executor.read(known.primary, settings=True)
        others = (server for server in known.servers if server.key != primary.key)
        readings = (primary, *await asyncio.gather(*(node.executor.read(server, settings=True) for server in others)))
        for reading in readings:
            if reading.responds:
                job.marks.setdefault(reading.key, reading)
        waits = (wait.blocked for wait in self._app.waits if wait.blocked.cluster_id == job.cluster_id)
        return JobContext(
            replace(known.with_readings(readings), now=utc_now()),
            self._state.snapshot,
            job.marks,
            self._state.conditions.get(job.cluster_id, ()),
            self._health.get(job.cluster_id),
            {blocked.instance: f"{blocked.reason}; {blocked.advice.text}" for blocked in waits},
            not node.policies.why_not_reconciled(primary),
            self._state.journal.recovery,
            str(new_uuid()),
            dict(job.software),
            self._state.errant_content,
        )

    def _record(self, cluster: str) -> ClusterRecord:
        self._node.require_lease()
        self._node.require_ready()
        record = self._state.primaries.get(cluster) or self._state.primaries.get(self._state.cluster_of(cluster))
        if record is None:
            raise WorkRefused(
                f"{cluster} has no published primary: it needs one writable server with a running replica"
            )
        return record

    def _servers(self, scope: Scope) -> Mapping[str, list[InstanceKey]]:
        """Return the servers that a request names by address, host or site, by cluster ID; raise if there are none."""
        self._node.require_lease()
        snapshot, only = self._state.snapshot, self._state.cluster_of(scope.cluster)
        if scope.instance is not None:
            candidates = list(filter(None, [snapshot.at(scope.instance)]))
        else:
            candidates = [server for _, server in sorted(snapshot.instances.items()) if scope.has(server)]
        servers = defaultdict[str, list[InstanceKey]](list)
        for server in candidates:
            if only in ("", server.cluster_id):
                servers[server.cluster_id].append(server.key)
        if servers:
            return servers
        if scope.instance is not None:
            raise InstanceUnknown(str(scope.instance))
        where = f"on the host {scope.host}" if scope.host else f"in the site {scope.site}"
        raise WorkRefused(f"no server is known {where}")


@contextmanager
def _keeping_effects(progress: Progress) -> Iterator[None]:
    """Make sure that a maintenance request reports the changes that it has made, even if it then fails.

    No later request would report them. So if `progress` has changes, a transient error such as `NotLeader` is not
    raised, but stored as what the request waits for. A refusal is raised with the changes added to its message.
    """
    try:
        yield
    except (NotLeader, NoLeader, DependencyUnavailable) as error:
        if not progress.effects:
            raise
        progress.waits_for = str(error)
    except WorkRefused as refusal:
        if not progress.effects:
            raise
        raise WorkRefused(f"{refusal} (before that: {'; '.join(progress.effects)})") from None


def _with_replicas_of(work: PlannedWork, drained: Sequence[DrainedServer]) -> PlannedWork:
    """Return the maintenance state `work`, updated with the replicas that were moved off each drained server.

    Only those lists of replicas are taken from `drained`, because other requests may have changed the other fields.
    """
    left = {entry.endpoint: entry.replicas for entry in drained}
    return work.with_drained(
        *(replace(entry, replicas=left.get(entry.endpoint, entry.replicas)) for entry in work.drained)
    )
