"""Corrects one ProxySQL, and reports on it.

Only the node that leads does this: an isolated node may not know the current primary. The others read, so that they
have the addresses and the evidence when they take over. No failover waits for ProxySQL before its publication.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import timedelta
from typing import Final, NoReturn

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import PreviewProxysqlResponse
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.health import routers as health
from services.recovery.integrations.proxysql.admin import Admin, AdminRefused, Diagnostics
from services.recovery.integrations.proxysql.reach import Reach
from services.recovery.integrations.proxysql.rows import (
    SAVE,
    Change,
    Comparison,
    Tables,
    WantedCluster,
    monitor_removal,
    statements,
)
from services.recovery.integrations.proxysql.wanted import WantedClusters
from services.recovery.integrations.publish.ports import KnownPrimaries, StoreUnavailable, keep_correct
from services.recovery.integrations.publish.stores import Resolve
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_POLL_S: Final = 0.01
_RESTART_CHECK_S: Final = 0.25
"""ProxySQL serves applications as soon as it starts, with the rows of its disk or its file, which may be old."""


class Proxysql:
    """The `RouterPort` of one ProxySQL."""

    def __init__(
        self, admin: Admin, wanted: WantedClusters, resolve: Resolve, leads: Callable[[], bool], interval: timedelta
    ) -> None:
        self._admin = admin
        self._wanted = wanted
        self._resolve = resolve
        self._leads = leads
        self._interval = interval
        self._changed = asyncio.Event()
        self._correcting = asyncio.Lock()
        self._version: object = None
        self._resolved: dict[str, Collection[str]] = {}
        self._tables = Tables()
        self._comparisons: Sequence[Comparison] = ()
        self._diagnostics, self._diagnosed_s = Diagnostics(), -math.inf
        self._reach = Reach()
        self._known = KnownPrimaries(admin.name, RouterReport.KIND_PROXYSQL)
        self._error = ""
        self._is_refusing = False
        self._retries_refusal = ""
        self._end_of_retries: Sequence[str] = ()
        self._reports: Sequence[RouterReport] = ()

    def notice(self) -> None:
        """Correct it now if it may need other servers than before."""
        if (version := self._leads() and self._wanted.version()) != self._version:
            self._version = version
            self._changed.set()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_correct(self._round, self._changed, self._interval))
            tasks.create_task(self._keep_resolving())
            tasks.create_task(self._watch_restarts())

    async def close(self) -> None:
        await self._admin.close()

    def reports(self) -> Sequence[RouterReport]:
        return self._reports if self._leads() else ()

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport]:
        cluster_id, wait_s = request.cluster_id, request.wait.ToTimedelta().total_seconds()
        if not self._leads() or self._wanted.record(cluster_id) is None:
            return []
        server = InstanceKey.parse(request.server)
        try:
            async with asyncio.timeout(wait_s):
                while self._is_behind(request):  # noqa: ASYNC110  The stream from consensus takes milliseconds.
                    await asyncio.sleep(_POLL_S)
                await self._correct()
                # The last step of a failover has little time, and uses the evidence of the last round.
                if any(comparison.wanted.primary != server for comparison in self._of(cluster_id)):
                    await self._diagnose()
            self._changed.set()  # A round saves and reports what has changed.
            if request.draining:
                await self._await_unused(cluster_id, request.transaction_wait.ToTimedelta())
        except TimeoutError:
            return [self._failure(StoreUnavailable(f"{self._admin.name}: no response within {wait_s:g} s"), cluster_id)]
        except StoreUnavailable as error:
            return [self._failure(error, cluster_id)]
        return [self._report(comparison, server, draining=request.draining) for comparison in self._of(cluster_id)]

    async def preview(self) -> PreviewProxysqlResponse:
        """Return what a correction in mode `act` would change, or raise `StoreUnavailable`."""
        await self._read()
        await self._diagnose()
        response = PreviewProxysqlResponse(problems=self._wanted.problems())
        for comparison in self._comparisons:
            changes = {change.row: change.status for change in comparison.changes()}
            for row in sorted({*comparison.members, *changes}):
                response.rows.add(
                    cluster=comparison.wanted.hostgroups.cluster,
                    hostgroup=row.hostgroup,
                    address=str(row.address),
                    server=str(comparison.member_at(row.address) or ""),
                    status=self._tables.effective(row) if row in comparison.members else "",
                    new_status=changes.get(row, ""),
                )
            if comparison.obstacle is not None:
                response.problems.append(health.report_unmatched(self._admin.name, _why_unmatched(comparison)))
            response.problems.extend(self._warnings(comparison, comparison.wanted.names, acts=True))
        return response

    # Corrections.

    async def _round(self) -> bool:
        """Correct ProxySQL, and renew the reports; return whether it has responded."""
        problem = ""
        try:
            await self._correct()
            await self._save()
            # While a promotion is due, the connection is kept free for it.
            is_urgent = any(comparison.wanted.is_transient for comparison in self._comparisons)
            if monotonic_s() - self._diagnosed_s > self._interval.total_seconds() * (3 if is_urgent else 0.5):
                await self._diagnose()
                await self._end_retries()
            reports = [self._known.report(""), *self._doubts()]
            self._is_refusing = False
        except StoreUnavailable as error:
            self._is_refusing = isinstance(error, AdminRefused)
            problem, clusters = str(error), self._wanted.current()
            for wanted in clusters:
                self._known.note(wanted.cluster_id, wanted.epoch, wanted.primary, is_written=False)
            reports = [self._failure(error), *(self._failure(error, wanted.cluster_id) for wanted in clusters)]
        reports[0].warnings.extend(self._wanted.problems())
        self._reports = reports
        if problem != self._error:
            event = "recovery.proxysql_inconsistent" if problem else "recovery.proxysql_consistent"
            log.warning(event, extra={"proxy": self._admin.name, "problem": problem})
            self._error = problem
        return not problem

    async def _correct(self) -> None:
        async with self._correcting:
            await self._read()
            changes, leads = list[Change](), self._leads()
            for comparison in self._comparisons:
                if comparison.wanted.may_change:
                    changes += comparison.changes() if leads else comparison.resumption()
            if changes:
                try:
                    await self._admin.change(*statements(changes))
                except ValueError as error:
                    raise AdminRefused(f"{self._admin.name}: {error}") from None
                await self._read_again()
            for comparison in self._comparisons:
                wanted = comparison.wanted
                self._known.note(
                    wanted.cluster_id,
                    wanted.epoch,
                    wanted.primary,
                    is_written=comparison.follows,
                    is_recent=bool(changes),
                )

    async def _save(self) -> None:
        """Correct the disk, from which ProxySQL starts. A former leader may have loaded rows without saving them."""
        async with self._correcting:  # A check that waits for the correction comes first.
            if self._leads() and (rows := [row for comparison in self._comparisons for row in comparison.to_save()]):
                configured, saved = self._tables.configured, await self._admin.saved()
                if any(configured.get(row) != saved.get(row) for row in rows):
                    await self._admin.change(SAVE)

    async def _end_retries(self) -> None:
        """Keep ProxySQL from repeating statements. A refusal is reported, and does not keep it from routing.

        Example, with ProxySQL's default of one retry:
        1. db1 commits an autocommit `UPDATE`, db2 receives it, and db1 dies before it has answered.
        2. ProxySQL holds the statement until db2 is promoted, and sends it again. The client sees one success.
        """
        refusal = ""
        clusters = [comparison.wanted for comparison in self._comparisons]
        writers = {wanted.hostgroups.writer for wanted in clusters if wanted.may_change}
        if self._leads() and writers:
            self._end_of_retries = await self._admin.plan_end_of_retries(writers)
            try:
                if self._end_of_retries:
                    await self._admin.change(*self._end_of_retries)
            except AdminRefused as error:
                refusal = str(error)
        self._retries_refusal = refusal

    async def _read(self) -> None:
        tables = await self._admin.tables()
        self._compare(tables, self._wanted.current())
        hosts = {host for comparison in self._comparisons for host in comparison.hosts_to_resolve()}
        if new_hosts := hosts - self._resolved.keys():
            await asyncio.gather(*map(self._look_up, sorted(new_hosts)))
            self._compare(tables, self._wanted.current())

    async def _read_again(self) -> None:
        tables = await self._admin.tables()
        self._compare(tables, [comparison.wanted for comparison in self._comparisons])

    def _compare(self, tables: Tables, clusters: Sequence[WantedCluster]) -> None:
        now_s = monotonic_s()
        self._tables, self._comparisons = tables, [Comparison(wanted, tables, self._resolved) for wanted in clusters]
        self._reach.note_pools(tables.pools, now_s)
        for wanted in clusters:
            for member in wanted.names:
                self._reach.note_member(member, now_s, responds=member not in wanted.down)

    async def _diagnose(self) -> None:
        self._diagnostics = await self._admin.diagnostics()
        self._reach.note_pings(self._diagnostics.pings)
        if self._diagnostics.is_read_only and any(comparison.wanted.may_change for comparison in self._comparisons):
            raise AdminRefused(f"{self._admin.name}: its admin interface is read-only")
        self._diagnosed_s = monotonic_s()

    async def _watch_restarts(self) -> NoReturn:
        """As leader, start a round as soon as ProxySQL responds on a new connection."""
        while True:
            await asyncio.sleep(_RESTART_CHECK_S)
            # A refusal ends the connection too, and is retried with the growing pauses of the rounds.
            if self._leads() and not self._is_refusing:
                with contextlib.suppress(StoreUnavailable):
                    if await self._admin.may_have_restarted():
                        self._changed.set()

    async def _keep_resolving(self) -> NoReturn:
        """Renew addresses beside the corrections, so that a failover does not wait for DNS."""
        while True:
            await asyncio.sleep(self._interval.total_seconds())
            for host in list(self._resolved):
                await self._look_up(host)

    async def _look_up(self, host: str) -> None:
        # The name of a container vanishes when it dies, which is when its row must be changed.
        self._resolved[host] = await self._resolve(InstanceKey(host, 0)) or self._resolved.get(host, ())

    def _is_behind(self, request: CheckRoutersRequest) -> bool:
        record = self._wanted.record(request.cluster_id)
        return record is not None and (record.epoch < request.epoch or (request.draining and record.drain is None))

    async def _await_unused(self, cluster_id: str, within: timedelta) -> None:
        """Wait until no session holds a connection to the primary. ProxySQL passes a `KILL` of one on to its client."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within.total_seconds()):
                while any(comparison.used_count for comparison in self._of(cluster_id)):
                    await asyncio.sleep(_POLL_S)
                    async with self._correcting:
                        await self._read_again()

    def _of(self, cluster_id: str) -> list[Comparison]:
        return [comparison for comparison in self._comparisons if comparison.wanted.cluster_id == cluster_id]

    # Reports.

    def _failure(self, error: StoreUnavailable, cluster_id: str = "") -> RouterReport:
        report = self._known.report(str(error), cluster_id)
        if not isinstance(error, AdminRefused):
            report.state = RouterReport.STATE_SILENT
        return report

    def _doubts(self) -> Iterator[RouterReport]:
        for comparison in self._comparisons:
            wanted = comparison.wanted
            report = self._report(comparison, wanted.primary)
            replicas = wanted.names.keys() - {wanted.primary} - wanted.distant
            report.warnings.extend(self._warnings(comparison, replicas, acts=wanted.may_change))
            if report.error or report.warnings:
                yield report

    def _report(self, comparison: Comparison, server: InstanceKey, *, draining: bool = False) -> RouterReport:
        """Return whether ProxySQL has the primary, and reaches a server; or else whether its drain is complete."""
        wanted, report = comparison.wanted, self._known.report("", comparison.wanted.cluster_id)
        if comparison.obstacle is not None:
            report.state, report.error = RouterReport.STATE_UNMATCHED, _why_unmatched(comparison)
            return report
        if not comparison.follows:
            report.error = f"sends writes to {' and '.join(map(str, sorted(comparison.writers))) or 'no server'}"
            report.error += "" if wanted.may_change else ", and primacy changes it only in the mode `act`"
        elif draining:
            report.error = f"still uses connections to {server}" if comparison.used_count else ""
        elif not comparison.rows_of(server) and comparison.unmatched(wanted.hostgroups.reader):
            report.error = f"has no row that is known to be {server}"
        else:
            report.error = self._why_unreachable(comparison, server)
        if report.error:
            report.state, report.primary = RouterReport.STATE_FAILING, str(server)
        return report

    def _why_unreachable(self, comparison: Comparison, member: InstanceKey) -> str:
        errors = (self._reach.error(member, row, monotonic_s()) for row in comparison.rows_of(member))
        return next((f"cannot connect to {member}: {error}" for error in errors if error), "")

    def _warnings(self, comparison: Comparison, members: Collection[InstanceKey], *, acts: bool) -> Iterator[Condition]:
        """Yield what is wrong with the hostgroups of a cluster, and with the connections to some of its members."""
        name, entry, diagnostics = self._admin.name, comparison.wanted.hostgroups, self._diagnostics
        if acts and (removal := monitor_removal((entry.writer, entry.reader), diagnostics.monitored)):
            yield health.report_chooses_writers(name, removal)
        if self._retries_refusal:
            evidence = f"{name} may execute a write twice when the primary changes ({self._retries_refusal})"
            remedy = f"run on its admin interface: {'; '.join(self._end_of_retries)}"
            yield health.report_misconfigured(evidence, remedy)
        if diagnostics.destinations and entry.writer not in diagnostics.destinations:
            evidence = f"no user and no query rule of {name} leads to the writer hostgroup {entry.writer}"
            yield health.report_misconfigured(
                evidence, "correct recovery.proxysql_hostgroups, or mysql_users in ProxySQL"
            )
        for row in () if comparison.obstacle else comparison.unmatched(entry.reader):
            yield health.report_unmatched(name, f"reads from {row.address}, which matches no member of {entry.cluster}")
        for member in sorted(members):
            if error := self._why_unreachable(comparison, member):
                yield health.report_failing(name, error, RouterReport.KIND_PROXYSQL)


def _why_unmatched(comparison: Comparison) -> str:
    row, cluster = comparison.obstacle, comparison.wanted.hostgroups.cluster
    assert row is not None
    return f"is left unchanged, because {row.address} in its hostgroup {row.hostgroup} matches no member of {cluster}"
