"""Single writer: no operation enables writes on a server while another member of its cluster may accept writes. Pure.

`possible_writers` is the only place that decides this. See `docs/concepts/safety.md#single-writer`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass

from services.recovery.core.cluster.situation import Situation
from services.recovery.core.model.step import StepKind, StepState
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Waiver(enum.Enum):
    """The named exceptions; the record of a recovery states each one that it used."""

    FAILED_PRIMARY = "policy allows a promotion without a fence of the failed primary"
    STALLED_PRIMARY = "its waiting commits have lost their clients, and policy does not require a complete fence"
    FORMER_PRIMARY = "it was replaced earlier, and is fenced when it returns"
    ENDED_CANDIDATE = "its process has ended, and policy puts availability first"
    SILENT_REPLICA = "it was never seen writing"
    BUSY_REPLICA = "it is a replica that merely lacks read_only, and setting it has failed"
    CO_PRIMARY = "it is one of an intended pair of co-primaries"
    GROUP_MEMBER = "its Galera cluster or replication group decides where writes are accepted"
    OVERRIDE = "an operator has allowed this"


@dataclass(frozen=True, slots=True)
class Writer:
    """A server that may accept writes; without a waiver, it forbids writes on any other member of its cluster."""

    instance: InstanceKey
    evidence: str
    waiver: Waiver | None

    def __str__(self) -> str:
        return f"{self.instance} {self.evidence}" + (f": {self.waiver.value}" if self.waiver else "")


def possible_writers(situation: Situation, besides: InstanceKey | None) -> list[Writer]:
    """Return the members of a cluster that may accept writes, by endpoint.

    Args:
        besides: The server that is to accept writes; None: it is not chosen yet.
    """
    return [
        Writer(member.key, evidence, _waiver(member, besides, situation))
        for member in situation.servers
        if member.key != besides and (evidence := _why_it_may_write(member, situation))
    ]


def why_second_writer(writers: Iterable[Writer]) -> str:
    """Return why these servers forbid writes on another one, with the remedy; empty if they do not."""
    rivals = "; ".join(str(writer) for writer in writers if writer.waiver is None)
    return (
        rivals
        and f"two servers could accept writes: {rivals};"
        " make that server read-only, or stop it and run `primacy failover`"
    )


def why_never_writable(server: Instance) -> str:
    """Return why a server must not accept writes, whatever the other members report; empty if it may.

    A group elects a primary at any time and without primacy, so no reading shows that this one would stay the only one.
    """
    return f"{server.key} runs outside its group, which would not get its writes" if server.is_outside_group else ""


def _why_it_may_write(member: Instance, situation: Situation) -> str:
    if member.reading.last_check_valid:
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
    required = (
        ", and policy requires a fence (`primacy policy set … --no-fence` lifts that)"
        if situation.policy.fence_required
        else ""
    )
    return f"may still be writable ({member.reading.error}){required}"


def _waiver(member: Instance, target: InstanceKey | None, situation: Situation) -> Waiver | None:
    policy, responds = situation.policy, member.reading.last_check_valid
    if member.key == situation.failed:
        if policy.fence_required:
            return None
        if situation.is_forced:
            return Waiver.OVERRIDE
        if situation.is_locked_out and situation.kind.counts_as_promotion:
            return Waiver.STALLED_PRIMARY
        is_dead = situation.kind.counts_as_promotion and not responds and not situation.refused_fence
        return Waiver.FAILED_PRIMARY if is_dead else None
    if member.key in situation.maybe_promoted:
        available = policy.loss_rule is LossRule.AVAILABILITY_FIRST and not policy.fence_required
        replaceable = available and member.key in situation.ended and target != situation.failed
        return Waiver.ENDED_CANDIDATE if replaceable and not responds else None
    if member.group is not None and member.group.name:
        return Waiver.GROUP_MEMBER
    if responds and member.stalled and member.tx_read_only and member.key in situation.cluster.replaced:
        return Waiver.STALLED_PRIMARY
    if responds:
        in_pair = situation.failed in member.sources and member.key in situation.primary.sources
        is_demoted = situation.steps_on(situation.primary, StepKind.DEMOTE)  # That channel does not make a pair.
        if in_pair and not is_demoted and target is None:  # The failover of a pair keeps this one as its primary.
            return Waiver.CO_PRIMARY
        attempts = situation.steps_on(member, StepKind.MAKE_READ_ONLY)
        if any(step.state is StepState.FAILED for step in attempts) and not situation.acts_as_primary(member):
            return Waiver.BUSY_REPLICA  # The setting waits behind an applier that executes a long statement.
        return Waiver.OVERRIDE if member.sources and member.key in situation.cluster.hands_off else None
    if member.read_only is None or not situation.acts_as_primary(member):
        return Waiver.SILENT_REPLICA
    if situation.cluster.record is None or member.key in situation.cluster.replaced:
        return Waiver.FORMER_PRIMARY
    return Waiver.OVERRIDE if situation.is_forced else None
