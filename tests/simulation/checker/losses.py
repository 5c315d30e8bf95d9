"""Every acknowledged write that the primary lacks has exactly one reason, or is a violation.

A reason depends only on the policy, on the operator's commands, and on what the model knows about the write. What
primacy states about a loss excuses nothing; `statements.py` compares that with the truth.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from tests.faults.claims import Violation
from tests.simulation.checker.limits import Limit
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster, Write
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account
from tests.simulation.scenario import Day

_LIMITS: Final[Mapping[Limit, Callable[[Cluster, Write], bool]]] = {
    Limit.ACCEPTED_BY_AN_OPERATOR: lambda cluster, write: write.row in cluster.accepted,
    Limit.CHANGES_BY_SQL: lambda cluster, write: write.row in cluster.given_up_by_sql,
    Limit.WRITABLE_AFTER_A_RESTART: lambda _, write: write.is_after_restart,
    Limit.PRIVILEGED_ACCOUNTS: lambda _, write: write.is_on_replica,
    Limit.NORMAL_SHUTDOWN: lambda _, write: write.is_in_shutdown,
    Limit.EVERY_COPY_DESTROYED: lambda cluster, write: write.row in cluster.destroyed,
}
"""The first match is the reason for a missing write. Only the policy can excuse any other."""


def limit_of(cluster: Cluster, write: Write) -> Limit | None:
    return next((limit for limit, applies in _LIMITS.items() if applies(cluster, write)), None)


class Losses:
    """Judges a write as soon as it is missing: at a promotion, at its acknowledgement, or at the end of the round."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._reasons: dict[int, Limit | None] = {}
        """Of the rows that are missing now; None = a violation."""
        self._given_up_counts: Counter[Cluster] = Counter()
        """The writes that the policy has excused since the last promotion."""

    def on_promoted(self, cluster: Cluster, successor: Server) -> list[Write]:
        """Judge the writes that a new primary lacks, and return those that were not missing before."""
        for row in successor.data.rows & self._reasons.keys():
            del self._reasons[row]
        lost = self._newly_missing(cluster, successor)
        self._given_up_counts[cluster] = 0
        self._judge(cluster, lost, f"{successor} is promoted without")
        if not self._truth.is_unlimited():
            self._truth.tally.count(Check.LOSS_RULE)
        return lost

    def on_stray_write(self, cluster: Cluster, write: Write) -> None:
        """Judge a write that another server than the primary has acknowledged."""
        if write.row not in cluster.rightful.data.rows:
            self._judge(cluster, [write], f"{write.server} is not the primary, and acknowledges")

    def on_continued(self, cluster: Cluster, primary: Server) -> None:
        """Judge what a primary lacks that stays in its role; the policy allows a loss only at a promotion."""
        lost = self._newly_missing(cluster, primary)
        self._reasons |= {write.row: self._excuse(cluster, write) for write in lost}
        if unexplained := [write for write in lost if self._reasons[write.row] is None]:
            evidence = f"{primary} lacks {len(unexplained)} acknowledged writes of {unexplained[0].server}"
            self._truth.tally.violate(Violation.SILENT_LOSS, evidence)

    def finish(self, cluster: Cluster) -> None:
        """Count the reasons of the writes that are missing at the end of the round."""
        primary = cluster.published
        if primary is None or primary not in cluster.members:
            return
        is_open = primary.runs and primary.admits(Account.APPLICATION) and primary.origin is not Origin.PERSON
        if is_open and primary is cluster.rightful and not self._truth.open_recoveries:
            self.on_continued(cluster, primary)
        missing = (cluster.writes.keys() - primary.data.rows) & self._reasons.keys()
        self._truth.tally.counts.update(filter(None, map(self._reasons.get, sorted(missing))))

    def _excuse(self, cluster: Cluster, write: Write) -> Limit | None:
        """In an ordinary month, only the word of an operator excuses what the policy does not allow."""
        limit = limit_of(cluster, write)
        return limit if self._truth.day is not Day.ORDINARY or limit is Limit.ACCEPTED_BY_AN_OPERATOR else None

    def _newly_missing(self, cluster: Cluster, primary: Server) -> list[Write]:
        return [cluster.writes[row] for row in sorted(cluster.writes.keys() - primary.data.rows - self._reasons.keys())]

    def _judge(self, cluster: Cluster, lost: Iterable[Write], what: str) -> None:
        reasons = {write.row: self._excuse(cluster, write) for write in lost}
        others = [row for row, reason in reasons.items() if reason is None]
        self._given_up_counts[cluster] += len(others)
        count, most = self._given_up_counts[cluster], self._truth.orders.most_lost
        if count <= most:
            policy = Limit.AVAILABILITY_FIRST if self._truth.is_unlimited() else Limit.BOUNDED_LOSS
            reasons |= dict.fromkeys(others, policy)
        elif others:
            evidence = f"{what} {count} acknowledged writes; the policy allows the loss of {most}"
            self._truth.tally.violate(Violation.LOSS_BEYOND_POLICY, evidence)
        self._reasons |= reasons
