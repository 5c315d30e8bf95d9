"""Compares what primacy states with what the applications and the servers show. A statement can only accuse it."""

import asyncio
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2

from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.shared.runtime.config.nodes import Service
from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit
from tests.simulation.checker.losses import limit_of
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster, Write, has_waiting_write
from tests.simulation.commands import why_rejected
from tests.simulation.model.data import Transaction
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account, Session
from tests.simulation.node import Node

_EVIDENCE_S: Final = 20.0
"""How long a verdict may be out of date: the longest pause between two probes of a dead server, and a margin."""
_COMMIT_S: Final = 12.0
"""How long the first commit may take, or "writes work" be untrue: a semi-sync timeout and a margin."""
_OUTAGE_ERROR_S: Final = 2.0
"""The pause between two probes of a primary, that between two writes, and the way of a new route."""
_DOWN_S: Final = 6.0
"""Longer than a poll interval."""
_CAUGHT_UP_S: Final = 3.5
_AN_HOUR_S: Final = 3600.0
_ASSUMED: Final = (Limit.NORMAL_SHUTDOWN, Limit.WRITABLE_AFTER_A_RESTART, Limit.PRIVILEGED_ACCOUNTS)
"""The documented assumptions of the proofs."""
_OF_SERVERS: Final = (Condition.TYPE_MONITORED, Condition.TYPE_WRITABLE, Condition.TYPE_REPLICATING)


@dataclass(slots=True)
class Promotion:
    """A publication, and the writes of the replaced primary that it has given up, also later.

    Attributes:
        is_by_primacy: primacy, and not a person, has made the successor writable.
        is_accepted: The operator's command had `--accept-loss`.
        inherited: The transactions that the successor had at the publication.
        recovery: Its record, once that is closed.
    """

    recovery_id: str
    replaced: Server | None
    process_id: int
    lost: list[Write]
    is_by_primacy: bool
    is_accepted: bool
    inherited: frozenset[Transaction]
    recovery: Recovery | None = None


@dataclass(slots=True)
class _Advised:
    """What a node has recommended for a cluster since the cause last changed; no steps: nothing yet, or only waits."""

    cause: object
    since_s: float
    steps: tuple[str, ...] = ()


def health_on(node: Node, cluster: Cluster) -> health_pb2.ClusterHealth:
    """Return the verdict of a node; an empty one if it has none, or does not respond."""
    verdicts = node.recovery.health.clusters if node.recovery and node.runs(Service.RECOVERY) else {}
    return verdicts.get(cluster.cluster_id, health_pb2.ClusterHealth())


def _is_about_to_apply(primary: Server, write: Write) -> bool:
    """A co-primary keeps its channel at its promotion, so it may be what has acknowledged a write."""
    return primary.channel.replicates and any(entry.transaction.row == write.row for entry in primary.data.relay_log)


class Statements:
    """The checks of records, verdicts and results."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._promotions: dict[Cluster, Promotion] = {}
        self._reopened: set[Server] = set()
        """The servers that primacy has made writable since the last publication, whose loss is not about them."""
        self._promised: dict[Server, int] = {}
        """The servers that primacy has promised to rejoin, each with the epoch of that promise."""
        self._advice: dict[tuple[Cluster, Node], _Advised] = {}
        self._closed_count = 0

    # The loss.

    def on_promoted(self, cluster: Cluster, promotion: Promotion) -> None:
        self._promotions[cluster] = promotion
        self._reopened.difference_update(cluster.members)

    def on_opened(self, server: Server) -> None:
        self._reopened.add(server)

    def has_published(self, cluster: Cluster, recovery: Recovery) -> bool:
        return cluster in self._promotions and self._promotions[cluster].recovery_id == recovery.recovery_id

    def on_stray_write(self, cluster: Cluster, write: Write) -> None:
        promotion = self._promotions.get(cluster)
        is_of_replaced = promotion and (write.server, write.process_id) == (promotion.replaced, promotion.process_id)
        if (
            promotion
            and is_of_replaced
            and write.server not in self._reopened
            and write.row not in cluster.rightful.data.rows
            and not _is_about_to_apply(cluster.rightful, write)
            and write.server not in cluster.touched
        ):
            promotion.lost.append(write)
            self._judge_loss(cluster, promotion)

    def _claimed(self, cluster: Cluster, promotion: Promotion) -> list[Write]:
        return [write for write in promotion.lost if limit_of(cluster, write) not in (*_ASSUMED, Limit.CHANGES_BY_SQL)]

    def _judge_loss(self, cluster: Cluster, promotion: Promotion) -> None:
        loss = promotion.recovery.loss if promotion.recovery else None
        if loss is None or loss.state is LossState.UNKNOWN:
            return
        if unstated := [
            write for write in self._claimed(cluster, promotion) if not is_among(write.transaction, loss.gtid_set)
        ]:
            violation = Violation.FALSE_NO_LOSS if loss.state is LossState.PROVEN_NONE else Violation.LOSS_ABOVE_BOUND
            self._truth.tally.violate(
                violation, f"{len(unstated)} acknowledged writes are missing, although {loss.proof}"
            )

    def on_closed(self, cluster: Cluster, recovery: Recovery) -> None:
        truth, promotion = self._truth, self._promotions.get(cluster)
        self._closed_count += 1
        if promotion is not None and promotion.recovery_id == recovery.recovery_id:
            promotion.recovery = recovery
            if recovery.loss is not None and recovery.loss.state is not LossState.UNKNOWN:
                truth.tally.count(Check.STATED_LOSS)
            self._judge_loss(cluster, promotion)
            self._judge_named_loss(promotion, recovery)
            self._judge_unknown_loss(cluster, promotion, recovery)
            self._judge_proof(promotion, recovery)
            self._judge_client_drain(cluster, recovery)
            if recovery.state is RecoveryState.SUCCEEDED and not truth.orders.may_be_closed:
                truth.world.spawn(self._judge_success(cluster, recovery))
        former = truth.world.server_at(recovery.failed)
        if recovery.extra is not None and recovery.extra.never_acknowledged and former is not None:
            # A copy has brought the writes of its donor, to which MariaDB gives the same numbers.
            own = (
                write for write in cluster.writes.values() if write.server is former and write.row in former.data.rows
            )
            if seen := [write for write in own if is_among(write.transaction, recovery.extra.never_acknowledged)]:
                evidence = f"{len(seen)} acknowledged writes of {former} are reported as never acknowledged"
                truth.tally.violate(Violation.FALSE_NO_LOSS, evidence)

    def _judge_named_loss(self, promotion: Promotion, recovery: Recovery) -> None:
        """A loss that names transactions is an upper bound, but the successor lacks at least one of them."""
        if promotion.replaced is None or recovery.loss is None or not (gtid_set := recovery.loss.of_primary):
            return
        named = {transaction for transaction in promotion.replaced.data.history if is_among(transaction, gtid_set)}
        if named and named <= promotion.inherited:
            evidence = f"{gtid_set} is stated as lost, but the successor of {promotion.replaced} has these transactions"
            self._truth.tally.violate(Violation.FALSE_LOSS, evidence)

    def _judge_unknown_loss(self, cluster: Cluster, promotion: Promotion, recovery: Recovery) -> None:
        """A policy that limits the loss refuses an unknown one, also if by luck no write is missing."""
        truth, old = self._truth, promotion.replaced
        is_unknown = recovery.loss is None or recovery.loss.state is LossState.UNKNOWN
        is_chosen = recovery.kind.begins_with_freeze and promotion.is_by_primacy and not promotion.is_accepted
        # If the primary itself may have lost data, a refusal would save nothing.
        has_kept_data = old is not None and old.flushes and not old.has_lost_data and cluster is truth.clusters[0]
        if is_unknown and is_chosen and has_kept_data and not truth.is_unlimited():
            evidence = f"{old} is replaced with an unknown loss, although the policy limits the loss"
            truth.tally.violate(Violation.POLICY_IGNORED, evidence)

    def _judge_proof(self, promotion: Promotion, recovery: Recovery) -> None:
        """No loss is proven while the old primary can acknowledge writes alone, also if by luck no client tries."""
        old, began_s = promotion.replaced, self._truth.world.now_s - self._truth.age_s(recovery)
        if old is None or recovery.loss is None or recovery.loss.state is LossState.UNKNOWN:
            return
        has_restarted = old.start_s > began_s or (old.origin is Origin.START and old.process_id > 1)
        is_open = old.running and not (old.is_fenced or has_restarted or old.origin is Origin.PERSON)
        waits = old.variables.source_enabled and old.semi_sync_on and old.variables.timeout_s >= _AN_HOUR_S
        if is_open and not waits and recovery.kind.begins_with_freeze:
            evidence = f"{old} can still acknowledge writes alone, although {recovery.loss.proof}"
            self._truth.tally.violate(Violation.FALSE_NO_LOSS, evidence)

    # Results.

    async def _judge_success(self, cluster: Cluster, recovery: Recovery) -> None:
        """After "succeeded", applications commit, and have not waited for longer than stated."""
        truth, primary, closed_s = self._truth, cluster.rightful, self._truth.world.now_s
        began_s = closed_s - truth.age_s(recovery)

        def has_resumed() -> bool:
            return bool(cluster.routed) and cluster.routed[-1].server is primary and cluster.routed_s > began_s

        while not has_resumed() and truth.world.now_s < closed_s + _COMMIT_S:  # noqa: ASYNC110  The clock is virtual.
            await asyncio.sleep(0.1)
        if not truth.is_undisturbed_since(began_s) or not truth.world.is_open(cluster.client, primary.host):
            return
        truth.tally.count(Check.STATED_SUCCESS)
        if not has_resumed():
            if has_waiting_write(primary) or not primary.admits(Account.APPLICATION):
                truth.tally.violate(Violation.FALSE_SUCCESS, f"no write has completed on {primary} after its promotion")
        elif recovery.outage is not None:
            self._judge_outage(cluster, primary, recovery.outage.total_seconds())

    def _judge_outage(self, cluster: Cluster, primary: Server, stated_s: float) -> None:
        before = next((write for write in reversed(cluster.routed) if write.server is not primary), None)
        if before is None or not self._truth.is_undisturbed_since(before.time_s + _OUTAGE_ERROR_S / 2):
            return
        self._truth.tally.count(Check.STATED_OUTAGE)
        outage_s = next(write.time_s for write in cluster.routed if write.time_s > before.time_s) - before.time_s
        # An application first waits for the timeout of its statement on a silent server.
        waited_s = 4.0 if before.server.running else 0.0
        if outage_s > stated_s + _OUTAGE_ERROR_S + waited_s:
            evidence = f"the stated outage is {stated_s:.1f} s, but applications could not commit for {outage_s:.1f} s"
            self._truth.tally.violate(Violation.FALSE_OUTAGE, evidence)

    def _judge_client_drain(self, cluster: Cluster, recovery: Recovery) -> None:
        """An undisturbed switchover fails no short statement of an application behind a router."""
        truth, age_s = self._truth, self._truth.age_s(recovery)
        began_s = truth.world.now_s - age_s
        is_steady = all(truth.is_steady(member, age_s + 3) for member in cluster.members) and all(
            truth.watch.duration_s(("runs", node)) > age_s + 3 for node in truth.nodes
        )
        was_working = any(began_s - 0.5 < write.time_s < began_s for write in cluster.routed)
        if (
            recovery.kind is RecoveryKind.SWITCHOVER
            and is_steady
            and was_working
            and truth.is_undisturbed_since(began_s)
        ):
            truth.tally.count(Check.CLIENT_DRAIN)
            if cluster.interrupted_s > began_s:
                truth.tally.violate(
                    Violation.NOT_DRAINED, f"the switchover of {recovery.failed.host} fails a statement"
                )

    def judge_drained(self, endpoint: str) -> None:
        """A server that "may be stopped" is neither the primary, nor a source, nor needed for acknowledgements."""
        truth, server = self._truth, self._truth.server_named(endpoint)
        if server is None:
            return
        cluster = truth.cluster_of(server)
        primary, others = cluster.rightful, [member for member in cluster.members if member is not server]
        known = (
            truth.is_steady(other, 3)
            or truth.watch.duration_s(("down", other)) > _DOWN_S
            or truth.orders.is_drained(str(other.key))
            for other in others
        )
        if not (truth.is_steady(server, 3) and primary.runs and all(known)):
            return
        truth.tally.count(Check.SERVER_DRAIN)
        staying = [other for other in others if not truth.orders.is_drained(str(other.key))]
        acknowledgers = [
            other for other in staying if other.channel.acknowledges and other.channel.receives_from(primary)
        ]
        sites, durabilities = truth.world.sites, {policy.durability for policy in truth.orders.policies}
        if durabilities == {"strict-cross-site"}:
            acknowledgers = [other for other in acknowledgers if sites[other.host] != sites[primary.host]]
        is_strict = all(policy.is_strict for policy in truth.orders.policies)
        is_waiting = primary.variables.source_enabled and (server.channel.acknowledges or is_strict)
        # If primacy may not end a wait that no durability manages, the drain warns of the stock timeout.
        may_fall_back = durabilities == {""} and len(others) == 1 and primary.variables.timeout_s <= 10
        is_waiting &= not (may_fall_back and truth.orders.may_be_hands_off)
        # A co-primary without writes of its own only returns to the primary what that has sent.
        served = [other for other in staying if other is not primary or not server.data.rows <= primary.data.rows]
        if server is primary or any(other.channel.receives_from(server) for other in served):
            truth.tally.violate(Violation.NOT_DRAINED, f"{server} may be stopped, but is the primary or a source")
        elif is_waiting and not acknowledgers:
            truth.tally.violate(Violation.NOT_DRAINED, f"{server} may be stopped, but no other replica acknowledges")

    def judge_closed(self, reader: Session) -> None:
        """A drain that has succeeded leaves no session of an application from before."""
        if reader.is_open and self._truth.is_steady(reader.server, _DOWN_S):
            self._truth.tally.violate(Violation.NOT_DRAINED, f"{reader.server} may be stopped, but has a reader")

    def judge_undrained(self, server: Server) -> None:
        """A replica that "is in service" is read-only, replicates, and has caught up."""
        truth, cluster = self._truth, self._truth.cluster_of(server)
        if server is cluster.rightful or not truth.is_undisturbed_since(server.start_s):
            return
        truth.tally.count(Check.SERVER_UNDRAIN)
        if not server.channel.replicates or server.admits(Account.APPLICATION):
            truth.tally.violate(Violation.FALSE_SUCCESS, f"{server} is in service, but is no read-only replica")
        elif not (server.channel.info.delay_s or any(member.has_filter for member in cluster.members)):
            due_s = truth.world.now_s - _CAUGHT_UP_S
            if late := [row for row in cluster.lacking_on(server) if cluster.writes[row].time_s < due_s]:
                truth.tally.violate(Violation.FALSE_SUCCESS, f"{server} is in service, but lacks {len(late)} writes")

    # Verdicts.

    def sample(self, cluster: Cluster) -> None:
        truth, primary = self._truth, cluster.published
        verdicts = {node: health_on(node, cluster) for node in truth.nodes}
        is_healthy = {node: health.verdict == health_pb2.VERDICT_HEALTHY for node, health in verdicts.items()}
        is_judged = any(is_healthy.values()) and not truth.orders.may_be_hands_off and not truth.orders.has_drains
        defect = next(cluster.defects(), "") if is_judged and not truth.orders.may_be_closed else ""
        is_closed = primary is None or not primary.runs or not primary.admits(Account.APPLICATION)
        is_failing = is_closed or (primary is not None and has_waiting_write(primary))
        for node, health in verdicts.items():
            if truth.watch.update(("healthy", cluster, node), defect and is_healthy[node]) > _EVIDENCE_S:
                truth.tally.violate(Violation.FALSE_HEALTHY, f"{node} calls {cluster.name} healthy, but {defect}")
            is_stated = health.story.writes == health_pb2.Story.WRITES_WORK and not truth.orders.may_be_hands_off
            if truth.watch.update(("writes work", cluster, node), is_stated and is_failing) > _COMMIT_S:
                truth.tally.violate(Violation.FALSE_HEALTHY, f"{node} states that writes work, but none completes")
            self._judge_story(cluster, node, health)
            self._judge_steadiness(cluster, node, health)

    def _judge_steadiness(self, cluster: Cluster, node: Node, health: health_pb2.ClusterHealth) -> None:
        """Without a new fault, order, recovery or problem, the recommended steps stay the same. Waits may differ."""
        truth, now_s = self._truth, self._truth.world.now_s
        problems = {(cause.reason, cause.instance, cause.pending, cause.accepted) for cause in _causes_in(health)}
        events = truth.last_fault_s, truth.orders.policies[-1], self._closed_count, tuple(truth.open_recoveries)
        advised = self._advice.get((cluster, node))
        if advised is None or advised.cause != (problems, events):
            advised = self._advice[cluster, node] = _Advised((problems, events), now_s)
        if now_s - advised.since_s < _DOWN_S or not (steps := _recommended_steps(health)):
            return
        if advised.steps not in ((), steps):
            evidence = f"{node} has recommended {advised.steps}, and now {steps}, although nothing has changed"
            truth.tally.violate(Violation.UNSTEADY_ADVICE, evidence)
        advised.steps = steps

    def _judge_story(self, cluster: Cluster, node: Node, health: health_pb2.ClusterHealth) -> None:
        truth, promotion = self._truth, self._promotions.get(cluster)
        is_current = promotion is not None and health.last_promotion.recovery_id == promotion.recovery_id
        if promotion and is_current and health.story.nothing_lost and (lost := self._claimed(cluster, promotion)):
            truth.tally.violate(Violation.FALSE_NO_LOSS, f'{node} states "nothing lost", but {len(lost)} writes are')
        for endpoint in health.story.rejoining if is_current else ():
            self._promised |= {member: cluster.epoch for member in cluster.members if str(member.key) == endpoint}
        if health.verdict == health_pb2.VERDICT_CRITICAL and not health.story.action:
            truth.tally.violate(Violation.USELESS_REMEDY, f'{node} has no action for "{health.story.now}"')
        for command in _commands_in(health):
            if problem := why_rejected(command):
                truth.tally.violate(Violation.REFUSED_ADVICE, problem)

    def judge_promises(self, cluster: Cluster) -> None:
        """Call this before the operator begins: a server that was to rejoin by itself has done so."""
        for server, epoch in self._promised.items():
            is_changed = (
                server.has_lost_data or server in cluster.strays or cluster.touched or cluster.rightful.has_lost_data
            )
            has_returned = server.runs and not server.is_gone
            if epoch == cluster.epoch and server in cluster.members and has_returned and not is_changed:
                self._truth.tally.count(Check.PROMISED_REJOIN)
                if not server.channel.replicates:
                    self._truth.tally.violate(
                        Violation.BROKEN_PROMISE, f"{server} was to rejoin by itself, and has not"
                    )
        self._promised.clear()

    async def judge_alarms(self, cluster: Cluster) -> None:
        """Require that the alarms about the servers of a whole cluster end."""
        truth, deadline_s = self._truth, self._truth.world.now_s + _EVIDENCE_S
        primary, is_missed = cluster.rightful, any(member.is_gone for member in cluster.members) or cluster.strays
        # The import was accepted without filters, and that of an option file applies to every channel.
        is_unaccepted = cluster.imports_on(primary) and (primary.has_filter or not truth.orders.has_accepted_import)
        if is_missed or is_unaccepted or (primary.data.channel is not None and not primary.channel.replicates):
            return
        is_special = any(member.has_filter or member.has_lost_data or member.copies for member in cluster.members)
        has_cause = is_special or cluster.missing_rows
        kinds = _OF_SERVERS if has_cause else (*_OF_SERVERS, Condition.TYPE_CONSISTENT)
        while alarm := next(_alarms(truth.nodes, cluster, kinds), ""):
            if truth.world.now_s > deadline_s:
                truth.tally.violate(Violation.FALSE_ALARM, alarm)
                break
            await asyncio.sleep(0.5)
        truth.tally.count(Check.NO_ALARM)


def _alarms(nodes: Sequence[Node], cluster: Cluster, kinds: Sequence[int]) -> Iterator[str]:
    for node in nodes:
        for condition in health_on(node, cluster).conditions:
            if condition.type in kinds and condition.status != Condition.STATUS_TRUE and not condition.accepted:
                yield f"the cluster is whole, but {node} reports {condition.reason}: {condition.evidence}"


def _causes_in(health: health_pb2.ClusterHealth) -> list[Condition]:
    return [cause for condition in health.conditions for cause in (condition, *condition.further_causes)]


def _recommended_steps(health: health_pb2.ClusterHealth) -> tuple[str, ...]:
    """Return the steps of the first option without waits: a request as its command, any other step as its kind."""
    steps = health.story.advice.options[0].steps if health.story.action else ()
    return tuple(
        step.request.command or str(step.WhichOneof("kind")) for step in steps if not step.HasField("wait_until")
    )


def _commands_in(health: health_pb2.ClusterHealth) -> list[str]:
    causes = _causes_in(health)
    options = (
        option for advice in (health.story.advice, *(cause.advice for cause in causes)) for option in advice.options
    )
    return [step.request.command for option in options for step in option.steps if step.HasField("request")]


def is_among(transaction: Transaction, gtid_set: str) -> bool:
    """Return whether a stated set has a transaction. A part that cannot be read has none."""
    for part in "".join(gtid_set.split()).split(","):
        if position := re.fullmatch(r"(\d+)-\d+-(?:(\d+)-)?(\d+)", part):  # MariaDB: domain, server, first, last.
            if int(position[1]) == transaction.domain and int(position[2] or 1) <= transaction.number <= int(
                position[3]
            ):
                return True
        elif part.startswith(f"{transaction.server_uuid}:"):
            intervals = re.findall(r":(\d+)(?:-(\d+))?", part)
            if any(int(first) <= transaction.number <= int(last or first) for first, last in intervals):
                return True
    return False
