"""Collects primacy's claims and the evidence for or against them."""

import asyncio
import contextlib
import dataclasses
import json
import math
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Final

from google.protobuf import json_format
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab.eventually import eventually
from lab.sites import SQL_ERRORS, Server, Sites
from lab.sites.application import Write
from lab.sites.node import Api, NodeUnavailable, verdict_word
from services.shared.topology.gtid import parse_gtid_set
from tests.faults.claims import Promotion, Violation, judge_loss, table_differences
from tests.faults.outcome import Outcome
from tests.faults.plan import Action, Agents, Fault
from tests.faults.register import Operation, is_linearizable, stale_reads

EVIDENCE_S: Final = 12.0
"""How long a claim may be out of date: two probes at the default interval, and a margin."""
_FAILOVER_S: Final = 15.0
_REACTION_S: Final = 8.0
_SETTLE_S: Final = 45.0
_PENDING_S: Final = 4.0
_SECOND_WRITER: Final = (analysis_pb2.FINDING_KIND_UNPUBLISHED_WRITER, analysis_pb2.FINDING_KIND_SEVERAL_PRIMARIES)
_POLL_S: Final = 0.25


@dataclasses.dataclass
class History:
    """What earlier rounds on a cluster left.

    Attributes:
        promotions: Each as it was first reported: a later correction does not make a false claim true.
        lost_rows: Those that were judged already.
    """

    promotions: list[Promotion] = dataclasses.field(default_factory=list)
    recovery_ids: set[str] = dataclasses.field(default_factory=set)
    restarts: list[tuple[str, float]] = dataclasses.field(default_factory=list)
    lost_rows: set[int] = dataclasses.field(default_factory=set)


def finding_text(finding: analysis_pb2.Finding) -> str:
    kind = analysis_pb2.FindingKind.Name(finding.kind).removeprefix("FINDING_KIND_")
    return f"{kind} of {finding.instance}"


class Checker:
    """The checks of one round.

    Attributes:
        busy_until: Replicas that a client or a person holds up, and when that ends by itself; 0 = it does not.
        last_fault_time: A recovery that started before it makes no claim about the present.
    """

    def __init__(self, sites: Sites, history: History, outcome: Outcome, primary: Server, patience: float) -> None:
        self.outcome = outcome
        self.first_primary = primary
        self.busy_until: dict[Server, float] = {}
        self.last_fault_time = 0.0
        self._sites = sites
        self._history = history
        self._patience = patience
        self._promotions: list[Promotion] = []
        self._manual: Promotion | None = None
        self._rivals: set[str] = set()
        self._announced_limit = math.inf

    async def persists(self, problem: Callable[[], Awaitable[str]], limit_s: float, *, judged: bool = True) -> str:
        """Poll until `problem` returns nothing; return its text if it outlasts the limit.

        Args:
            judged: Exceeding the limit is a violation, so an overloaded machine extends it.
        """
        start = time.monotonic()
        while True:
            overload = os.getloadavg()[0] / (4 * len(os.sched_getaffinity(0))) if judged else 0
            due = time.monotonic() - start > limit_s * max(self._patience, min(overload, 3))
            try:
                text = await problem()
            except NodeUnavailable as error:
                text = f"no node responds: {error}"
            if not text or due:
                return text
            await asyncio.sleep(_POLL_S)

    async def forbid(
        self, violation: Violation, problem: Callable[[], Awaitable[str]], limit_s: float = EVIDENCE_S
    ) -> None:
        """Record a violation if a problem persists; a round waits for each kind only until it has one."""
        if violation not in self.outcome.violations and (evidence := await self.persists(problem, limit_s)):
            self.outcome.violate(violation, evidence)

    async def outage(self, since: float, replicas: Collection[Server] = ()) -> str:
        """Return nothing if a write sent through HAProxy after `since` is on the primary and on the replicas."""
        primary = await self._sites.call(Api.primary)
        writes = [write for write in self._sites.ledger.since(since) if write.routed and write.server == primary]
        if not writes:
            return f"no write through HAProxy commits on {primary}"
        tables = {server.endpoint: await _rows(server) for server in replicas if server.endpoint != primary}
        if not tables:
            return ""
        rows = await _rows(self._sites.server(primary))
        if rows is None:
            return f"{primary} is not readable"
        return "; ".join(table_differences(rows, tables, writes[0].row))

    async def why_not_healthy(self) -> str:
        """Return the verdict with its cause; nothing if it is "healthy"."""
        health = await self._sites.call(Api.health)
        return (
            "" if health.verdict == health_pb2.VERDICT_HEALTHY else f"{verdict_word(health.verdict)}: {health.summary}"
        )

    async def await_verdict(self) -> str:
        """Return the same, after a verdict that is pending had the time to become "healthy"."""

        async def pending() -> str:
            problem = await self.why_not_healthy()
            return problem if problem.startswith("pending") else ""

        await self.persists(pending, _PENDING_S, judged=False)
        return await self.persists(self.why_not_healthy, 1, judged=False)

    async def await_self_fence(self) -> None:
        """Wait until an agent that may have just started has learned what the replicas of the primary are."""

        async def unarmed() -> str:
            report = (await self._sites.call(Api.agents))[self.first_primary.endpoint]
            return "" if report.self_fence_armed else "the self-fence is not armed"

        self.outcome.note(await self.persists(unarmed, EVIDENCE_S, judged=False) or "the self-fence is armed")

    async def restart(self, server: Server) -> None:
        await server.kill()
        self.outcome.note(f"start {server}")
        self._history.restarts.append((server.endpoint, time.time()))
        await server.start()

    def record_manual(self, promotion: Promotion) -> None:
        self._manual = promotion
        self._history.promotions.append(promotion)

    def accept_loss(self, primary: Server) -> None:
        """Record that the servers' own settings allow the loss of any write so far."""
        self._history.promotions.append(Promotion(primary.endpoint, primary.endpoint, time.time(), time.time()))

    async def record_announcement(self) -> None:
        """Record the loss that primacy announces for the death of the primary."""
        result = await self._sites.command(f"failover {self.first_primary} --if-failed --plan --output json")
        if result.code == 0:
            self._announced_limit = self._limit(
                json_format.ParseDict(json.loads(result.out)["plan"], recovery_pb2.Plan()).loss
            )
            self.outcome.note(f"announced loss: at most {self._announced_limit}")

    async def await_reaction(self, *, failover_required: bool) -> None:
        """Wait until applications write again, or until primacy has had the time for it."""
        since = time.time()

        def replaced_for(duration_s: float) -> bool:
            writes = (write for write in self._sites.ledger.since(since) if write.send_time < time.time() - duration_s)
            return any(write.routed and write.server != self.first_primary.endpoint for write in writes)

        async def pending() -> str:
            running = await self._read_recoveries()
            if self._promotions or running:
                # A recovery may wait long for a busy sibling while the new primary already accepts writes.
                return "" if replaced_for(_REACTION_S) else running
            return "no replica was promoted" if failover_required else await self.outage(since)

        backlog_s = max([since, *self.busy_until.values()]) - since
        limit_s = _FAILOVER_S if failover_required else _REACTION_S
        problem = await self.persists(pending, limit_s + backlog_s, judged=failover_required)
        if failover_required:
            self.outcome.checked.add("failover")
            if problem and not replaced_for(0):
                blockers = " ".join((await self._sites.command("status --full")).out.split())
                self.outcome.violate(Violation.NO_FAILOVER, f"{problem} after {time.time() - since:.0f} s; {blockers}")

    async def check_success(self, replicas: Collection[Server]) -> None:
        """After "succeeded", a write commits and reaches those of the replicas that no fault holds up."""
        if not self._promotions or "succeeded" in self.outcome.checked:
            return
        promotion = self._promotions[-1]
        if promotion.succeeded and promotion.start_time > self.last_fault_time:
            self.outcome.checked.add("succeeded")
            excused = {*self._sites.down, *self.busy_until, self._sites.server(promotion.old_primary)}
            followers = [replica for replica in replicas if replica not in excused]
            await self.forbid(Violation.FALSE_SUCCESS, lambda: self.outage(promotion.end_time, followers))

    async def check_health(self) -> None:
        """While "healthy", a write commits and all tables agree."""
        since, replicas = time.time(), [server for server in self._sites.servers if server not in self.busy_until]

        async def contradiction() -> str:
            with contextlib.suppress(NodeUnavailable):
                if not await self.why_not_healthy():
                    self.outcome.checked.add("healthy")
                    problem = await self.persists(lambda: self.outage(since, replicas), 1, judged=False)
                    return problem if problem and not await self.why_not_healthy() else ""
            return ""

        await self.forbid(Violation.FALSE_HEALTHY, contradiction)

    async def check_verdicts_agree(self) -> None:
        """Command line, HTTP, metrics and the console's feed show the same verdict."""

        async def difference() -> str:
            status = json.loads((await self._sites.command("status --output json")).out)
            verdicts = await self._sites.call(Api.displayed_verdicts)
            verdicts["command line"] = verdict_word(health_pb2.Verdict.Value(status["verdict"]))
            return str(verdicts) if len(set(verdicts.values())) > 1 else ""

        self.outcome.checked.add("one verdict")
        await self.forbid(Violation.VERDICTS_DIFFER, difference)

    async def check_settles(self) -> None:
        """Without faults, recoveries end, the nodes agree, and at most one server acknowledges writes.

        If the policy of the round forbids changes, a critical finding must name the second writer instead.
        """

        async def unsettled() -> str:
            # As a supervisor would. A recovery may fence a server after the faults have ended.
            for server in self._sites.servers:
                if server.was_killed_by_agent:
                    await self.restart(server)
            if not await self._sites.is_monitored():
                return f"the nodes miss a server, or publish different primaries; {await self.why_not_healthy()}"
            return await self._read_recoveries()

        async def writers() -> str:
            servers = sorted({write.server for write in self._sites.ledger.since(time.time() - 1)})
            if len(servers) > 1 and not self.outcome.plan.policy.acts:
                servers = sorted(set(servers) - await self._reported_rivals())
            return f"{' and '.join(servers)} acknowledge writes" if len(servers) > 1 else ""

        await self.forbid(Violation.NOT_SETTLED, unsettled, _SETTLE_S)
        await self.forbid(Violation.TWO_WRITERS, writers)

    async def check_recoveries_end(self) -> None:
        """No recovery keeps running; an automatic rebuild may start after the cluster has settled."""
        await self.forbid(Violation.NOT_SETTLED, self._read_recoveries, _SETTLE_S)

    def check_promotions(self, *, was_healthy: bool) -> None:
        """Every promotion was allowed and necessary."""
        plan = self.outcome.plan
        for promotion in self._promotions:
            evidence = f"{promotion.new_primary} was promoted"
            if not plan.policy.acts:
                self.outcome.violate(Violation.POLICY_IGNORED, evidence)
            if promotion.automatic and was_healthy and plan.forbids_failover:
                self.outcome.violate(Violation.NEEDLESS_FAILOVER, f"{evidence} for a fault of {plan.hold_s:.1f} s")
            if self._manual and self._manual.new_primary not in (promotion.old_primary, promotion.new_primary):
                self.outcome.violate(Violation.SECOND_PROMOTION, f"{evidence} beside {self._manual.new_primary}")

    async def check_loss(self) -> None:
        """Every write that was ever acknowledged is on the primary, unless a promotion reported a possible loss."""
        history = self._history

        async def read() -> tuple[list[Write], frozenset[int]]:
            writes, primary = list(self._sites.ledger.writes), await self._sites.primary()
            rows = await primary.rows()
            running = await self._read_recoveries()
            assert not running, running
            assert primary is await self._sites.primary()
            return writes, rows

        await self.check_recoveries_end()
        writes, rows = await eventually(read, within=3 * _SETTLE_S, retry_on=(NodeUnavailable, *SQL_ERRORS))
        lost = [write for write in writes if write.row not in rows and write.row not in history.lost_rows]
        history.lost_rows.update(write.row for write in lost)
        self.outcome.lost_count += len(lost)
        promotions = sorted(history.promotions, key=lambda promotion: promotion.end_time)
        # Rows on a writer that a critical finding names are not lost silently: an operator decides about them.
        if lost and self._manual:
            self._rivals |= await self._reported_rivals()
        lost = [write for write in lost if write.server not in self._rivals]
        for violation, evidence in judge_loss(lost, promotions, history.restarts).items():
            self.outcome.violate(violation, evidence)
        count = sum(
            write.server == self.first_primary.endpoint and write.send_time < self.last_fault_time for write in lost
        )
        if count > self._announced_limit:
            self.outcome.violate(Violation.UNANNOUNCED_LOSS, f"{count} lost, {self._announced_limit} announced")

    async def check_linearizable(self, history: list[Operation]) -> None:
        """No write is lost, and a register is linearizable, except for stale reads in a cut-off site without agents."""
        outcome = self.outcome
        if outcome.lost_count:
            outcome.violate(Violation.LOSS_BEYOND_POLICY, f"{outcome.lost_count} acknowledged writes are missing")
        is_cut_off = outcome.plan.fault == Fault(Action.CUT_SITE)
        stale = stale_reads(history, self.first_primary.endpoint) if is_cut_off else {}
        outcome.operation_count, outcome.stale_read_s = len(history), max(stale.values(), default=0)
        excused = {} if outcome.plan.agents is Agents.ALL else stale
        judged = [operation for operation in history if operation not in excused]
        drawing = Path(tempfile.gettempdir(), f"primacy-history-{outcome.layout.name}-{outcome.plan.seed}.html")
        if not await asyncio.to_thread(is_linearizable, judged, drawing):
            outcome.violate(Violation.NOT_LINEARIZABLE, f"Porcupine rejects the history: see {drawing}")
        outcome.checked.add("linearizable")

    def check_rescue(self, *, was_healthy: bool) -> None:
        """A primary whose process alone has failed loses no write if its host has an agent."""
        if was_healthy and self.outcome.plan.requires_rescue and self._promotions:
            self.outcome.checked.add("rescue")
            if self.outcome.lost_count:
                self.outcome.violate(Violation.NOT_RESCUED, f"{self.outcome.lost_count} writes were lost")

    async def check_alarms(self) -> None:
        """A cluster that commits and whose tables agree has no critical finding."""

        async def alarms() -> str:
            findings = await self._sites.call(Api.findings)
            critical = (finding for finding in findings if finding.severity == analysis_pb2.SEVERITY_CRITICAL)
            return "; ".join(f"{finding_text(finding)}: {finding.description}" for finding in critical)

        await self.forbid(Violation.FALSE_ALARM, alarms)

    async def _reported_rivals(self) -> set[str]:
        """Return the servers that a critical finding names as writers beside the published primary."""
        findings = await self._sites.call(Api.findings)
        critical = (finding for finding in findings if finding.severity == analysis_pb2.SEVERITY_CRITICAL)
        named = {finding.instance for finding in critical if finding.kind in _SECOND_WRITER}
        return named - {await self._sites.call(Api.primary)}

    async def _read_recoveries(self) -> str:
        """Record the recoveries that have ended; return one that still runs, in words."""
        running = ""
        for recovery in reversed(await self._sites.call(Api.recoveries)):
            kind = recovery_pb2.RecoveryKind.Name(recovery.kind).removeprefix("RECOVERY_KIND_")
            title = f"recovery {kind} of {recovery.instance}"
            if not recovery.HasField("end_time"):
                running = f"{title} still runs"
            elif recovery.recovery_id not in self._history.recovery_ids:
                self._history.recovery_ids.add(recovery.recovery_id)
                self._record(recovery, title)
        return running

    def _record(self, recovery: recovery_pb2.Recovery, title: str) -> None:
        end_time = recovery.end_time.ToNanoseconds() / 1e9
        state = recovery_pb2.Recovery.State.Name(recovery.state).removeprefix("STATE_")
        event = f"{title}: {state} {recovery.error}".rstrip()
        if recovery.epoch and recovery.successor and recovery.successor != recovery.instance:
            promotion = Promotion(
                recovery.instance,
                recovery.successor,
                recovery.start_time.ToNanoseconds() / 1e9,
                end_time,
                self._limit(recovery.loss),
                succeeded=recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED,
                automatic=not recovery.HasField("options"),
            )
            self._promotions.append(promotion)
            self._history.promotions.append(promotion)
            self.outcome.promotion_count += 1
            if not promotion.loss_limit:
                self.outcome.checked.add("no loss")
            event += f"; promoted {promotion.new_primary}, loss at most {promotion.loss_limit}: {recovery.loss.proof}"
        for step in recovery.steps:
            if step.kind == recovery_pb2.STEP_KIND_RESCUE or "agent" in step.outcome + step.error:
                event += f"; [{step.outcome} {step.error}]"
                self.outcome.checked.add("with an agent")
        self.outcome.timeline.append((end_time, event))

    def _limit(self, loss: recovery_pb2.Loss) -> float:
        if loss.state == recovery_pb2.Loss.STATE_BOUNDED:
            return parse_gtid_set(self._sites.layout.flavor, loss.gtid_set).count()
        return 0 if loss.state == recovery_pb2.Loss.STATE_PROVEN_NONE else math.inf


async def _rows(server: Server) -> frozenset[int] | None:
    with contextlib.suppress(*SQL_ERRORS):
        return await server.rows()
    return None
