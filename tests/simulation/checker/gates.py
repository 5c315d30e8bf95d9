"""Judges whether primacy may change a server at all: the mode, the operator's switches, the hold, and the evidence."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.recovery import AUTOMATIC, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.shared.runtime.config.nodes import Service
from tests.faults.claims import Violation
from tests.simulation.checker.losses import limit_of
from tests.simulation.checker.orders import Policy
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import NOTICE_S, REACTION_S, Truth
from tests.simulation.cluster import Cluster, Write
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account

_HEALING_S: Final = 60.0
"""The hold after a failover can end by itself after this time, if nothing was lost."""
_RETRY_S, _MAX_RETRY_S = 5.0, 60.0
_ENABLED: Final[Mapping[RecoveryKind, Callable[[Policy], bool]]] = {
    RecoveryKind.READ_ONLY_PRIMARY: lambda policy: policy.recover_read_only_primary,
    RecoveryKind.RESTARTED_PRIMARY: lambda policy: policy.reopen_restarted_primary,
    RecoveryKind.REJOIN: lambda policy: policy.rejoin_automatically,
    RecoveryKind.REBUILD: lambda policy: policy.allows_rebuilds,
    RecoveryKind.STOPPED_REPLICA: lambda policy: policy.start_stopped_replication,
}
"""The automatic recoveries that have a switch in the policy."""


def retry_pause_s(failure_count: int) -> float:
    """Return the pause after a number of consecutive failed attempts."""
    return min(_RETRY_S * 2.0 ** (failure_count - 1), _MAX_RETRY_S) if failure_count else 0.0


class _Begun(NamedTuple):
    recovery: Recovery
    time_s: float


class _Attempts(NamedTuple):
    """The consecutive automatic failovers of a server that have not succeeded."""

    failure_count: int
    first_s: float
    next_s: float


class Gates:
    """The checks of the decision to act."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._judged: set[str] = set()
        self._failovers: defaultdict[Cluster, list[_Begun]] = defaultdict(list)
        """The automatic ones that have succeeded."""
        self._has_lost: dict[Cluster, bool] = {}
        """Whether the last promotion has given up writes that still exist."""
        self._reopenings: dict[Server, _Begun] = {}
        self._closed: defaultdict[Server, list[Recovery]] = defaultdict(list)
        self._attempts: dict[Server, _Attempts] = {}
        self._served: dict[Server, tuple[int, float]] = {}
        """When each server was last in service, and in which process."""
        self._completes: dict[str, bool] = {}
        """Whether each recovery, at its first operation, had an earlier promotion to complete."""
        self._hands_off_s = 0.0
        self._in_hold: set[str] = set()
        """The IDs of the failovers that began during a hold, and so must lose nothing."""

    def observe(self, cluster: Cluster) -> None:
        truth, primary = self._truth, cluster.published
        self._hands_off_s = truth.world.now_s if truth.orders.may_be_hands_off else self._hands_off_s
        for node in truth.nodes:
            is_linked = truth.leader is None or truth.world.is_open(node.host, truth.leader.host)
            truth.watch.update(("no observer", node), not (is_linked and node.runs(Service.ANALYSIS)))
        for member in cluster.members:
            if member.runs and truth.reaches(member):
                self._attempts.pop(member, None)
            if truth.watch.update(("in service", member), self._is_in_service(member)) > REACTION_S:
                self._served[member] = member.process_id, truth.world.now_s
        if primary is not None:
            is_held = truth.orders.why_hands_off(str(primary.key), truth.world.now_s) or self._why_held(cluster, 0)
            was_counted = truth.watch.duration_s(("held", cluster)) >= 0
            if truth.watch.update(("held", cluster), is_held and not primary.running) == 0 and not was_counted:
                truth.tally.count(Check.CLOSED_GATE)

    def _is_in_service(self, server: Server) -> bool:
        """Return whether a server works, and either all nodes or a replica that the leader reaches can confirm that."""
        truth, is_open = self._truth, self._truth.world.is_open
        if not server.runs or server.stalled or (server.origin is Origin.START and server.variables.read_only):
            return False
        replicas = (replica for replica in truth.cluster_of(server).members if replica.channel.receives_from(server))
        witnesses = (replica for replica in replicas if truth.reaches(replica) and is_open(replica.host, server.host))
        return all(is_open(node.host, server.host) for node in truth.nodes) or any(witnesses)

    def before_operation(self, cluster: Cluster, server: Server, recovery: Recovery) -> None:
        truth, name = self._truth, recovery.kind.value
        self._completes.setdefault(recovery.recovery_id, _completes_promotion(cluster, recovery))
        others = (other for other in truth.clusters if other is not cluster and other.cluster_id == recovery.cluster_id)
        if cluster.cluster_id and (other := next(others, None)) is not None:
            evidence = f"a {name} of {other.name} changes {server}, a member of {cluster.name}"
            truth.tally.violate(Violation.FOREIGN_CHANGE, evidence)
        if cluster is not truth.clusters[0]:
            return
        is_release = recovery.change_kind is ChangeKind.RELEASE_SERVER
        if all(policy.mode != "act" for policy in truth.orders.policies) and not is_release:
            truth.tally.violate(Violation.POLICY_IGNORED, f"a {name} changes {server}, although the mode is not act")
        if recovery.started_by == AUTOMATIC and recovery.recovery_id not in self._judged:
            self._judged.add(recovery.recovery_id)
            if problem := self._closed_gate(cluster, recovery):
                truth.tally.violate(Violation.POLICY_IGNORED, f"a {name} of {recovery.failed.host} starts {problem}")

    def before_applier_starts(self, server: Server, recovery: Recovery) -> None:
        """No promotion ends a stop that is older than itself, unless a person has named that server."""
        truth, stopped_s = self._truth, server.channel.stopped_by_hand_s
        is_promotion = recovery.kind.begins_with_freeze or recovery.kind is RecoveryKind.SWITCHOVER
        if stopped_s is None or not is_promotion or server.key in (recovery.failed, recovery.requested_successor):
            return
        if stopped_s < truth.world.now_s - truth.age_s(recovery):
            evidence = f"a {recovery.kind.value} starts {server}, although a person has stopped it"
            truth.tally.violate(Violation.POLICY_IGNORED, evidence)

    def _closed_gate(self, cluster: Cluster, recovery: Recovery) -> str:
        truth, age_s = self._truth, self._truth.age_s(recovery)
        server, began_s = truth.world.server_at(recovery.failed), truth.world.now_s - age_s
        switch = truth.orders.why_hands_off(str(recovery.failed), began_s)
        if switch and not (server is not None and _keeps_primary_writable(cluster, server, recovery)):
            return f"despite the operator's {switch}"
        if recovery.kind is RecoveryKind.READ_ONLY_PRIMARY and server and not _is_closed_by_person(server):
            return ""  # primacy undoes its own fence; the policy and the hold are about what a person has done.
        if recovery.kind in _ENABLED and not any(map(_ENABLED[recovery.kind], truth.orders.policies)):
            return "although the policy has switched that off"
        if recovery.kind is RecoveryKind.STOPPED_REPLICA and server is not None and server.must_stay_stopped:
            return "although a person or an error about data has stopped it"
        is_limited = not any(policy.rebuild_automatically for policy in truth.orders.policies)
        if recovery.kind is RecoveryKind.REBUILD and server is not None and is_limited:
            seen = cluster.own_rows(server) & cluster.writes.keys()
            return f"although only it has {len(seen)} acknowledged writes" if seen else ""
        if recovery.kind is RecoveryKind.READ_ONLY_PRIMARY and server is not None:
            is_repeated = server in self._reopenings and self._holds(self._reopenings[server], began_s, math.inf)
            return "during the hold after the same one" if is_repeated else ""
        if not is_automatic_failover(recovery):
            return ""
        if self._is_in_hold(cluster, began_s):
            self._in_hold.add(recovery.recovery_id)
        if hold := self._why_held(cluster, age_s, may_pass=True):  # `on_promoted` checks that it loses nothing.
            return hold
        if server is not None and self._backs_off(server, began_s):
            return "before the pause after its last attempt has ended"
        observers = [node for node in truth.nodes if truth.watch.duration_s(("no observer", node)) < age_s + 5]
        if len(observers) < min(policy.min_observers for policy in truth.orders.policies):
            return f"with only {len(observers)} observers"
        return ""

    def _backs_off(self, server: Server, time_s: float) -> bool:
        """Return whether the pause after a failed failover surely lasted until a time."""
        attempts, orders = self._attempts.get(server), self._truth.orders
        if attempts is None or time_s >= attempts.next_s - NOTICE_S:
            return False
        return not any(orders.may_be_acknowledged(recovery, attempts.first_s) for recovery in self._closed[server])

    def _why_held(self, cluster: Cluster, ago_s: float, *, may_pass: bool = False) -> str:
        """Return which gate earlier failovers had surely closed some time ago; empty = none."""
        orders, time_s, failovers = self._truth.orders, self._truth.world.now_s - ago_s, self._failovers[cluster]
        if self._is_in_hold(cluster, time_s) and not may_pass:
            return "during the hold after an earlier one"
        recent = (failover for failover in failovers if failover.time_s > time_s - _HEALING_S)
        count = sum(not orders.may_be_acknowledged(*failover) for failover in recent)
        return "despite the brake" if count >= max(orders.brakes) else ""

    def _is_in_hold(self, cluster: Cluster, time_s: float) -> bool:
        failovers, max_s = self._failovers[cluster], math.inf if self._has_lost.get(cluster) else _HEALING_S
        return bool(failovers) and self._holds(failovers[-1], time_s, max_s)

    def _holds(self, last: _Begun, time_s: float, max_s: float) -> bool:
        """Return whether the hold after a recovery surely lasted until a time."""
        orders = self._truth.orders
        hold_s = min(max_s, *(policy.block_period.total_seconds() for policy in orders.policies))
        return not orders.may_be_acknowledged(*last) and time_s < last.time_s + hold_s - REACTION_S

    def on_promoted(self, cluster: Cluster, lost: Sequence[Write], recovery_id: str) -> None:
        if recovery_id in self._in_hold and (unexcused := [write for write in lost if not limit_of(cluster, write)]):
            evidence = f"a failover during the hold after an earlier one loses {len(unexcused)} acknowledged writes"
            self._truth.tally.violate(Violation.POLICY_IGNORED, evidence)
        self._has_lost[cluster] = any(write.row not in cluster.destroyed for write in lost)

    def on_closed(self, cluster: Cluster, recovery: Recovery) -> None:
        truth, server = self._truth, self._truth.world.server_at(recovery.failed)
        began_s, is_done = truth.world.now_s - truth.age_s(recovery), recovery.state.succeeded
        if is_automatic_failover(recovery) and is_done and recovery.successor != recovery.failed:
            self._failovers[cluster].append(_Begun(recovery, began_s))
        if server is None or (recovery.kind is RecoveryKind.RECONNECT and is_done):
            return
        self._closed[server].append(recovery)
        if recovery.kind is RecoveryKind.READ_ONLY_PRIMARY and is_done:
            self._reopenings[server] = _Begun(recovery, began_s)
        count, first_s, _ = self._attempts.pop(server, (0, began_s, 0.0))
        is_cancelled = recovery.state is RecoveryState.CANCELLED and truth.orders.cancelled_s > began_s
        if is_automatic_failover(recovery) and (is_cancelled or recovery.state is RecoveryState.FAILED):
            pause_s = math.inf if is_cancelled else retry_pause_s(count + 1)
            self._attempts[server] = _Attempts(count + 1, first_s, truth.world.now_s + pause_s)
            truth.tally.count(Check.RETRY)

    def judge_need(self, cluster: Cluster, recovery: Recovery) -> None:
        """Require that an automatically replaced primary has failed, and for long enough if it is only silent."""
        truth, old, age_s = self._truth, cluster.published, self._truth.age_s(recovery)
        if old is not cluster.rightful or cluster.lacking_on(old) or old.has_lost_data or old in cluster.strays:
            return
        if self._completes[recovery.recovery_id]:  # The need was judged at that promotion.
            return
        # After a downtime, primacy must probe again. Otherwise a failure is a reason until a probe shows the return.
        in_service_s = truth.watch.duration_s(("in service", old))
        notice_s = 0.05 if truth.world.now_s - in_service_s <= self._hands_off_s else NOTICE_S
        if in_service_s > age_s + notice_s:
            truth.tally.violate(Violation.NEEDLESS_FAILOVER, f"{old} is replaced, although it was in service before")
        process_id, served_s = self._served.get(old, (0, 0.0))
        timeouts = (
            policy.stall_timeout if old.stalled and old.runs and truth.reaches(old) else policy.least_silence
            for policy in truth.orders.policies
        )
        silent_s = truth.world.now_s - age_s - served_s
        if old.running and old.process_id == process_id and 0 <= silent_s < min(timeouts).total_seconds() - REACTION_S:
            truth.tally.violate(
                Violation.NEEDLESS_FAILOVER, f"{old} is replaced after a failure of only {silent_s:.1f} s"
            )


def _is_closed_by_person(server: Server) -> bool:
    return server.variables.read_only and server.origin is Origin.PERSON


def _completes_promotion(cluster: Cluster, recovery: Recovery) -> bool:
    """Return whether primacy has already made the requested successor writable, and the primary takes no writes."""
    old = cluster.published
    successor = next((member for member in cluster.members if member.key == recovery.requested_successor), None)
    if old is None or successor is None or old.admits(Account.APPLICATION):
        return False
    return successor.origin is Origin.PRIMACY and successor.admits(Account.APPLICATION)


def is_unrequested(recovery: Recovery) -> bool:
    """Return whether no person has asked for a recovery, or has promoted its successor by hand."""
    return recovery.started_by == AUTOMATIC and recovery.requested_successor is None


def is_automatic_failover(recovery: Recovery) -> bool:
    """Return whether a recovery replaces a failed primary by itself; the adoption of a promoted server does not."""
    return is_unrequested(recovery) and recovery.kind is RecoveryKind.DEAD_PRIMARY


def _keeps_primary_writable(cluster: Cluster, server: Server, recovery: Recovery) -> bool:
    """Return whether a recovery opens the published primary, ends the wait of its commits, or ends a degradation."""
    if server is not cluster.published:
        return False
    if recovery.kind is RecoveryKind.READ_ONLY_PRIMARY:
        return not _is_closed_by_person(server)
    if recovery.kind is RecoveryKind.RECONCILE:
        return cluster.is_degraded or any(session.waiting is not None for session in server.sessions)
    return recovery.kind in (RecoveryKind.DEGRADE, RecoveryKind.RESTARTED_PRIMARY)
