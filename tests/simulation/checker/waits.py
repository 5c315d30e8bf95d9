"""An automatic failover waits for `replica_wait` before it gives up writes that a silent replica has."""

from typing import Final

from services.recovery.core.model.recovery import Recovery
from tests.faults.claims import Violation
from tests.simulation.checker.gates import is_automatic_failover
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import REACTION_S, Truth
from tests.simulation.cluster import Cluster
from tests.simulation.model.server import Server

_POLL_S: Final = 5.5
"""A replica is read at least this often."""
_RECENT_S: Final = 20.0
"""A replica that has followed the primary this shortly before its failure may have its last writes."""


class Waits:
    """The wait is owed only for writes of which primacy must know, because a probe of the primary has shown them."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._served: dict[Server, tuple[int, float]] = {}
        """When each primary was last readable, and in which process."""
        self._followed: dict[Server, tuple[Server, float]] = {}
        """The primary that each replica followed when it was last readable, and when that was."""

    def observe(self, cluster: Cluster) -> None:
        truth, primary = self._truth, cluster.published
        if primary is None:
            return
        if truth.watch.update(("readable", primary), self._is_readable(primary)) > REACTION_S:
            self._served[primary] = primary.process_id, truth.world.now_s
        for member in cluster.members:
            follows = self._is_readable(member) and member.channel.replicates and member.channel.receives_from(primary)
            if truth.watch.update(("replicates", member, primary), follows) > _POLL_S:
                self._followed[member] = primary, truth.world.now_s
            elif self._is_readable(member):
                self._followed.pop(member, None)
            truth.watch.update(("unreadable", member), not self._is_readable(member))
        was_counted = truth.watch.duration_s("awaited") >= 0
        is_rollback_pending = any(
            self._awaited(cluster, member) for member in cluster.members if self._is_readable(member)
        )
        if truth.watch.update("awaited", is_rollback_pending) >= 0 and not was_counted:
            truth.tally.count(Check.REPLICA_WAIT)

    def before_promotion(self, cluster: Cluster, server: Server, recovery: Recovery) -> None:
        truth, holder = self._truth, self._awaited(cluster, server)
        if holder is None or not is_automatic_failover(recovery):
            return
        if truth.watch.duration_s(("unreadable", holder)) > truth.age_s(recovery):
            evidence = f"{server} is promoted without a wait for {holder}, which has acknowledged writes that it lacks"
            truth.tally.violate(Violation.AVOIDABLE_LOSS, evidence)

    def _is_readable(self, server: Server) -> bool:
        return server.runs and self._truth.reaches(server)

    def _awaited(self, cluster: Cluster, candidate: Server) -> Server | None:
        """Return a silent replica for which the promotion of a candidate must still wait."""
        truth, failed, now_s = self._truth, cluster.published, self._truth.world.now_s
        if failed is None or self._is_readable(failed) or cluster.touched or candidate.has_filter:
            return None
        process_id, served_s = self._served.get(failed, (0, 0.0))
        wait_s = min(policy.replica_wait for policy in truth.orders.policies).total_seconds()
        if process_id != failed.process_id or now_s > max(served_s, candidate.start_s) + wait_s - REACTION_S:
            return None
        lacking = (cluster.writes[row] for row in cluster.lacking_on(candidate))
        known = {write.row for write in lacking if write.server is failed and write.time_s < served_s - REACTION_S}
        for member in cluster.members:
            source, followed_s = self._followed.get(member, (None, 0.0))
            is_witnessed = truth.watch.duration_s(("runs", truth.leader)) > now_s - followed_s + _POLL_S
            is_missed = not (self._is_readable(member) or member in cluster.forgotten)
            is_recent = source is failed and followed_s > served_s - _RECENT_S
            if is_missed and is_recent and is_witnessed and known & member.data.rows:
                return member
        return None
