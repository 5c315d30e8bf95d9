"""Single writer: no operation enables writes on a server while another member of its cluster may accept writes. Pure.

`find_possible_writers` is the only place that decides this. See `docs/reference/safety.md#single-writer`.

Example:
1. The primary db1 stops responding, and the attempt to fence it times out. db1 may still be writable.
2. A failover may promote db2 nevertheless, with the waiver `FAILED_PRIMARY`, which the recovery records.
3. If the policy requires a fence, or db1 answers the fence with an error, that waiver does not apply, and the automatic
   promotion is refused.
"""

import enum
from collections.abc import Iterable
from dataclasses import dataclass

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.step import StepKind, StepState
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import CONTENDERS, REPLACED, Role


class Waiver(enum.Enum):
    """The reasons for which a server may be made writable although another server is not confirmed read-only.

    A recovery records each of these exceptions that it has used.
    """

    FAILED_PRIMARY = "policy allows a promotion without a fence of the failed primary"
    STALLED_PRIMARY = "its waiting commits have lost their clients, and policy does not require a complete fence"
    FORMER_PRIMARY = "it was replaced earlier, and is fenced when it returns"
    ENDED_CANDIDATE = "its process has ended, and policy puts availability first"
    SILENT_REPLICA = "it was never seen writing"
    BUSY_REPLICA = "it is a replica that merely lacks read_only, and setting it has failed"
    UNRELATED_SERVER = "it only has the address of a replica, and none of the cluster's transactions"
    CO_PRIMARY = "it is one of an intended pair of co-primaries"
    GROUP_MEMBER = "its Galera cluster or replication group decides where writes are accepted"
    OVERRIDE = "an operator has allowed this"


@dataclass(frozen=True, slots=True)
class Writer:
    """A server that may accept writes. No other member may be made writable, unless `waiver` names an exception."""

    instance: InstanceKey
    evidence: str
    waiver: Waiver | None

    def __str__(self) -> str:
        return f"{self.instance} {self.evidence}" + (f": {self.waiver.value}" if self.waiver else "")


def find_possible_writers(situation: Situation, besides: InstanceKey | None) -> list[Writer]:
    """Return the members of a cluster that may accept writes, by endpoint.

    Args:
        besides: The server that is to accept writes; None: it is not chosen yet.
    """
    return [
        Writer(member.key, evidence, _find_waiver(member, besides, situation))
        for member in situation.servers
        if member.key != besides and (evidence := _why_it_may_write(member, situation))
    ]


def why_second_writer(writers: Iterable[Writer], *, automatic: bool = False) -> str:
    """Return the error message if one of these possibly writable servers forbids a promotion; empty if none does.

    Args:
        automatic: True to leave the remedy out, because a blocked automatic recovery has its own advice.
    """
    rivals = "; ".join(str(writer) for writer in writers if writer.waiver is None)
    remedy = "" if automatic else "; make that server read-only, or stop it and force a failover"
    return rivals and f"two servers could accept writes, because {rivals}{remedy}"


def why_never_writable(server: Instance) -> str:
    """Return why a server must not accept writes, whatever the other members report; empty if it may.

    This applies to a server that runs outside its replication group. The group would not get its writes, and can elect
    another primary at any time.
    """
    return f"{server.key} runs outside its group, which would not get its writes" if server.is_outside_group else ""


def _why_it_may_write(member: Instance, situation: Situation) -> str:
    """Return the evidence that a server may accept writes, or "" if there is none.

    A responding server is judged by its probe. An unreachable server is a possible writer if it may have been promoted,
    or if its last probe did not show `read_only`. The unreachable failed primary is a possible writer until it is
    fenced.
    """
    if member.responds:
        if member.read_only is None:
            return "is not known to be read-only"
        if member.stalled and not member.read_only:
            return "" if member.key == situation.failed and situation.is_fenced else "is writable when its disk works"
        return "is writable" if member.takes_writes else ""
    if member.key in situation.maybe_promoted:
        return "does not respond, and may have been promoted"
    if member.key != situation.failed:
        return "" if member.read_only else "does not respond, and is not known to be read-only"
    if situation.is_fenced:
        return ""
    if situation.refused_fence:
        return f"is alive and cannot be made read-only ({member.reading.error})"
    required = ", and the policy requires a fence, which has not succeeded" if situation.policy.fence_required else ""
    return f"may still be writable ({member.reading.error}){required}"


def _find_waiver(server: Instance, target: InstanceKey | None, situation: Situation) -> Waiver | None:
    """Return the exception that lets `target` become writable although `server` may accept writes; None = none."""
    role, state = situation.cluster.role_and_state(server)
    if server.key == situation.failed:
        return _find_waiver_for_failed(state, situation)
    match role, state:
        case _, State.SILENT | State.UNREAD if server.key in situation.maybe_promoted:
            return Waiver.ENDED_CANDIDATE if _is_replaceable_candidate(server, target, situation) else None
        case _ if server.key in situation.maybe_promoted:
            return None
        case _ if server.group is not None and server.group.name:
            return Waiver.GROUP_MEMBER
        case Role.REPLICA | Role.LEFT, _ if _is_unrelated(server, situation):
            return Waiver.UNRELATED_SERVER
        case _, State.SILENT | State.UNREAD:
            return _find_waiver_for_unreachable(server, role, situation)
        case Role.DEPOSED | Role.FENCED | Role.DIVERGED | Role.COPYING, _ if server.stalled and server.tx_read_only:
            return Waiver.STALLED_PRIMARY
        case _ if target is None and _is_co_primary(server, situation):
            return Waiver.CO_PRIMARY  # The failover of a pair keeps this one as its primary.
        case _ if _is_busy_replica(server, situation):
            return Waiver.BUSY_REPLICA
        case _ if server.sources and server.key in situation.cluster.hands_off:
            return Waiver.OVERRIDE
    return None


def _find_waiver_for_failed(state: State, situation: Situation) -> Waiver | None:
    """Return the exception for the failed primary itself, or None. `fence_required` rules out every exception."""
    match state:
        case _ if situation.policy.fence_required:
            return None
        case _ if situation.is_forced:
            return Waiver.OVERRIDE
        case _ if situation.kind.counts_as_promotion and situation.is_locked_out:
            return Waiver.STALLED_PRIMARY
        case State.SILENT | State.UNREAD if situation.kind.counts_as_promotion and not situation.refused_fence:
            return Waiver.FAILED_PRIMARY
    return None


def _find_waiver_for_unreachable(server: Instance, role: Role | None, situation: Situation) -> Waiver | None:
    """Return the exception for an unreachable server other than the failed primary, or None.

    A server that may have been promoted, and has not been replaced since, needs a forced failover.
    """
    if role not in CONTENDERS and not _was_seen_as_primary(server, situation):
        return Waiver.SILENT_REPLICA
    if role is None or role in REPLACED:
        return Waiver.FORMER_PRIMARY
    return Waiver.OVERRIDE if situation.is_forced else None


def _is_replaceable_candidate(candidate: Instance, target: InstanceKey | None, situation: Situation) -> bool:
    """Return whether a failover may give up a candidate that it may have promoted, and whose process has ended.

    That candidate may have taken writes, so the policy must put availability first. The old primary is never reopened
    in its place.
    """
    prefers_availability = (
        situation.policy.loss_rule is LossRule.AVAILABILITY_FIRST and not situation.policy.fence_required
    )
    return prefers_availability and candidate.key in situation.ended and target != situation.failed


def _is_co_primary(server: Instance, situation: Situation) -> bool:
    is_demoted = situation.steps_on(situation.primary, StepKind.DEMOTE)  # That channel does not make a pair.
    return situation.failed in server.sources and server.key in situation.primary.sources and not is_demoted


def _is_busy_replica(server: Instance, situation: Situation) -> bool:
    """Return whether `read_only` could not be set on a replica: it waits behind an applier with a long statement."""
    attempts = situation.steps_on(server, StepKind.MAKE_READ_ONLY)
    return any(step.state is StepState.FAILED for step in attempts) and not situation.acts_as_primary(server)


def _is_unrelated(server: Instance, situation: Situation) -> bool:
    """Return whether a server, as last read, is a new installation at the address of a replica, outside the topology.

    Such a server shares no GTID with the primary, so unlike a restored backup it cannot be a second primary of this
    cluster. This can be proven only on MySQL with GTIDs.
    """
    member = situation.cluster.member_at(server.key)
    if member is None or member.role not in (Role.REPLICA, Role.LEFT) or member.instance is not None:
        return False
    if server.allows_anonymous or server.channels or situation.snapshot.direct_replicas(server.key):
        return False
    primary_gtids = situation.primary.executed_gtids
    return bool(primary_gtids.uuids()) and not server.executed_gtids & primary_gtids


def _was_seen_as_primary(server: Instance, situation: Situation) -> bool:
    return server.read_only is not None and situation.acts_as_primary(server)
