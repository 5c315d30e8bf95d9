"""Hooks: their configuration, the data they receive, and which of them a recovery still has to call. Pure.

    before anything is changed    PRE_GRACEFUL_TAKEOVER (switchover), PRE_FAILOVER
    after PUBLISH, in parallel    POST_TAKE_PRIMARY, all at once
    before it ends                POST_PRIMARY_FAILOVER or POST_INTERMEDIATE_FAILOVER, POST_FAILOVER,
                                  POST_GRACEFUL_TAKEOVER (switchover); or POST_UNSUCCESSFUL_FAILOVER

A hook is done once a step of it succeeded, or has failed in all attempts. A step with an unknown result, or one that a
leadership transfer prevented, does not count: the hook is called again, with the same idempotency key.

Each value has a variable `PRIMACY_…` and, if orchestrator has it too, orchestrator's `ORC_…`, so that existing scripts
keep working. An unknown value has no variable, and its placeholder is not replaced.
"""

from __future__ import annotations

import enum
import uuid
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.plan import Loss
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.shared.mysql.gtid import abbreviated
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

MAX_TIMEOUT: Final = timedelta(days=1)
"""Longest timeout of an attempt."""
_MAX_HOLD: Final = timedelta(seconds=30)
"""The limit of consensus. A hook may outlast its hold: unlike a statement, it is stopped when the lease is lost."""
DEFAULT_TIMEOUT: Final = timedelta(seconds=10)
DEFAULT_ATTEMPTS: Final = 3
MAX_ATTEMPTS: Final = 10
_PAUSE: Final = timedelta(seconds=1)
_MAX_PAUSE: Final = timedelta(seconds=3)
_SPARE: Final = timedelta(seconds=1)


class HookPoint(enum.Enum):
    """When a hook is called; the points of `hook.proto`."""

    ON_FAILURE_DETECTION = "on_failure_detection"
    PRE_GRACEFUL_TAKEOVER = "pre_graceful_takeover"
    PRE_FAILOVER = "pre_failover"
    POST_PRIMARY_FAILOVER = "post_primary_failover"
    POST_INTERMEDIATE_FAILOVER = "post_intermediate_failover"
    POST_FAILOVER = "post_failover"
    POST_UNSUCCESSFUL_FAILOVER = "post_unsuccessful_failover"
    POST_GRACEFUL_TAKEOVER = "post_graceful_takeover"
    POST_TAKE_PRIMARY = "post_take_primary"
    FENCE = "fence"
    REBUILD = "rebuild"

    @property
    def before(self) -> bool:
        """Whether it is called before any change, so that a failure can prevent all changes."""
        return self in (HookPoint.ON_FAILURE_DETECTION, HookPoint.PRE_GRACEFUL_TAKEOVER, HookPoint.PRE_FAILOVER)


class OnFailure(enum.Enum):
    """The effect of a failed hook; as in `hook.proto`."""

    ABORT = "abort"
    WARN = "warn"
    RETRY = "retry"


@dataclass(frozen=True, slots=True)
class RunProgram:
    """A program with its arguments, and additional environment variables."""

    argv: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CallService:
    """A `HookService` at `host:port`."""

    endpoint: str


@dataclass(frozen=True, slots=True)
class PostEvent:
    """A URL that the event is posted to."""

    url: str
    headers: Mapping[str, str] = field(default_factory=dict)


Action = RunProgram | CallService | PostEvent


@dataclass(frozen=True, slots=True)
class Hook:
    """A configured hook; see `hook.proto` for the meaning of each field.

    Attributes:
        on_failure: None = the default of its point.
        attempts: Maximum number of attempts, if a failure is retried.
    """

    point: HookPoint
    name: str
    action: Action
    timeout: timedelta = DEFAULT_TIMEOUT
    on_failure: OnFailure | None = None
    background: bool = False
    attempts: int = DEFAULT_ATTEMPTS
    check: RunProgram | None = None

    @property
    def subject(self) -> str:
        """Its name in the steps of the journal."""
        return f"{self.point.value}/{self.name}"

    @property
    def max_attempts(self) -> int:
        """Maximum number of attempts until its failure counts."""
        return self.attempts if self.on_failure is OnFailure.RETRY else 1

    @property
    def aborts(self) -> bool:
        if self.background:
            return False
        return self.point.before if self.on_failure in (None, OnFailure.RETRY) else self.on_failure is OnFailure.ABORT

    def pause_before(self, attempt: int) -> timedelta:
        """Return the pause before an attempt, 1-based."""
        return min(_PAUSE * (attempt - 1), _MAX_PAUSE)

    def hold(self, attempt: int) -> timedelta:
        """Return the hold of an attempt: its pause, its timeout and a margin, as far as consensus allows."""
        return min(self.pause_before(attempt) + self.timeout + _SPARE, _MAX_HOLD)

    def idempotency_key(self, recovery_id: str) -> str:
        """Return a UUID that is the same for all attempts in one recovery, even under different leaders."""
        return str(uuid.uuid5(uuid.UUID(recovery_id), self.subject))


@dataclass(frozen=True, slots=True)
class Hooks:
    """All configured hooks of a node.

    Attributes:
        hooks: The hooks of one point are in their order.
        detection_may_veto: A failed detection hook blocks the recovery.
    """

    hooks: tuple[Hook, ...] = ()
    detection_may_veto: bool = False

    def at(self, point: HookPoint) -> tuple[Hook, ...]:
        return tuple(hook for hook in self.hooks if hook.point is point)

    def only(self, point: HookPoint) -> Hooks:
        """Return the hooks of one point, without all others."""
        return replace(self, hooks=self.at(point))


NO_HOOKS: Final = Hooks()


_COMMANDS: Final = {
    RecoveryKind.FORCED_FAILOVER: "force-master-failover",
    RecoveryKind.FORCED_TAKEOVER: "force-master-takeover",
    RecoveryKind.SWITCHOVER: "graceful-master-takeover",
}
_TYPES: Final = {
    RecoveryKind.DEAD_CO_PRIMARY: "co-master",
    RecoveryKind.DEAD_INTERMEDIATE: "intermediate-master",
    RecoveryKind.DEAD_GROUP_MEMBER: "group-member",
}
_PRIMARY: Final = "master"
_MAX_VALUE: Final = 100_000
"""Maximum length of a variable: Linux starts no program with a variable of more than 128 KB."""


@dataclass(frozen=True, slots=True)
class HookFacts:
    """The data for a hook, except values that are known only at the time of the call.

    Attributes:
        recovery: The recovery; for a detection, a placeholder without an ID.
        cluster_name: `host:port` of the primary of its cluster, which is what orchestrator calls a cluster.
        replicas: Replicas of the failed instance at the start of the recovery.
        automatic: The cluster is recovered automatically.
    """

    recovery: Recovery
    cluster_name: str = ""
    cluster_domain: str = ""
    description: str = ""
    replicas: tuple[InstanceKey, ...] = ()
    downtimed: bool = False
    automatic: bool = False
    repairs_intermediates: bool = False
    successor_alias: str = ""

    @property
    def instance_type(self) -> str:
        """Orchestrator's name for the role of the failed instance."""
        return _TYPES.get(self.recovery.kind, _PRIMARY)

    @property
    def command(self) -> str:
        """Orchestrator's name of the requested command; empty: an automatic recovery."""
        return _COMMANDS.get(self.recovery.kind, "")

    @property
    def failure_type(self) -> str:
        """Orchestrator's name of the finding; like orchestrator, `DeadMaster` for every requested promotion."""
        return FindingKind.DEAD_PRIMARY.orchestrator_code if self.command else self.recovery.orchestrator_code

    @property
    def loss(self) -> Loss | None:
        return self.recovery.loss

    @property
    def successor(self) -> InstanceKey | None:
        return self.recovery.successor

    @property
    def donor(self) -> InstanceKey | None:
        copy = self.recovery.last_step(StepKind.COPY)
        return None if copy is None else copy.source


@dataclass(frozen=True, slots=True)
class _Fact:
    name: str
    value: Callable[[HookFacts], object]
    orchestrator: str
    placeholders: tuple[str, ...]

    def text(self, facts: HookFacts) -> str | None:
        value = self.value(facts)
        if value is None:
            return None
        return str(value).lower() if isinstance(value, bool) else str(value)


def _keys(keys: tuple[InstanceKey, ...]) -> str:
    return ",".join(str(key) for key in keys)


def _position(facts: HookFacts) -> str | None:
    """Return the position at which the new primary's own writes begin; read only without GTID."""
    position = facts.recovery.promotion_position
    return None if position is None else f"{position.successor.file}:{position.successor.position}"


def _fact(name: str, value: Callable[[HookFacts], object], orchestrator: str = "", *placeholders: str) -> _Fact:
    return _Fact(name, value, orchestrator, placeholders)


_FACTS: Final = (
    _fact("FAILURE_TYPE", lambda f: f.failure_type, "FAILURE_TYPE", "failureType"),
    _fact("INSTANCE_TYPE", lambda f: f.instance_type, "INSTANCE_TYPE", "instanceType"),
    _fact("IS_PRIMARY", lambda f: f.instance_type == _PRIMARY, "IS_MASTER", "isMaster"),
    _fact("IS_CO_PRIMARY", lambda f: f.instance_type == "co-master", "IS_CO_MASTER", "isCoMaster"),
    _fact("FAILURE_DESCRIPTION", lambda f: f.description, "FAILURE_DESCRIPTION", "failureDescription"),
    _fact("COMMAND", lambda f: f.command, "COMMAND", "command"),
    _fact("FAILED_HOST", lambda f: f.recovery.failed.host, "FAILED_HOST", "failedHost"),
    _fact("FAILED_PORT", lambda f: f.recovery.failed.port, "FAILED_PORT", "failedPort"),
    _fact("CLUSTER_NAME", lambda f: f.cluster_name, "FAILURE_CLUSTER", "failureCluster"),
    _fact("CLUSTER_ALIAS", lambda f: f.recovery.cluster_alias, "FAILURE_CLUSTER_ALIAS", "failureClusterAlias"),
    _fact("CLUSTER_DOMAIN", lambda f: f.cluster_domain, "FAILURE_CLUSTER_DOMAIN", "failureClusterDomain"),
    _fact("CLUSTER_ID", lambda f: f.recovery.cluster_id),
    _fact("REPLICA_COUNT", lambda f: len(f.replicas), "COUNT_REPLICAS", "countReplicas", "countSlaves"),
    _fact("REPLICAS", lambda f: _keys(f.replicas), "REPLICA_HOSTS", "replicaHosts", "slaveHosts"),
    _fact("DOWNTIMED", lambda f: f.downtimed, "IS_DOWNTIMED", "isDowntimed"),
    _fact("AUTOMATIC", lambda f: f.automatic, "AUTO_MASTER_RECOVERY", "autoMasterRecovery"),
    _fact(
        "AUTOMATIC_INTERMEDIATE",
        lambda f: f.automatic or f.repairs_intermediates,
        "AUTO_INTERMEDIATE_MASTER_RECOVERY",
        "autoIntermediateMasterRecovery",
    ),
    _fact("NODE", lambda f: f.recovery.node, "ORCHESTRATOR_HOST", "orchestratorHost"),
    _fact("RECOVERY_UID", lambda f: f.recovery.recovery_id, "RECOVERY_UID", "recoveryUID"),
    _fact("RECOVERY_KIND", lambda f: f.recovery.kind.value),
    _fact("SUCCESSFUL", lambda f: f.recovery.state.succeeded, "IS_SUCCESSFUL", "isSuccessful"),
    _fact("LOST_REPLICAS", lambda f: _keys(f.recovery.lost_replicas), "LOST_REPLICAS", "lostReplicas", "lostSlaves"),
    _fact("LOST_REPLICA_COUNT", lambda f: len(f.recovery.lost_replicas), "", "countLostReplicas"),
    _fact("SUCCESSOR_HOST", lambda f: f.successor and f.successor.host, "SUCCESSOR_HOST", "successorHost"),
    _fact("SUCCESSOR_PORT", lambda f: f.successor and f.successor.port, "SUCCESSOR_PORT", "successorPort"),
    _fact("SUCCESSOR_ALIAS", lambda f: f.successor_alias or None, "SUCCESSOR_ALIAS", "successorAlias"),
    _fact("SUCCESSOR_POSITION", _position, "SUCCESSOR_BINLOG_COORDINATES", "successorBinlogCoordinates"),
    _fact("DONOR_HOST", lambda f: f.donor and f.donor.host),
    _fact("DONOR_PORT", lambda f: f.donor and f.donor.port),
    _fact("EPOCH", lambda f: f.recovery.epoch),
    _fact("FENCING_TOKEN", lambda f: f.recovery.fencing_token),
    _fact("LOSS", lambda f: None if f.loss is None else f.loss.state.value),
    _fact("LOSS_GTID_SET", lambda f: None if f.loss is None else f.loss.gtid_set),
    _fact("ERROR", lambda f: f.recovery.error),
)
PLACEHOLDERS: Final = frozenset(f"{{{name}}}" for fact in _FACTS for name in fact.placeholders)
"""The placeholders that are allowed as arguments."""


def environment_of(facts: HookFacts) -> dict[str, str]:
    variables: dict[str, str] = {}
    for fact in _FACTS:
        value = fact.text(facts)
        if value is not None:
            value = abbreviated(value, _MAX_VALUE)
            variables[f"PRIMACY_{fact.name}"] = value
            if fact.orchestrator:
                variables[f"ORC_{fact.orchestrator}"] = value
    return variables


def substituted(argv: tuple[str, ...], facts: HookFacts) -> tuple[str, ...]:
    """Return arguments with their placeholders replaced; unknown values stay unreplaced.

    Leading dashes of a value are removed: names come from servers, and a program would treat `--output=…` as an option.
    """
    values = {f"{{{name}}}": fact.text(facts) for fact in _FACTS for name in fact.placeholders}
    replaced = (values.get(argument) for argument in argv)
    return tuple(
        argument if value is None else value.lstrip("-") for argument, value in zip(argv, replaced, strict=True)
    )


@dataclass(frozen=True, slots=True)
class HookCall:
    """The hook to call, and the number of the attempt.

    Attributes:
        idempotency_key: UUID; the same for all attempts.
        attempt: 1-based.
    """

    hook: Hook
    facts: HookFacts
    idempotency_key: str
    attempt: int = 1


_LINES: Final = 5
_MAX_OUTPUT_TEXT: Final = 400


@dataclass(frozen=True, slots=True)
class HookOutcome:
    """The result of a call.

    Attributes:
        text: Its answer, shortened for the journal.
    """

    succeeded: bool
    text: str


def last_lines(output: bytes) -> str:
    """Return the last lines of an output, joined and shortened; empty if there are none."""
    lines = [line.strip() for line in output.decode(errors="replace").splitlines() if line.strip()]
    text = " | ".join("".join(character for character in line if character.isprintable()) for line in lines[-_LINES:])
    return text if len(text) <= _MAX_OUTPUT_TEXT else f"…{text[-_MAX_OUTPUT_TEXT:]}"


_FAILOVER: Final = (HookPoint.PRE_FAILOVER,)
_PROMOTED: Final = (HookPoint.POST_PRIMARY_FAILOVER, HookPoint.POST_FAILOVER)
_MOVED: Final = (HookPoint.POST_INTERMEDIATE_FAILOVER, HookPoint.POST_FAILOVER)
_ANY: Final = (HookPoint.POST_FAILOVER,)

Points = tuple[HookPoint, ...]
_POINTS: Final[Mapping[RecoveryKind, tuple[Points, Points]]] = {
    RecoveryKind.DEAD_PRIMARY: (_FAILOVER, _PROMOTED),
    RecoveryKind.DEAD_CO_PRIMARY: (_FAILOVER, _PROMOTED),
    RecoveryKind.FORCED_FAILOVER: (_FAILOVER, _PROMOTED),
    RecoveryKind.FORCED_TAKEOVER: (_FAILOVER, _PROMOTED),
    RecoveryKind.SWITCHOVER: (
        (HookPoint.PRE_GRACEFUL_TAKEOVER, HookPoint.PRE_FAILOVER),
        (*_PROMOTED, HookPoint.POST_GRACEFUL_TAKEOVER),
    ),
    RecoveryKind.DEAD_INTERMEDIATE: (_FAILOVER, _MOVED),
    RecoveryKind.DEAD_GROUP_MEMBER: (_FAILOVER, _MOVED),
    RecoveryKind.READ_ONLY_PRIMARY: (_FAILOVER, _ANY),
}
"""Hook points before and, if it succeeded, after a recovery; other kinds call no hooks."""


@dataclass(frozen=True, slots=True)
class Due:
    """A hook to call, with the number of the attempt."""

    hook: Hook
    attempt: int


def hooks_before(hooks: Hooks, kind: RecoveryKind) -> tuple[Hook, ...]:
    """Return the hooks to call before a recovery changes anything, in order."""
    before, _ = _POINTS.get(kind, ((), ()))
    return tuple(hook for point in before for hook in hooks.at(point))


def parallel_hooks(hooks: Hooks, kind: RecoveryKind) -> tuple[Hook, ...]:
    """Return the hooks to call once a replica has replaced its source."""
    return hooks.at(HookPoint.POST_TAKE_PRIMARY) if kind in _POINTS else ()


def hooks_after(hooks: Hooks, kind: RecoveryKind, *, succeeded: bool) -> tuple[Hook, ...]:
    """Return the hooks to call before a recovery with a known result ends, in order."""
    if kind not in _POINTS:
        return ()
    _, after = _POINTS[kind]
    points = after if succeeded else (HookPoint.POST_UNSUCCESSFUL_FAILOVER,)
    return tuple(hook for point in points for hook in hooks.at(point))


def due(hooks: Iterable[Hook], steps: Iterable[Step]) -> tuple[Due, ...]:
    """Return the hooks that are not done, in order, without the running ones.

    If a hook fails and aborts, the later hooks of its point are skipped.
    """
    history = [step for step in steps if step.kind is StepKind.HOOK]
    aborted: set[HookPoint] = set()
    due_hooks = []
    for hook in hooks:
        own = [step.state for step in history if step.subject == hook.subject]
        failures = own.count(StepState.FAILED)
        if failures >= hook.max_attempts and hook.aborts:
            aborted.add(hook.point)
        over = StepState.DONE in own or failures >= hook.max_attempts
        if not over and StepState.RUNNING not in own and hook.point not in aborted:
            due_hooks.append(Due(hook, failures + 1))
    return tuple(due_hooks)


def aborted_by(hooks: Iterable[Hook], steps: Iterable[Step]) -> Step | None:
    """Return the last step of a hook whose failure aborts the recovery."""
    history = [step for step in steps if step.kind is StepKind.HOOK and step.state is StepState.FAILED]
    for hook in hooks:
        failures = [step for step in history if step.subject == hook.subject]
        if hook.aborts and len(failures) >= hook.max_attempts:
            return failures[-1]
    return None
