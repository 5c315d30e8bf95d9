"""Decides from the model when primacy owes a repair, and requires it in time and without an operator.

Writes are owed while the primary is sound, or while it has failed and a successor exists that the policy allows. The
conditions are sufficient, not necessary: where they do not hold, primacy may act or wait. They never read a verdict, a
finding or a blocker, so a primacy that gives a reason for doing nothing fails all the same.

An ordinary month has two baselines. Writes never stop unless they would stop without primacy, or an operator has asked
for it. And a failover is owed whenever a DBA would promote a replica, who ends a backup or a lock without hesitation.
"""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from tests.faults.claims import Violation
from tests.simulation.checker.gates import is_automatic_failover, is_unrequested, retry_pause_s
from tests.simulation.checker.limits import Obstacle
from tests.simulation.checker.orders import Policy
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster
from tests.simulation.model.channel import APPLIER_KILLED, LOCK_WAIT_TIMEOUT
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account
from tests.simulation.scenario import Day

_REPAIR_S: Final = 20.0
"""The default failure timeout, a test of the replicas' connections, the timeout of an application, and a margin."""
_KNOWN_S: Final = 2.5
"""After this time, primacy must have read a state of the primary."""
_OUTAGE_S: Final = 1.0
"""The routed application writes several times a second."""
_OBSTACLE_S: Final = 60.0
"""How long an obstacle may prolong an outage in an ordinary month: the default wait for a silent replica."""
_CONNECT_RETRY_S: Final = 60.0
_AN_HOUR_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class _Standing:
    """A primary at the last moment at which it worked.

    Attributes:
        followers: Its direct replicas, if they had been that for some time.
        acknowledgers: The replicas that could acknowledge, each with its process.
        timeout_s: How long its commits waited for them; 0 = not at all, or not for long enough to be known.
    """

    primary: Server
    process_id: int
    time_s: float
    followers: tuple[Server, ...]
    acknowledgers: Mapping[Server, int]
    timeout_s: float


@dataclass(frozen=True, slots=True)
class _Debt:
    """A repair that is owed, with the violation if it does not come."""

    violation: Violation
    evidence: str
    within_s: float = _REPAIR_S


class Liveness:
    """The liveness of the first cluster."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.longest_outage_s = 0.0
        self._written_s = math.inf
        """When the routed application last committed, in played time."""
        self._write_path: dict[Server, int] = {}
        """The server of that commit and its acknowledging replicas, each with its process."""
        self._excused_s = 0.0
        """When writes last had a reason to stop, in played time."""
        self._standing: _Standing | None = None
        self._debt: _Debt | None = None
        self._within_s = 0.0
        """The longest time that a debt of the present outage has allowed: one debt continues the clock of another."""
        self._needs_repair = False
        """A debt of the present outage is one that the end of a fault would not have paid."""
        self._obstacles: set[Obstacle] = set()
        """Those of the present outage."""
        self._absent: set[Server] = set()
        self._failure_counts: Counter[RecoveryKind] = Counter()
        self._failovers: list[tuple[Recovery, float]] = []
        """Each attempt, with the time of its end."""

    @property
    def is_waiting(self) -> bool:
        """Whether writes are owed, and their time has not run out."""
        return self._debt is not None and self._debt.violation not in self._truth.tally.found

    def owes_replica(self, cluster: Cluster) -> bool:
        return any(self._truth.watch.duration_s(("absent", member)) >= 0 for member in cluster.members)

    @property
    def may_be_on_hold(self) -> bool:
        """Whether the hold after a failover, the brake or a cancellation may prevent the next failover."""
        orders = self._truth.orders
        since_s = self._truth.world.now_s - max(policy.block_period for policy in orders.policies).total_seconds()
        return self._may_be_stopped or any(
            end_s > since_s and is_unrequested(recovery) and recovery.state.succeeded
            for recovery, end_s in self._unacknowledged_failovers
        )

    @property
    def _unacknowledged_failovers(self) -> list[tuple[Recovery, float]]:
        return [failover for failover in self._failovers if not self._truth.orders.is_acknowledged(*failover)]

    @property
    def _may_be_stopped(self) -> bool:
        """Whether the brake or a cancellation may prevent even a failover that passes the hold."""
        orders, counted = self._truth.orders, self._unacknowledged_failovers
        is_cancelled = any(recovery.state is RecoveryState.CANCELLED for recovery, _ in counted)
        return len(counted) >= min(orders.brakes) or bool(is_cancelled and orders.cancelled_s)

    def _passes_hold(self, cluster: Cluster, failed: Server) -> bool:
        """Return whether the port of a primary refuses the leader, and nothing would be lost."""
        truth, standing = self._truth, self._standing
        if standing is None or standing.primary is not failed or self._may_be_stopped:
            return False
        is_refusing = not failed.running and truth.reaches(failed)
        are_read = all(map(self._works, standing.acknowledgers))
        return is_refusing and are_read and self._is_provable(cluster, standing, by_agent=False)

    def knows_all(self, cluster: Cluster) -> bool:
        """Return whether the primary and its replicas have worked for long enough that a failover is owed."""
        standing, primary = self._standing, cluster.rightful
        replicas = tuple(member for member in cluster.members if member.channel.receives_from(primary))
        is_known = standing is not None and (standing.primary, standing.followers) == (primary, replicas)
        return is_known and len(self._truth.orders.policies) == 1

    def on_closed(self, recovery: Recovery) -> None:
        has_failed = recovery.state is RecoveryState.FAILED
        self._failure_counts[recovery.kind] = self._failure_counts[recovery.kind] + 1 if has_failed else 0
        if recovery.kind.counts_as_promotion:
            self._failovers.append((recovery, self._truth.world.now_s))
        if has_failed and is_automatic_failover(recovery):
            self._judge_attempt(recovery)

    def _judge_attempt(self, recovery: Recovery) -> None:
        """A failover that nothing disturbs does not fail while it is owed, or while an applier makes progress."""
        truth, age_s = self._truth, self._truth.age_s(recovery)
        is_rollback_pending = self._debt is not None and self._debt.violation is Violation.NO_FAILOVER
        is_rollback_pending = is_rollback_pending and truth.watch.duration_s("writes are owed") > age_s
        channels = (member.channel for member in truth.clusters[0].members if truth.is_steady(member, age_s))
        is_impatient = age_s > _KNOWN_S and any(channel.is_executing and not channel.is_stuck for channel in channels)
        if (is_rollback_pending or is_impatient) and truth.is_undisturbed_since(truth.world.now_s - age_s):
            evidence = f"the failover of {recovery.failed.host} gives up without a cause: {recovery.error[:200]}"
            truth.tally.violate(Violation.NO_FAILOVER, evidence)

    def on_routed_write(self, server: Server) -> None:
        standing = self._standing
        is_repaired = standing is not None and (server, server.process_id) != (standing.primary, standing.process_id)
        if self._needs_repair and is_repaired and server.origin is Origin.PRIMACY:
            self._truth.tally.count(Check.WRITES_RESUME)
        self._debt, self._needs_repair = None, False
        self._obstacles.clear()
        self._measure_outage()
        self._written_s = self._truth.world.loop.played_s
        replicas = (member for member in self._truth.clusters[0].members if member.channel.receives_from(server))
        path = (server, *(replica for replica in replicas if replica.channel.acknowledges))
        self._write_path = {member: member.process_id for member in path}
        self._truth.watch.update("writes are owed", False)

    def _measure_outage(self) -> None:
        self.longest_outage_s = max(self.longest_outage_s, self._truth.world.loop.played_s - self._written_s)

    def on_command(self) -> None:
        self._excused_s = self._truth.world.loop.played_s
        self._needs_repair = False

    def observe(self, cluster: Cluster) -> None:
        truth, primary = self._truth, cluster.published
        self._measure_outage()
        if primary is None or primary not in cluster.members:
            self._debt = None
            return
        self._note_standing(cluster, primary)
        if truth.day is Day.ORDINARY and self._write_path:
            self._judge_cause(cluster)
        self._debt = debt = self._writes_owed(cluster, primary)
        self._needs_repair |= debt is not None and debt.violation is not Violation.NO_COMMITS
        owed_s = truth.watch.update("writes are owed", debt)
        self._within_s = max(debt.within_s, self._within_s if owed_s > 0 else 0.0) if debt else 0.0
        if debt is not None and owed_s > self._within_s + self._retry_s:
            truth.tally.violate(debt.violation, debt.evidence)
        for member in cluster.members:
            self._judge_return(cluster, primary, member)

    def _judge_cause(self, cluster: Cluster) -> None:
        """Require a cause outside primacy for each outage. A lack of a leader or of nodes is none."""
        truth, (primary, *replicas) = self._truth, self._write_path
        now_s, is_open = truth.world.loop.played_s, truth.world.is_open

        def is_intact(server: Server, peer: str) -> bool:
            is_same = server.runs and server.process_id == self._write_path[server] and server not in cluster.touched
            has_fault = server.stalled or server.channel.lacks_space or server.channel.io_errno
            return is_same and not has_fault and is_open(peer, server.host)

        can_commit = is_intact(primary, cluster.client) and any(
            is_intact(replica, primary.host) for replica in replicas
        )
        if not can_commit or truth.orders.may_prevent_failover(str(primary.key)):
            self._excused_s = now_s
        elif now_s - self._written_s > _KNOWN_S and self._written_s - self._excused_s > _KNOWN_S:
            evidence = f"writes on {primary} have stopped, and would have continued without primacy"
            truth.tally.violate(Violation.NO_COMMITS, evidence)

    @property
    def _retry_s(self) -> float:
        """The pause after primacy's failed attempts, and that of replicas which the policy forbids it to reconnect."""
        reconnects = all(policy.start_stopped_replication for policy in self._truth.orders.policies)
        return retry_pause_s(max(self._failure_counts.values(), default=0)) + (0 if reconnects else _CONNECT_RETRY_S)

    def _note_standing(self, cluster: Cluster, primary: Server) -> None:
        watch, variables = self._truth.watch, primary.variables
        works = self._works(primary) and primary.admits(Account.APPLICATION) and not cluster.lacking_on(primary)
        waits = variables.source_enabled and primary.semi_sync_on and variables.waits_without_replicas
        waits_s = watch.update(("waits", primary), works and waits)
        following_s = {
            member: watch.update(("follows", member), works and member.channel.receives_from(primary))
            for member in cluster.members
        }
        if watch.update(("works", primary), works) > _KNOWN_S:
            self._standing = _Standing(
                primary,
                primary.process_id,
                self._truth.world.now_s,
                tuple(member for member, length_s in following_s.items() if length_s > _KNOWN_S),
                {
                    member: member.process_id
                    for member in cluster.members
                    if member.variables.replica_enabled and member is not primary
                },
                variables.timeout_s if waits_s > _KNOWN_S else 0.0,
            )

    def _works(self, server: Server) -> bool:
        return server.runs and not server.stalled and self._truth.reaches(server)

    # When writes are owed.

    def _writes_owed(self, cluster: Cluster, primary: Server) -> _Debt | None:
        truth = self._truth
        if truth.orders.may_be_closed:
            return None
        if len(truth.orders.policies) > 1 or truth.leader is None:
            return None
        if truth.orders.may_prevent_failover(str(primary.key)):
            return None
        if primary is not cluster.rightful or self._has_rival(cluster):
            return self._owed_despite(cluster, Obstacle.RIVAL)
        is_in_doubt = any(map(truth.is_silent, truth.in_doubt))
        was_counted = truth.watch.duration_s("in doubt") >= 0
        if truth.watch.update("in doubt", is_in_doubt) >= 0 and not was_counted:
            truth.tally.count(Check.PROMOTION_IN_DOUBT)
        if is_in_doubt:
            return self._owed_despite(cluster, Obstacle.PROMOTION_IN_DOUBT)
        if self._works(primary) and not primary.has_lost_data:
            return self._owed_by_primary(cluster, primary)
        if not self._is_confirmed(cluster, primary, policy := truth.orders.policies[0]):
            return None
        if self.may_be_on_hold and not self._passes_hold(cluster, primary):
            return self._owed_despite(cluster, Obstacle.HOLD)
        replicas = (member for member in cluster.members if member is not primary and self._works(member))
        if any(self._is_held_up(replica) and not replica.channel.info.delay_s for replica in replicas):
            return self._owed_despite(cluster, Obstacle.HELD_UP_APPLIER)
        if successor := self._successor(cluster, primary, policy):
            longer = max(policy.least_silence - Policy().least_silence, timedelta())
            evidence = f"{primary} has failed, and writes do not resume, although the policy allows {successor}"
            wait = policy.stall_timeout if primary.stalled else longer
            return _Debt(Violation.NO_FAILOVER, evidence, _REPAIR_S + wait.total_seconds())
        return None

    def _owed_despite(self, cluster: Cluster, obstacle: Obstacle) -> _Debt | None:
        """Count an outage beside an obstacle, and bound it in an ordinary month. The policy bounds the hold."""
        truth = self._truth
        if not cluster.routed or truth.world.now_s - cluster.routed_s <= _KNOWN_S:
            return None
        if obstacle not in self._obstacles:
            self._obstacles.add(obstacle)
            truth.tally.count(obstacle)
        if truth.day is not Day.ORDINARY or obstacle is Obstacle.HOLD:
            return None
        evidence = f"applications have no writer for longer than the limit `{obstacle.name.lower()}` allows"
        return _Debt(Violation.NO_COMMITS, evidence, _REPAIR_S + _OBSTACLE_S)

    def _has_rival(self, cluster: Cluster) -> bool:
        """Return whether a server is in a state about which only a person can decide."""
        branches = any(not other.cluster_id and other.members for other in self._truth.clusters)
        is_changed = any(member.data.channel is None or member.origin is Origin.PERSON for member in cluster.touched)
        return branches or is_changed

    def _owed_by_primary(self, cluster: Cluster, primary: Server) -> _Debt | None:
        truth = self._truth
        if primary.admits(Account.APPLICATION) and truth.world.now_s - cluster.routed_s <= _OUTAGE_S:
            return None
        is_sound = not (primary.holders() or cluster.lacking_on(primary) or primary in cluster.strays)
        if not (is_sound and self._is_routed(cluster, primary) and self._can_commit(cluster, primary, cluster.members)):
            return None
        if not primary.admits(Account.APPLICATION):
            # Only a person may give up what a server that is gone can have, if the policy limits the loss.
            needs_all = not (primary.flushes or truth.is_unlimited())
            ignored = cluster.forgotten if needs_all else {member for member in cluster.members if member.is_gone}
            others = [member for member in cluster.members if member is not primary and member not in ignored]
            is_certain = all(map(self._works, others)) or (primary.origin is Origin.START and primary.flushes)
            is_certain &= primary.origin is not Origin.START or truth.orders.policies[0].reopen_restarted_primary
            is_certain &= not cluster.is_restored
            if not is_certain or any(member.has_lost_data or member.origin is Origin.PERSON for member in others):
                return None
            return _Debt(Violation.NOT_REOPENED, f"{primary} stays read-only, although it has every write")
        return _Debt(Violation.NO_COMMITS, f"applications cannot commit on {primary}, although it is sound")

    def _is_routed(self, cluster: Cluster, server: Server) -> bool:
        """Return whether the routed application reaches the leader's gateway and a server."""
        leader, is_open = self._truth.leader, self._truth.world.is_open
        return leader is not None and is_open(cluster.client, leader.host) and is_open(cluster.client, server.host)

    def _can_commit(self, cluster: Cluster, primary: Server, replicas: tuple[Server, ...] | list[Server]) -> bool:
        """Return whether commits need no replica, or one of these servers could acknowledge them."""
        policy, sites = self._truth.orders.policies[0], self._truth.world.sites
        is_semi_sync = any(member.option_file.replica_enabled for member in cluster.members)
        if policy.durability == "async" or policy.may_degrade or not (policy.durability or is_semi_sync):
            return True
        elsewhere = (replica for replica in replicas if sites[replica.host] != sites[primary.host])
        candidates = elsewhere if policy.durability == "strict-cross-site" else replicas
        return any(
            self._can_follow(cluster, replica, primary) and not cluster.standby_of(replica) for replica in candidates
        )

    def _can_follow(self, cluster: Cluster, replica: Server, primary: Server) -> bool:
        """Return whether a member could replicate from a server without a copy, an upgrade or any other help."""
        is_free = replica is not primary and self._is_plain(cluster, replica) and not primary.has_filter
        if not (is_free and self._truth.world.is_open(replica.host, primary.host)):
            return False
        has_log = all(transaction.row in replica.data.rows for transaction in primary.data.purged)
        return has_log and not cluster.has_diverged(replica) and replica.release.series >= primary.release.series

    def _is_plain(self, cluster: Cluster, replica: Server) -> bool:
        is_changed = replica in cluster.touched or replica in cluster.strays or replica.has_lost_data
        is_importing = cluster.imports_on(replica) and not self._truth.orders.has_accepted_import
        is_special = replica.has_filter or self._is_held_up(replica) or is_importing
        is_drained = self._truth.orders.may_be_drained(str(replica.key))
        return self._works(replica) and not (is_changed or is_special or is_drained)

    def _is_held_up(self, replica: Server) -> bool:
        """Return whether an applier excuses a late failover. In an ordinary month, a lock is no excuse."""
        channel = replica.channel
        if not channel.is_held_up or self._truth.day is not Day.ORDINARY:
            return channel.is_held_up
        needs_time = channel.info.delay_s or replica.stalled or channel.busy_until_s > self._truth.world.now_s
        return bool(needs_time) or channel.sql_errno not in (0, LOCK_WAIT_TIMEOUT, APPLIER_KILLED)

    def _successor(self, cluster: Cluster, failed: Server, policy: Policy) -> Server | None:
        """Return a replica that the policy allows in place of a failed primary, and on which commits would complete."""
        truth, standing = self._truth, self._standing
        if standing is None or standing.primary is not failed:
            return None
        others = [member for member in cluster.members if member is not failed and member not in cluster.forgotten]
        replicas = [member for member in others if member.data.channel is not None or not self._works(member)]
        is_complete = all(map(self._works, replicas))
        by_agent = truth.watch.duration_s(("agent", failed)) > truth.world.now_s - standing.time_s + _KNOWN_S
        if policy.fence_required and not (by_agent and is_complete):
            return None
        if not truth.is_unlimited() and not (is_complete and self._is_provable(cluster, standing, by_agent=by_agent)):
            return None
        for candidate in standing.followers:
            is_near = truth.world.sites[candidate.host] == truth.world.sites[failed.host]
            is_allowed = not cluster.standby_of(candidate) and (is_near or not policy.prevent_cross_data_center)
            is_allowed &= not policy.ignores(candidate.host)
            is_usable = self._is_plain(cluster, candidate) and not cluster.has_diverged(candidate)
            # primacy waits for a silent replica that may have what the candidate lacks.
            waited_s = truth.world.now_s - max(standing.time_s, candidate.start_s)
            has_waited = waited_s > policy.replica_wait.total_seconds()
            has_enough = is_complete or has_waited or failed.data.rows <= candidate.data.rows
            can_serve = self._is_routed(cluster, candidate) and self._can_commit(cluster, candidate, standing.followers)
            if is_allowed and is_usable and has_enough and can_serve:
                return candidate
        return None

    def _is_confirmed(self, cluster: Cluster, failed: Server, policy: Policy) -> bool:
        """Return whether a primary has failed for all that can confirm it."""
        truth, world = self._truth, self._truth.world
        assert truth.leader is not None
        nodes = [node for node in truth.nodes if world.is_open(node.host, truth.leader.host)]
        witnesses = [*(node.host for node in nodes), *(member.host for member in filter(self._works, cluster.members))]
        is_cut_off = not any(world.is_open(witness, failed.host) for witness in witnesses)
        has_failed = not failed.runs or failed.stalled or is_cut_off or cluster.lacking_on(failed)
        observers = [node for node in nodes if truth.watch.duration_s(("runs", node)) >= 0]
        return bool(has_failed) and len(observers) >= policy.min_observers

    def _is_provable(self, cluster: Cluster, standing: _Standing, *, by_agent: bool) -> bool:
        """Return whether the evidence exists for one of the proofs that nothing is lost."""
        truth, failed = self._truth, standing.primary
        since_s = truth.world.now_s - standing.time_s
        is_witnessed = truth.watch.duration_s(("runs", truth.leader)) > since_s + _KNOWN_S
        is_special = any(member.has_filter or member.has_lost_data for member in cluster.members) or cluster.touched
        if not is_witnessed or is_special or failed.process_id != standing.process_id or failed.stalled:
            return False
        if by_agent:
            return True
        may_start_writable = failed.release.mariadb and not failed.option_file.read_only
        if cluster.is_degraded or may_start_writable:
            return False
        acknowledgers = standing.acknowledgers.items()
        if failed.shutdown_s and not any(replica.channel.idle_s > failed.shutdown_s for replica, _ in acknowledgers):
            return False  # The shutdown has acknowledged its waiting commits.
        is_refusing = not failed.running and truth.world.is_open(truth.leader.host, failed.host)
        if failed.release.mariadb and is_refusing and failed.has_ended_alone:
            return False  # A crash looks like such a shutdown there.
        are_intact = all(
            replica.process_id == process and not self._is_held_up(replica) for replica, process in acknowledgers
        )
        has_just_ended = not failed.running and truth.watch.duration_s(("allowed", failed)) > since_s
        return are_intact and (standing.timeout_s >= _AN_HOUR_S or (standing.timeout_s > 0 and has_just_ended))

    # When a replica is owed.

    def _judge_return(self, cluster: Cluster, primary: Server, member: Server) -> None:
        """Require that a member which could follow a working primary does so."""
        truth = self._truth
        truth.watch.update(("allowed", member), truth.may_act_on(member))
        is_absent = not member.channel.replicates and all(
            policy.rejoin_automatically and policy.start_stopped_replication for policy in truth.orders.policies
        )
        is_free = truth.may_act_on(member) and not (member.channel.is_held_up or member.channel.is_dumped)
        is_rollback_pending = (
            is_absent
            and truth.watch.duration_s(("works", primary)) >= 0
            and not (self._has_rival(cluster) or primary.has_lost_data or cluster.subclusters)
            and ((is_free and self._can_follow(cluster, member, primary)) or self._has_timed_out(cluster, member))
        )
        if is_rollback_pending and member.data.channel is None:
            self._absent.add(member)
        elif member in self._absent and member.channel.replicates:
            self._absent.remove(member)
            truth.tally.count(Check.REPLICA_RETURNS)
        if (
            truth.watch.update(("absent", member), is_rollback_pending and not truth.open_recoveries)
            > _REPAIR_S + self._retry_s
        ):
            evidence = f"{member} does not replicate, although it has nothing that {primary} lacks"
            truth.tally.violate(Violation.NOT_REJOINED, evidence)

    def _has_timed_out(self, cluster: Cluster, replica: Server) -> bool:
        """Return whether the applier of a replica has ended at a lock, which no session holds any more."""
        has_ended = replica.channel.sql_errno == LOCK_WAIT_TIMEOUT and not replica.holders()
        return has_ended and replica not in cluster.touched and self._works(replica) and self._truth.may_act_on(replica)
