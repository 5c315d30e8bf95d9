"""Hooks: their configuration, the data they receive, and which of them a recovery still has to call. Pure.

    before anything is changed    PRE_GRACEFUL_TAKEOVER (switchover), PRE_FAILOVER
    after PUBLISH, in parallel    POST_TAKE_PRIMARY, all at once
    before it ends                POST_PRIMARY_FAILOVER or POST_INTERMEDIATE_FAILOVER, POST_FAILOVER,
                                  POST_GRACEFUL_TAKEOVER (switchover); or POST_UNSUCCESSFUL_FAILOVER

Each call of a hook is a step. A hook is done once a call has succeeded, or all attempts have failed. A call does not
count if its result is unknown, or if a leadership transfer prevented it. The hook is then called again, with the same
idempotency key.

Each value has a variable `PRIMACY_…` and, if orchestrator has it too, orchestrator's `ORC_…`, so that existing scripts
keep working. An unknown value has no variable, and its placeholder is not replaced.
"""

import enum
import uuid
from collections.abc import Callable, Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.recovery.core.model.plan import Loss
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.shared.topology.findings import FindingKind
from services.shared.topology.gtid import abbreviated
from services.shared.topology.key import InstanceKey
from services.shared.wording import without_url_secrets

MAX_TIMEOUT: Final = timedelta(days=1)
"""Longest timeout of an attempt."""
_MAX_HOLD: Final = timedelta(seconds=30)
"""The longest `Step.hold` that consensus allows.

A hook may run for longer, because unlike a statement it is stopped when the lease is lost.
"""
DEFAULT_TIMEOUT: Final = timedelta(seconds=10)
DEFAULT_ATTEMPTS: Final = 3
MAX_ATTEMPTS: Final = 10
_PAUSE_PER_RETRY: Final = timedelta(seconds=1)
_MAX_PAUSE: Final = timedelta(seconds=3)
_HOLD_MARGIN: Final = timedelta(seconds=1)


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
        """Whether hooks at this point run before any change, so that their failure can prevent all changes."""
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
        on_failure: The effect of a failure, or None for the default of the hook's point.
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
        """The hook's name in the steps of the journal."""
        return f"{self.point.value}/{self.name}"

    @property
    def max_attempts(self) -> int:
        """The number of failed attempts after which the hook counts as failed."""
        return self.attempts if self.on_failure is OnFailure.RETRY else 1

    @property
    def aborts(self) -> bool:
        """Whether a failure of the hook aborts the recovery.

        By default, and after its last retry, a hook aborts if its point precedes all changes. A background hook never
        aborts.
        """
        if self.background:
            return False
        return self.point.before if self.on_failure in (None, OnFailure.RETRY) else self.on_failure is OnFailure.ABORT

    def compute_pause(self, attempt: int) -> timedelta:
        """Return the pause before an attempt. The first attempt has the number 1, and no pause."""
        return min(_PAUSE_PER_RETRY * (attempt - 1), _MAX_PAUSE)

    def hold(self, attempt: int) -> timedelta:
        """Return the `Step.hold` for an attempt: the pause, the timeout and a margin, up to the limit of consensus."""
        return min(self.compute_pause(attempt) + self.timeout + _HOLD_MARGIN, _MAX_HOLD)

    def idempotency_key(self, recovery_id: str) -> str:
        """Return a UUID that is the same for all attempts in one recovery, even under different leaders."""
        return str(uuid.uuid5(uuid.UUID(recovery_id), self.subject))


@dataclass(frozen=True, slots=True)
class Hooks:
    """All configured hooks of a node.

    Attributes:
        hooks: All hooks. The hooks of one point are called in this order.
        detection_may_veto: True if a failed detection hook blocks the recovery.
    """

    hooks: tuple[Hook, ...] = ()
    detection_may_veto: bool = False

    def at(self, point: HookPoint) -> tuple[Hook, ...]:
        return tuple(hook for hook in self.hooks if hook.point is point)

    def only(self, point: HookPoint) -> Hooks:
        """Return the hooks of one point, without all others."""
        return replace(self, hooks=self.at(point))


NO_HOOKS: Final = Hooks()


_ORCHESTRATOR_COMMANDS: Final = {
    RecoveryKind.FORCED_FAILOVER: "force-master-failover",
    RecoveryKind.FORCED_TAKEOVER: "force-master-takeover",
    RecoveryKind.SWITCHOVER: "graceful-master-takeover",
}
_ORCHESTRATOR_INSTANCE_TYPES: Final = {
    RecoveryKind.DEAD_CO_PRIMARY: "co-master",
    RecoveryKind.DEAD_INTERMEDIATE: "intermediate-master",
    RecoveryKind.DEAD_GROUP_MEMBER: "group-member",
}
_PRIMARY_TYPE: Final = "master"
_MAX_VALUE_LENGTH: Final = 100_000
"""Maximum length of a variable: Linux starts no program with a variable of more than 128 KB."""


@dataclass(frozen=True, slots=True)
class HookFacts:
    """The data for a hook, except values that are known only at the time of the call.

    Attributes:
        recovery: The recovery; for a detection, a placeholder without an ID.
        cluster_name: `host:port` of the primary of its cluster, which is what orchestrator calls a cluster.
        replicas: Replicas of the failed instance at the start of the recovery.
        automatic: True if the cluster is recovered automatically.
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
        return _ORCHESTRATOR_INSTANCE_TYPES.get(self.recovery.kind, _PRIMARY_TYPE)

    @property
    def command(self) -> str:
        """Orchestrator's name of the requested command, or "" for an automatic recovery."""
        return _ORCHESTRATOR_COMMANDS.get(self.recovery.kind, "")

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
class _HookVariable:
    """A value for hooks, with its `PRIMACY_…` name, its `ORC_…` name, and its placeholders in arguments."""

    name: str
    value: Callable[[HookFacts], object]
    orchestrator: str
    placeholders: tuple[str, ...]

    def format_value(self, facts: HookFacts) -> str | None:
        value = self.value(facts)
        if value is None:
            return None
        return str(value).lower() if isinstance(value, bool) else str(value)


def _join_keys(keys: tuple[InstanceKey, ...]) -> str:
    return ",".join(str(key) for key in keys)


def _format_successor_position(facts: HookFacts) -> str | None:
    """Return the position at which the new primary's own writes begin; read only without GTID."""
    position = facts.recovery.promotion_position
    return None if position is None else f"{position.successor.file}:{position.successor.position}"


def _define_variable(
    name: str, value: Callable[[HookFacts], object], orchestrator: str = "", *placeholders: str
) -> _HookVariable:
    return _HookVariable(name, value, orchestrator, placeholders)


_VARIABLES: Final = (
    _define_variable("FAILURE_TYPE", lambda f: f.failure_type, "FAILURE_TYPE", "failureType"),
    _define_variable("INSTANCE_TYPE", lambda f: f.instance_type, "INSTANCE_TYPE", "instanceType"),
    _define_variable("IS_PRIMARY", lambda f: f.instance_type == _PRIMARY_TYPE, "IS_MASTER", "isMaster"),
    _define_variable("IS_CO_PRIMARY", lambda f: f.instance_type == "co-master", "IS_CO_MASTER", "isCoMaster"),
    _define_variable("FAILURE_DESCRIPTION", lambda f: f.description, "FAILURE_DESCRIPTION", "failureDescription"),
    _define_variable("COMMAND", lambda f: f.command, "COMMAND", "command"),
    _define_variable("FAILED_HOST", lambda f: f.recovery.failed.host, "FAILED_HOST", "failedHost"),
    _define_variable("FAILED_PORT", lambda f: f.recovery.failed.port, "FAILED_PORT", "failedPort"),
    _define_variable("CLUSTER_NAME", lambda f: f.cluster_name, "FAILURE_CLUSTER", "failureCluster"),
    _define_variable(
        "CLUSTER_ALIAS", lambda f: f.recovery.cluster_alias, "FAILURE_CLUSTER_ALIAS", "failureClusterAlias"
    ),
    _define_variable("CLUSTER_DOMAIN", lambda f: f.cluster_domain, "FAILURE_CLUSTER_DOMAIN", "failureClusterDomain"),
    _define_variable("CLUSTER_ID", lambda f: f.recovery.cluster_id),
    _define_variable("REPLICA_COUNT", lambda f: len(f.replicas), "COUNT_REPLICAS", "countReplicas", "countSlaves"),
    _define_variable("REPLICAS", lambda f: _join_keys(f.replicas), "REPLICA_HOSTS", "replicaHosts", "slaveHosts"),
    _define_variable("DOWNTIMED", lambda f: f.downtimed, "IS_DOWNTIMED", "isDowntimed"),
    _define_variable("AUTOMATIC", lambda f: f.automatic, "AUTO_MASTER_RECOVERY", "autoMasterRecovery"),
    _define_variable(
        "AUTOMATIC_INTERMEDIATE",
        lambda f: f.automatic or f.repairs_intermediates,
        "AUTO_INTERMEDIATE_MASTER_RECOVERY",
        "autoIntermediateMasterRecovery",
    ),
    _define_variable("NODE", lambda f: f.recovery.node, "ORCHESTRATOR_HOST", "orchestratorHost"),
    _define_variable("RECOVERY_UID", lambda f: f.recovery.recovery_id, "RECOVERY_UID", "recoveryUID"),
    _define_variable("RECOVERY_KIND", lambda f: f.recovery.kind.value),
    _define_variable("SUCCESSFUL", lambda f: f.recovery.state.succeeded, "IS_SUCCESSFUL", "isSuccessful"),
    _define_variable(
        "LOST_REPLICAS", lambda f: _join_keys(f.recovery.lost_replicas), "LOST_REPLICAS", "lostReplicas", "lostSlaves"
    ),
    _define_variable("LOST_REPLICA_COUNT", lambda f: len(f.recovery.lost_replicas), "", "countLostReplicas"),
    _define_variable("SUCCESSOR_HOST", lambda f: f.successor and f.successor.host, "SUCCESSOR_HOST", "successorHost"),
    _define_variable("SUCCESSOR_PORT", lambda f: f.successor and f.successor.port, "SUCCESSOR_PORT", "successorPort"),
    _define_variable("SUCCESSOR_ALIAS", lambda f: f.successor_alias or None, "SUCCESSOR_ALIAS", "successorAlias"),
    _define_variable(
        "SUCCESSOR_POSITION", _format_successor_position, "SUCCESSOR_BINLOG_COORDINATES", "successorBinlogCoordinates"
    ),
    _define_variable("DONOR_HOST", lambda f: f.donor and f.donor.host),
    _define_variable("DONOR_PORT", lambda f: f.donor and f.donor.port),
    _define_variable("EPOCH", lambda f: f.recovery.epoch),
    _define_variable("FENCING_TOKEN", lambda f: f.recovery.fencing_token),
    _define_variable("LOSS", lambda f: None if f.loss is None else f.loss.state.value),
    _define_variable("LOSS_GTID_SET", lambda f: None if f.loss is None else f.loss.gtid_set),
    _define_variable("ERROR", lambda f: f.recovery.error),
)
PLACEHOLDERS: Final = frozenset(f"{{{name}}}" for fact in _VARIABLES for name in fact.placeholders)
"""The placeholders that are allowed as arguments."""


def build_environment(facts: HookFacts) -> dict[str, str]:
    environment: dict[str, str] = {}
    for variable in _VARIABLES:
        value = variable.format_value(facts)
        if value is not None:
            value = abbreviated(value, _MAX_VALUE_LENGTH)
            environment[f"PRIMACY_{variable.name}"] = value
            if variable.orchestrator:
                environment[f"ORC_{variable.orchestrator}"] = value
    return environment


def substitute_placeholders(argv: tuple[str, ...], facts: HookFacts) -> tuple[str, ...]:
    """Return arguments with their placeholders replaced; unknown values stay unreplaced.

    Leading dashes of a value are removed: names come from servers, and a program would treat `--output=…` as an option.
    """
    values = {f"{{{name}}}": variable.format_value(facts) for variable in _VARIABLES for name in variable.placeholders}
    replacements = (values.get(argument) for argument in argv)
    return tuple(
        argument if value is None else value.lstrip("-") for argument, value in zip(argv, replacements, strict=True)
    )


@dataclass(frozen=True, slots=True)
class HookCall:
    """The hook to call, and the number of the attempt.

    Attributes:
        idempotency_key: UUID; the same for all attempts.
        attempt: The number of the attempt, starting at 1.
    """

    hook: Hook
    facts: HookFacts
    idempotency_key: str
    attempt: int = 1


_MAX_OUTPUT_LINES: Final = 5
_MAX_OUTPUT_TEXT: Final = 400


@dataclass(frozen=True, slots=True)
class HookOutcome:
    """The result of a call.

    Attributes:
        text: The hook's output, shortened for the journal.
    """

    succeeded: bool
    text: str


def summarize_output(output: bytes) -> str:
    """Return the last lines of an output, joined and shortened, or "" if there are none."""
    lines = [line.strip() for line in without_url_secrets(output.decode(errors="replace")).splitlines() if line.strip()]
    text = " | ".join(
        "".join(character for character in line if character.isprintable()) for line in lines[-_MAX_OUTPUT_LINES:]
    )
    return text if len(text) <= _MAX_OUTPUT_TEXT else f"…{text[-_MAX_OUTPUT_TEXT:]}"


def with_output(how: str, output: bytes) -> str:
    """Return how a call has ended, followed by the end of its output."""
    lines = summarize_output(output)
    return f"{how}: {lines}" if lines else how


_BEFORE_FAILOVER: Final = (HookPoint.PRE_FAILOVER,)
_AFTER_PROMOTION: Final = (HookPoint.POST_PRIMARY_FAILOVER, HookPoint.POST_FAILOVER)
_AFTER_RELOCATION: Final = (HookPoint.POST_INTERMEDIATE_FAILOVER, HookPoint.POST_FAILOVER)
_AFTER_OTHER_RECOVERY: Final = (HookPoint.POST_FAILOVER,)

type Points = tuple[HookPoint, ...]
_POINTS_BY_KIND: Final[Mapping[RecoveryKind, tuple[Points, Points]]] = {
    RecoveryKind.DEAD_PRIMARY: (_BEFORE_FAILOVER, _AFTER_PROMOTION),
    RecoveryKind.DEAD_CO_PRIMARY: (_BEFORE_FAILOVER, _AFTER_PROMOTION),
    RecoveryKind.FORCED_FAILOVER: (_BEFORE_FAILOVER, _AFTER_PROMOTION),
    RecoveryKind.FORCED_TAKEOVER: (_BEFORE_FAILOVER, _AFTER_PROMOTION),
    RecoveryKind.SWITCHOVER: (
        (HookPoint.PRE_GRACEFUL_TAKEOVER, HookPoint.PRE_FAILOVER),
        (*_AFTER_PROMOTION, HookPoint.POST_GRACEFUL_TAKEOVER),
    ),
    RecoveryKind.DEAD_INTERMEDIATE: (_BEFORE_FAILOVER, _AFTER_RELOCATION),
    RecoveryKind.DEAD_GROUP_MEMBER: (_BEFORE_FAILOVER, _AFTER_RELOCATION),
    RecoveryKind.READ_ONLY_PRIMARY: (_BEFORE_FAILOVER, _AFTER_OTHER_RECOVERY),
}
"""The hook points before a recovery and after its success. Other kinds of recoveries call no hooks."""


@dataclass(frozen=True, slots=True)
class DueHook:
    """A hook to call, with the number of the attempt."""

    hook: Hook
    attempt: int


def list_hooks_before(hooks: Hooks, kind: RecoveryKind) -> tuple[Hook, ...]:
    """Return the hooks to call before a recovery changes anything, in order."""
    before, _ = _POINTS_BY_KIND.get(kind, ((), ()))
    return tuple(hook for point in before for hook in hooks.at(point))


def list_parallel_hooks(hooks: Hooks, kind: RecoveryKind) -> tuple[Hook, ...]:
    """Return the hooks to call once a replica has replaced its source."""
    return hooks.at(HookPoint.POST_TAKE_PRIMARY) if kind in _POINTS_BY_KIND else ()


def list_hooks_after(hooks: Hooks, kind: RecoveryKind, *, succeeded: bool) -> tuple[Hook, ...]:
    """Return the hooks to call before a recovery with a known result ends, in order."""
    if kind not in _POINTS_BY_KIND:
        return ()
    _, after = _POINTS_BY_KIND[kind]
    points = after if succeeded else (HookPoint.POST_UNSUCCESSFUL_FAILOVER,)
    return tuple(hook for point in points for hook in hooks.at(point))


def list_due_hooks(hooks: Iterable[Hook], steps: Iterable[Step]) -> tuple[DueHook, ...]:
    """Return the hooks that are neither done nor running, in order.

    If a hook fails and aborts, the later hooks of its point are skipped.
    """
    hook_steps = [step for step in steps if step.kind is StepKind.HOOK]
    aborted_points: set[HookPoint] = set()
    due_hooks = []
    for hook in hooks:
        states = [step.state for step in hook_steps if step.subject == hook.subject]
        failures = states.count(StepState.FAILED)
        if failures >= hook.max_attempts and hook.aborts:
            aborted_points.add(hook.point)
        is_done = StepState.DONE in states or failures >= hook.max_attempts
        if not is_done and StepState.RUNNING not in states and hook.point not in aborted_points:
            due_hooks.append(DueHook(hook, failures + 1))
    return tuple(due_hooks)


def find_aborting_step(hooks: Iterable[Hook], steps: Iterable[Step]) -> Step | None:
    """Return the last step of a hook whose failure aborts the recovery."""
    failed_steps = [step for step in steps if step.kind is StepKind.HOOK and step.state is StepState.FAILED]
    for hook in hooks:
        failures = [step for step in failed_steps if step.subject == hook.subject]
        if hook.aborts and len(failures) >= hook.max_attempts:
            return failures[-1]
    return None
