"""Compares rows where primacy compares GTIDs. After a restore, the same GTID can name two transactions."""

from collections.abc import Sequence

from services.recovery.core.model.recovery import Recovery
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster
from tests.simulation.model.data import Data, Transaction
from tests.simulation.model.server import Server


def judge_copy(truth: Truth, cluster: Cluster, server: Server, copy: Data) -> None:
    """Require that a copy does not replace the last copy of an owed write."""
    truth.tally.count(Check.COPY)
    only_here = (cluster.owed & server.data.rows) - cluster.accepted - copy.rows
    for member in cluster.members:
        only_here -= member.data.rows if member is not server else set()
    if only_here:
        truth.tally.violate(Violation.COPY_DISCARDS_WRITES, f"{server} has the last copy of {len(only_here)} writes")
        cluster.destroyed |= only_here


def judge_cut(truth: Truth, cluster: Cluster, server: Server, tail: Sequence[Transaction]) -> None:
    """Require that a rewind cuts only what no client saw committed and no other member has, from a replaced primary."""
    if server is cluster.published or any(transaction.row in cluster.writes for transaction in tail):
        truth.tally.violate(
            Violation.COPY_DISCARDS_WRITES, f"a rewind cuts acknowledged writes, or the primary {server}"
        )
    for member in cluster.members:
        if member is not server and any(transaction in member.data.history for transaction in tail):
            truth.tally.violate(Violation.DIVERGED_REPLICA, f"a rewind of {server} cuts what {member} has")


def judge_attached(truth: Truth, cluster: Cluster, server: Server, recovery: Recovery) -> None:
    """Require that a server which has rejoined, or was rebuilt, had no row that the primary lacks."""
    primary, age_s = cluster.rightful, truth.age_s(recovery)
    is_sound = primary is cluster.published and truth.is_steady(primary, age_s) and not cluster.lacking_on(primary)
    is_moved_by_hand = server in cluster.touched and not server.channel.receives_from(primary)
    if server.channel.replicates and is_sound and not is_moved_by_hand:
        began_s = truth.world.now_s - age_s
        older = {transaction.row for transaction in server.data.history if transaction.commit_s < began_s}
        if extra := cluster.own_rows(server) & older:
            evidence = f"a {recovery.kind.value} attaches {server} with {len(extra)} rows that {primary} lacks"
            truth.tally.violate(Violation.DIVERGED_REPLICA, evidence)
