"""Errors of the consensus API, in addition to those that all services share.

The state machine returns them as results, the same on every member, and never raises them (A2); `app` does. Each
message names the next step for the operator, if there is one.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from services.consensus.core.raft.outputs import ChangeBlocker, TransferOutcome
from services.shared.runtime.errors import DomainError, InvalidField, NotLeader


@dataclass
class MemberDoesNotLead(NotLeader):
    """Another member leads; its recovery service is at `recovery_endpoint`, empty = not known."""

    recovery_endpoint: str = ""


@dataclass
class LeaseHeld(DomainError):
    """Another session holds the lease."""

    name: str
    member_id: int
    session_id: str
    fencing_token: int

    def __str__(self) -> str:
        return (
            f"lease {self.name} is held by session {self.session_id} of member {self.member_id} "
            f"with fencing token {self.fencing_token}; it ends when the session releases it or expires"
        )


@dataclass
class RecoveryOpen(DomainError):
    """The cluster has an open recovery: adopt it, or wait until it has ended."""

    recovery_id: str
    cluster_id: str
    fencing_token: int

    def __str__(self) -> str:
        return f"cluster {self.cluster_id} has open recovery {self.recovery_id} with fencing token {self.fencing_token}"


class Temporary(DomainError):
    """Something blocks a call until `until_ms`, Unix milliseconds of the log's clock."""

    until_ms: int

    @property
    def until(self) -> str:
        """The end as text (RFC 3339)."""
        return datetime.fromtimestamp(self.until_ms / 1000, UTC).isoformat(timespec="milliseconds")

    def facts(self) -> dict[str, str]:
        """Return the attributes, with the end as text."""
        facts = super().facts()
        del facts["until_ms"]
        return {**facts, "until": self.until}


@dataclass
class AntiFlapping(Temporary):
    """A recent successful recovery blocks another one."""

    recovery_id: str
    until_ms: int

    def __str__(self) -> str:
        return f"blocked by recovery {self.recovery_id} until {self.until}"


@dataclass
class RecoveryClosed(DomainError):
    """The recovery has ended and takes no more steps."""

    recovery_id: str

    def __str__(self) -> str:
        return f"recovery {self.recovery_id} is closed"


@dataclass
class StepEnded(DomainError):
    """The step already has an outcome; it cannot start or change again with the same token."""

    recovery_id: str
    number: int

    def __str__(self) -> str:
        return f"step {self.number} of recovery {self.recovery_id} has already ended; use a new number"


@dataclass
class TooManyStops(DomainError):
    """The recovery has the maximum number of recorded stops."""

    recovery_id: str
    limit: int

    def __str__(self) -> str:
        return f"recovery {self.recovery_id} already has the maximum of {self.limit} recorded stops"


@dataclass
class Overloaded(DomainError):
    """The leader has too many uncommitted commands; nothing was written."""

    retry_after_ms: int = 100

    def __str__(self) -> str:
        return "too many uncommitted commands; nothing was written, try again"


@dataclass
class CommandTooLarge(DomainError):
    """The command exceeds the maximum size of a log entry; nothing was written."""

    def __str__(self) -> str:
        return "the request exceeds the maximum size of a log entry; nothing was written"


@dataclass
class OutcomeUnknown(DomainError):
    """The member lost leadership, or the deadline passed, after the command was appended; it may still take effect."""

    retry_after_ms: int = 500

    def __str__(self) -> str:
        return "the outcome is unknown: the command may or may not take effect; repeat it with the same request id"


@dataclass
class HoldOpen(DomainError):
    """A recovery with an older fencing token may still be changing the instance: it has a hold there (F5).

    Attributes:
        recovery_id / step: The step whose statement may still run; its outcome must be recorded before the instance is
            changed again.
        bound_ms: Longest time the statement may run.
    """

    instance: str
    recovery_id: str
    step: int
    fencing_token: int
    bound_ms: int

    def __str__(self) -> str:
        return (
            f"step {self.step} of recovery {self.recovery_id} may still be changing {self.instance} with fencing "
            f"token {self.fencing_token}; wait for its limit of {self.bound_ms} ms or kill its sessions, then record "
            "the outcome of the step"
        )


@dataclass
class Downtimed(Temporary):
    """The failed instance or its cluster is in downtime, which blocks automatic recoveries."""

    scope: str
    owner: str
    reason: str
    until_ms: int

    def __str__(self) -> str:
        return f"{self.scope.removeprefix('instance:')} is in downtime until {self.until} ({self.owner}: {self.reason})"


@dataclass
class Paused(DomainError):
    """The cluster is paused, which blocks automatic recoveries."""

    cluster_id: str
    owner: str
    reason: str

    def __str__(self) -> str:
        return f"cluster {self.cluster_id} is paused ({self.owner}: {self.reason})"


@dataclass
class RecoveriesDisabled(DomainError):
    """Automatic recoveries are disabled for all clusters."""

    owner: str
    reason: str

    def __str__(self) -> str:
        return f"automatic recoveries were disabled by {self.owner}: {self.reason or 'no reason given'}"


@dataclass
class PolicyChanged(DomainError):
    """The policies have changed since the caller checked them; it must check again."""

    newest: int
    offered: int

    def __str__(self) -> str:
        return f"policies changed at log index {self.newest}, after the checked index {self.offered}; check them again"


@dataclass
class IndexNotApplied(DomainError):
    """This member has not applied a log index that the caller has seen on another member."""

    applied: int
    asked: int
    retry_after_ms: int = 100

    def __str__(self) -> str:
        return f"this member has applied log index {self.applied}, not {self.asked}; try again, or ask another member"


_AFTER_BLOCKER: Final = {
    ChangeBlocker.NOT_READY: "the leader was elected just now; try again in a moment",
    ChangeBlocker.CHANGE_OPEN: "another membership change is not committed yet; try again in a moment",
    ChangeBlocker.UNKNOWN_MEMBER: "no member has this id; `primacy node list` lists all ids",
    ChangeBlocker.ALREADY_MEMBER: (
        "another member has this id, name or endpoint, or it is already a voter; see `primacy node list`"
    ),
    ChangeBlocker.NOT_CAUGHT_UP: (
        "the learner lags behind or its store is unhealthy; wait until it has caught up, or force it and risk a pause"
    ),
    ChangeBlocker.QUORUM_AT_RISK: (
        "only a minority of the remaining voters would be in contact; start or reconnect members first, "
        "or force it and risk losing the quorum"
    ),
    ChangeBlocker.LAST_VOTER: "the group would have no voter; add and promote another member first",
    ChangeBlocker.LEADER_ITSELF: "a leader cannot remove itself; transfer leadership first",
    ChangeBlocker.TOO_MANY_VOTERS: "a group has at most seven voters; remove one first, or keep this one as a learner",
    ChangeBlocker.TRANSFER_RUNNING: "a leadership transfer is in progress; try again in a moment",
}


@dataclass
class ChangeBlocked(DomainError):
    """The membership cannot be changed as requested now; nothing was written."""

    blocker: ChangeBlocker

    def __str__(self) -> str:
        return f"the change is blocked ({self.blocker.name}): {_AFTER_BLOCKER[self.blocker]}"

    def facts(self) -> dict[str, str]:
        """Return the name of the blocker."""
        return {"blocker": self.blocker.name}


@dataclass
class MembersChanged(DomainError):
    """The configuration is not the one that the caller has read; `configuration_index` is the current one."""

    configuration_index: int

    def __str__(self) -> str:
        return "the members have changed since they were read, so nothing was written; read them again"


_AFTER_TRANSFER: Final = {
    TransferOutcome.NO_TARGET: (
        "no member can take over: it must be ready and caught up, with a healthy store and a preference above 0; "
        "see `primacy node status`"
    ),
    TransferOutcome.UNFIT_TARGET: "that member is not a voter, is the leader, or has an unhealthy store; choose one",
    TransferOutcome.ALREADY_RUNNING: "another transfer is in progress; wait until it has ended",
    TransferOutcome.NOT_DRAINED: (
        "a recovery did not finish its running step in time; wait for it, or force the transfer"
    ),
    TransferOutcome.READY_AGAIN: "the recovery service of the leader responds again",
    TransferOutcome.NOT_CAUGHT_UP: "the target did not catch up in time; try again when it lags less",
    TransferOutcome.NO_SUCCESSOR: "the target did not take over; an election follows",
    TransferOutcome.LOST: "the leader lost leadership during the transfer; an election follows",
}


@dataclass
class TransferRefused(DomainError):
    """Leadership was not transferred as requested."""

    outcome: TransferOutcome

    def __str__(self) -> str:
        return f"leadership was not transferred ({self.outcome.name}): {_AFTER_TRANSFER[self.outcome]}"

    def facts(self) -> dict[str, str]:
        """Return the name of the outcome."""
        return {"outcome": self.outcome.name}


@dataclass
class VersionNotSupported(DomainError):
    """The group version cannot be activated; `newest` is the newest that every voter is known to support."""

    version: int
    newest: int
    present: int

    def __str__(self) -> str:
        if self.version < self.present:
            return f"the group uses version {self.present} and cannot go back to {self.version}"
        return (
            f"not every voter supports version {self.version}; the newest common one is {self.newest}: "
            "upgrade all voters, and check that they are in contact"
        )


@dataclass
class Contradiction(InvalidField):
    """A value contradicts another one, in the same request or in the registry."""


@dataclass
class KeyRefused(DomainError):
    """A key cannot get a certificate, or cannot be revoked."""

    key_id: str
    problem: str

    def __str__(self) -> str:
        return f"the key {self.key_id[:12]} is refused: {self.problem}"


@dataclass
class ItemUnknown(DomainError):
    """The registry has no item of this kind and key."""

    kind: str
    key: str

    def __str__(self) -> str:
        return f"there is no {self.kind.replace('_', ' ')} for {self.key.removeprefix('instance:')}"


@dataclass
class ItemChanged(DomainError):
    """The item is not the one that the caller has read; `etag` is the current one, `0` = there is no item."""

    kind: str
    key: str
    etag: str

    def __str__(self) -> str:
        item = f"the {self.kind.replace('_', ' ')} for {self.key.removeprefix('instance:')}"
        return f"{item} has changed since it was read, so nothing was written; read it again"


@dataclass
class RegistryFull(DomainError):
    """The registry has the maximum number of items of a kind."""

    kind: str
    limit: int

    def __str__(self) -> str:
        return f"the registry already has {self.limit} items of the kind {self.kind}, which is the limit; delete some"


@dataclass
class AliasTaken(DomainError):
    """Another cluster has this alias."""

    alias: str
    cluster_id: str

    def __str__(self) -> str:
        return f"alias {self.alias} is that of cluster {self.cluster_id}"
