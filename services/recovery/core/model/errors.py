"""Errors of recovery: one class for each case that a caller handles differently."""

from dataclasses import dataclass, field

from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.plan import PlanRefusal
from services.shared.advice.advice import NO_ADVICE, Advice
from services.shared.runtime.errors import DomainError
from services.shared.topology.gtid import abbreviated


@dataclass
class NoActionableFinding(DomainError):
    """Analysis has no finding with a possible recovery for this instance, or the instance is no longer the primary."""

    instance: str
    problem: str = "no failure is confirmed"

    def __str__(self) -> str:
        return f"{self.instance} has no actionable finding: {self.problem}"


@dataclass
class NoPromotionCandidate(DomainError):
    """No replica may be promoted, or no server can take over the replicas."""

    instance: str
    reason: str
    refusals: dict[str, str] = field(default_factory=dict)
    """The reason for each replica, by endpoint."""

    def __str__(self) -> str:
        return f"{self.instance} cannot be recovered: {self.reason}"

    def facts(self) -> dict[str, str]:
        return {"instance": self.instance, **self.refusals}


@dataclass
class PlanRefused(DomainError):
    """The request is impossible in the current state; nothing was started.

    Attributes:
        refusals: The reason for each replica, by endpoint.
    """

    instance: str
    refusal: PlanRefusal
    reason: str
    refusals: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.reason

    def facts(self) -> dict[str, str]:
        return {"instance": self.instance, "refusal": self.refusal.name}


@dataclass
class GoalReached(DomainError):
    """A requested recovery is not needed, as `state` says. For a client, that is a success."""

    instance: str
    state: str

    def __str__(self) -> str:
        return self.state


@dataclass
class RequestRefused(DomainError):
    """A request is refused. Only the caller gets the advice, because it is valid only at that moment."""

    reason: str
    advice: Advice = NO_ADVICE

    def __str__(self) -> str:
        return f"{self.reason}: {self.advice.text}" if self.advice else self.reason

    def facts(self) -> dict[str, str]:
        return {"reason": self.reason}


@dataclass
class DeclarationRefused(RequestRefused):
    """The servers contradict what an operator declares about a cluster."""


@dataclass
class EventsExpired(DomainError):
    """This node no longer has all events after a resume token."""

    def __str__(self) -> str:
        return "some events since resume_token are no longer kept; watch without it, then call ListRecoveries"


@dataclass
class IncidentUnknown(DomainError):
    """There is no incident with this id."""

    incident_id: str

    def __str__(self) -> str:
        return f"there is no incident {self.incident_id}"


@dataclass
class RouterUnknown(DomainError):
    """No gateway knows a router with this name."""

    name: str

    def __str__(self) -> str:
        return f"no gateway knows a router {self.name}"


@dataclass
class WorkRefused(RequestRefused):
    """Planned work cannot begin or continue."""


@dataclass
class LossNotAccepted(DomainError):
    """A server was not recorded as the primary, because it lacks transactions of other members.

    Attributes:
        abandoned: The missing GTID set, by the endpoint of the member that has it. The set is "" if it is unknown.
        stopped: The servers that the request has already made read-only.
    """

    instance: str
    abandoned: dict[str, str]
    stopped: str = ""

    def __str__(self) -> str:
        lacking = ", and ".join(
            f"lacks {abbreviated(gtid_set)} of {holder}" if gtid_set else f"could not be compared with {holder}"
            for holder, gtid_set in self.abandoned.items()
        )
        state = f"{self.stopped} is now read-only" if self.stopped else "nothing was changed"
        return f"{self.instance} {lacking}; {state}; --accept-loss gives up these transactions"

    def facts(self) -> dict[str, str]:
        return {"instance": self.instance}


@dataclass
class TooLateToCancel(DomainError):
    """A recovery cannot be cancelled, because it has ended or can no longer be rolled back."""

    recovery_id: str
    why: str

    def __str__(self) -> str:
        return f"recovery {self.recovery_id} cannot be cancelled: {self.why}"


@dataclass
class RecoveryOpen(DomainError):
    """Another recovery of this cluster is running."""

    cluster_id: str
    recovery_id: str

    def __str__(self) -> str:
        return f"recovery {self.recovery_id} of cluster {self.cluster_id} is running; wait until it has ended"


@dataclass
class AntiFlapping(DomainError):
    """The last promotion in this cluster is too recent for an automatic recovery."""

    cluster_id: str

    def __str__(self) -> str:
        return f"a promotion in cluster {self.cluster_id} ended within the block period; start the recovery by hand"


@dataclass
class RecoveryForbidden(DomainError):
    """The registry forbids a recovery; consensus checks this when it is registered.

    Attributes:
        blocker: The kind of registry entry that forbids the recovery.
        reason: Who set the entry, and until when.
    """

    blocker: BlockerKind
    reason: str
    advice: Advice = NO_ADVICE

    def __str__(self) -> str:
        return self.reason

    def facts(self) -> dict[str, str]:
        return {"blocker": self.blocker.value}


@dataclass
class ObserveOnly(DomainError):
    """The policy `observe` or `advise` forbids all changes on servers, even on request."""

    policy: str
    source: str
    advice: Advice

    def __str__(self) -> str:
        effect = "no server is changed, not even on request"
        return f"the mode is `{self.policy}`, from {self.source}: {effect}; {self.advice.text}"


class LeaseLost(Exception):
    """The lease no longer allows a statement: stop, and change nothing."""


class HoldOver(LeaseLost):
    """The step's next statement might not end within `Step.hold`, its time limit, so the statement was not sent.

    The lease is still valid: a server that responds slowly ends its own step, not the recovery.
    """


class GivenUp(Exception):
    """The wait was interrupted; completed changes stay, and are rolled back or reported."""
