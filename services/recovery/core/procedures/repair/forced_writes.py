"""Lets a primary write although the nodes have no leader, because an operator declares the other nodes off. Pure.

No majority has agreed to this, so the node keeps the order until a leader has recorded it. Two things can follow:

- The operator was right, and the server is still the primary. The cluster is recorded as degraded.
- The other nodes were only cut off, and have promoted a replica. Their proof that the old primary acknowledged no
  further write is void, so it becomes a `rival`: no rewind or rebuild removes its writes before an operator chooses.
"""

from copy import replace
from dataclasses import dataclass

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.configure import degrade_step
from services.recovery.core.safety.no_avoidable_loss import why_abandons
from services.recovery.core.safety.single_writer import find_possible_writers, why_second_writer
from services.shared.registry.durability import are_commits_waiting, never_falls_back
from services.shared.registry.policy import Mode
from services.shared.topology.role import Role


@dataclass(frozen=True, slots=True)
class ForcedWrites:
    """An operator's order to one node; `node_report.proto` explains the fields."""

    order_id: str
    cluster_id: str
    epoch: int
    server_uuid: str
    owner: str
    reason: str
    since: str
    process: int = 0
    read_only_start: int = 0


def why_not_forced(situation: Situation, running: Recovery | None) -> str:
    """Return why the writes of a cluster's primary must not be forced; empty if they may be.

    Args:
        running: The recovery that the last leader has left unfinished.
    """
    cluster, primary = situation.cluster, situation.cluster.primary
    assert cluster.record is not None
    if situation.policy.mode is not Mode.ACT:
        return f"the mode is `{situation.policy.mode.value}`, in which primacy changes no server"
    if cluster.record.closure is not None:
        return str(cluster.record.closure)
    if running is not None and running.kind.replaces_primary and running.successor is not None:
        return f"the last leader has begun to promote {running.successor}, which may have newer writes"
    if primary is None or primary.reading is None:
        return f"the primary {situation.failed} does not respond, and only a leader can replace it"
    if cluster.contenders:
        return f"{cluster.contenders[0].key} may have been promoted"
    if rival := why_second_writer(find_possible_writers(situation, besides=primary.key), automatic=True):
        return rival
    return _why_stays_read_only(situation, primary) if primary.is_read_only else ""


def _why_stays_read_only(situation: Situation, primary: Member) -> str:
    server = situation.primary
    if not primary.has_restarted:
        return f"{server.key} was made read-only while it ran, by an operator or by a leader that has replaced it"
    if server.sources:
        return f"{server.key} is read-only, and replicates from {server.sources[0]}"
    if primary.state is State.LOST_DATA:
        return f"{server.key} has lost transactions in its restart"
    if not server.flushes_each_commit and any(member.is_absent for member in situation.cluster.others):
        return f"{server.key} does not flush each commit, so a replica that is down may have writes that it has lost"
    return why_abandons(situation, server, None)


def plan_forced_writes(situation: Situation) -> list[Step]:
    """Return the steps after which the primary commits. It keeps waiting for replicas as long as they acknowledge."""
    primary, steps = situation.primary, []
    acknowledging = sum(replica.responds and replica.is_acknowledging for replica in situation.direct_replicas)
    lacks_replicas = never_falls_back(primary.semi_sync) and acknowledging < primary.semi_sync.wait_count
    if lacks_replicas or are_commits_waiting(primary):
        steps.append(degrade_step(primary))
    if primary.read_only:
        steps.append(make_step(primary, StepKind.MAKE_WRITABLE, [SetReadOnly(False)], purpose="accept writes"))
    return steps


def note_forced_rival(order: ForcedWrites, record: ClusterRecord) -> MemberRecord | None:
    """Return the forced server as a `rival`, if it was replaced and still has its data; otherwise None."""
    member = record.member(order.server_uuid)
    if member is None or member.role not in (Role.DEPOSED, Role.FENCED, Role.DIVERGED, Role.LEFT):
        return None
    return replace(member, role=Role.RIVAL, acknowledged=None, errant=None)
