"""Errors that all services share, as exceptions with their details as attributes.

Each service adds its own classes in its core: one for each case that a caller handles differently.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


class DomainError(Exception):
    """A call failed for a reason that is reported to the caller.

    Subclasses are dataclasses. `str()` is the message for people: it says what happened, to which object, and what to
    do next. It never contains a secret.
    """

    def facts(self) -> dict[str, str]:
        """Return the details by name, for `ErrorInfo.metadata`."""
        fields: dict[str, object] = getattr(self, "__dataclass_fields__", {})
        return {name: str(getattr(self, name)) for name in fields}


@dataclass
class InvalidField(DomainError):
    """A field of a request is invalid; `field` is its path in the proto (`policy.mode`).

    Attributes:
        further: Paths and problems of the other invalid fields of the request.
    """

    field: str
    problem: str
    further: tuple[tuple[str, str], ...] = ()

    @property
    def violations(self) -> tuple[tuple[str, str], ...]:
        """Paths and problems of all invalid fields."""
        return (self.field, self.problem), *self.further

    def facts(self) -> dict[str, str]:
        """Return the first field and its problem; `BadRequest` has all of them."""
        return {"field": self.field, "problem": self.problem}

    def __str__(self) -> str:
        return "; ".join(f"{field}: {problem}" for field, problem in self.violations)


def parse_all(**parsers: Callable[[], Any]) -> dict[str, Any]:
    """Return the results of the parsers by name, or raise one `InvalidField` with the violations of all, in order."""
    values: dict[str, Any] = {}
    violations: list[tuple[str, str]] = []
    for name, parse in parsers.items():
        try:
            values[name] = parse()
        except InvalidField as error:
            violations += error.violations
    if violations:
        raise InvalidField(*violations[0], tuple(violations[1:]))
    return values


@dataclass
class InstanceUnknown(DomainError):
    """There is no known instance at this endpoint."""

    instance: str

    def __str__(self) -> str:
        return f"unknown instance {self.instance}; discover it first"


@dataclass
class ClusterUnknown(DomainError):
    """There is no known cluster with this id or alias."""

    cluster: str

    def __str__(self) -> str:
        return f"unknown cluster {self.cluster}; use its id, its exact alias or the endpoint of a member"


@dataclass
class AmbiguousCluster(DomainError):
    """More than one cluster has this alias."""

    alias: str
    cluster_ids: str

    def __str__(self) -> str:
        return f"several clusters have the alias {self.alias}: {self.cluster_ids}; use an id"


@dataclass
class RecoveryUnknown(DomainError):
    """There is no recovery with this id."""

    recovery_id: str

    def __str__(self) -> str:
        return f"there is no recovery {self.recovery_id}; `primacy history` lists them"


@dataclass
class NotLeader(DomainError):
    """This node does not lead the group, so it must not act; `endpoint` is that of the leader, empty = not known."""

    leader: str
    endpoint: str

    def __str__(self) -> str:
        where = f" at {self.endpoint}" if self.endpoint else ""
        return f"this node is not the leader; call {self.leader}{where} instead"


@dataclass
class NoLeader(DomainError):
    """There is no leader at the moment: an election is in progress, or there is no quorum."""

    retry_after_ms: int = 500

    def __str__(self) -> str:
        return "the group has no leader at the moment; try again, and check `primacy status` if this persists"


@dataclass
class StaleFencingToken(DomainError):
    """A newer lease has been granted, so the given fencing token is no longer valid."""

    newest: int
    offered: int

    def __str__(self) -> str:
        return f"fencing token {self.offered} is older than {self.newest}; start again instead of retrying"


@dataclass
class DependencyUnavailable(DomainError):
    """A service (with its endpoint) or a store that this service needs is not available; `problem` has no secrets."""

    dependency: str
    problem: str

    def __str__(self) -> str:
        return f"{self.dependency} is not available: {self.problem}"


class ClockStepped(DependencyUnavailable):
    """A stream must be read again from its start, although nothing has failed."""

    def __init__(self, name: str) -> None:
        super().__init__(name, "the clock of this host was stepped")


@dataclass
class WatcherTooSlow(DomainError):
    """A client did not read its stream fast enough, so the stream was closed."""

    pending: int

    def __str__(self) -> str:
        return f"the stream was closed with {self.pending} unread changes; list, then watch again"


@dataclass
class TooManyStreams(DomainError):
    """A caller, or all callers together, have as many open streams as a port allows."""

    holder: str
    limit: int

    def __str__(self) -> str:
        return f"the limit of {self.limit} open streams for {self.holder} is reached; end some, or use another node"


@dataclass
class RevisionCompacted(DomainError):
    """The revision after which to resume has been deleted."""

    oldest: int

    def __str__(self) -> str:
        return f"changes before revision {self.oldest} were deleted; list, then watch again"


@dataclass
class RecordChanged(DomainError):
    """The record of a cluster has changed since the decision that was based on it."""

    current: int
    expected: int

    def __str__(self) -> str:
        return f"the record of the cluster has version {self.current}, not {self.expected}; nothing was done, try again"


@dataclass
class FleetChanged(DomainError):
    """What is declared about the fleet has changed since a plan was made for it."""

    def __str__(self) -> str:
        return "the fleet or the file has changed since the plan; nothing was changed, review a new plan"


@dataclass
class EpochChanged(DomainError):
    """The primary of a cluster has changed since the caller saw it."""

    current: int
    expected: int

    def __str__(self) -> str:
        return f"the primary has changed: the cluster is in epoch {self.current}, not {self.expected}; nothing was done"


@dataclass
class UpgradeUnfinished(DomainError):
    """A feature needs a newer group version than the active one."""

    feature: str
    required: int
    active: int

    def __str__(self) -> str:
        return (
            f"{self.feature} needs group version {self.required}, and the group uses {self.active}: finish the upgrade"
            " first. The version rises ten minutes after the last upgrade, or with `primacy node raise-version`"
        )


@dataclass
class PlanChanged(DomainError):
    """A request would do or give up more than the plan that its caller has confirmed.

    Attributes:
        news: The sentences about what is new.
        impact: The `Impact` of the new plan. The cores import this module, so it names no generated class.
    """

    news: str
    impact: Any

    def facts(self) -> dict[str, str]:
        return {"headline": self.impact.headline}

    def __str__(self) -> str:
        return f"the plan has changed, so nothing was done. {self.news} Review the new plan before you try again"


@dataclass
class RequestIdReused(DomainError):
    """A request id was used before for a different request."""

    request_id: str

    def __str__(self) -> str:
        return f"request id {self.request_id} was already used for a different request; use a new one"
