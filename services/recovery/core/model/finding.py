"""The values that other services report: findings from analysis, their blockers, and the consensus leader."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from services.recovery.core.model.step import RecoveryKind
from services.shared.advice.advice import NO_ADVICE, Advice
from services.shared.registry.observers import Observation
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

RECOVERABLE: Final[Mapping[FindingKind, RecoveryKind]] = {
    FindingKind.DEAD_PRIMARY: RecoveryKind.DEAD_PRIMARY,
    FindingKind.DEAD_PRIMARY_AND_SOME_REPLICAS: RecoveryKind.DEAD_PRIMARY,
    FindingKind.STALLED_PRIMARY: RecoveryKind.DEAD_PRIMARY,
    FindingKind.DEAD_CO_PRIMARY: RecoveryKind.DEAD_CO_PRIMARY,
    FindingKind.DEAD_CO_PRIMARY_AND_SOME_REPLICAS: RecoveryKind.DEAD_CO_PRIMARY,
    FindingKind.DEAD_INTERMEDIATE: RecoveryKind.DEAD_INTERMEDIATE,
    FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA: RecoveryKind.DEAD_INTERMEDIATE,
    FindingKind.DEAD_INTERMEDIATE_AND_SOME_REPLICAS: RecoveryKind.DEAD_INTERMEDIATE,
    FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT: RecoveryKind.DEAD_INTERMEDIATE,
    FindingKind.ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD: RecoveryKind.DEAD_INTERMEDIATE,
    FindingKind.DEAD_GROUP_MEMBER_WITH_REPLICAS: RecoveryKind.DEAD_GROUP_MEMBER,
    FindingKind.READ_ONLY_PRIMARY: RecoveryKind.READ_ONLY_PRIMARY,
}
"""The kind of recovery for each kind of finding that primacy can recover from."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem of one instance, as reported by analysis; further fields as in `analysis.proto`.

    Attributes:
        calls_for_recovery: True if the problem needs a recovery, now or soon.
        procedure: The recovery to run, if the finding comes from the cluster record and not from analysis.
        is_passive: True if the server is a read-only co-primary, so only its replicas need a recovery.
    """

    cluster_id: str
    cluster_alias: str
    instance: InstanceKey
    kind: FindingKind
    actionable: bool
    server_uuid: str = ""
    description: str = ""
    downtimed: bool = False
    detect_time: datetime | None = None
    evidence_time: datetime | None = None
    calls_for_recovery: bool = True
    observation: Observation = field(default_factory=Observation)
    advice: Advice = NO_ADVICE
    co_primary: bool = False
    connection_test_time: datetime | None = None
    procedure: RecoveryKind | None = None
    last_contact_time: datetime | None = None
    is_passive: bool = False
    conclusive: bool = False

    @property
    def recovery(self) -> RecoveryKind | None:
        """The kind of recovery for this finding, or None if there is none."""
        if self.procedure is not None:
            return self.procedure
        if self.is_passive:
            return RecoveryKind.DEAD_INTERMEDIATE
        if self.kind is FindingKind.STALLED_PRIMARY and self.co_primary:
            return RecoveryKind.DEAD_CO_PRIMARY
        return RecoveryKind.RECONNECT if self.connection_test_time else RECOVERABLE.get(self.kind)

    @property
    def keeps_primary_writable(self) -> bool:
        """Whether its recovery ends a stop of writes that primacy has caused, so that no maintenance mode blocks it.

        A read-only primary that analysis reports has no `procedure`: a person has made it read-only.
        """
        return self.procedure is not None and self.procedure.keeps_primary_writable


class BlockerKind(enum.Enum):
    """What blocks a recovery; the names of `recovery.proto`."""

    NOT_LEADER = "not_leader"
    NO_QUORUM = "no_quorum"
    POLICY = "policy"
    DOWNTIME = "downtime"
    RECOVERY_OPEN = "recovery_open"
    ANTI_FLAPPING = "anti_flapping"
    NO_PROMOTION_CANDIDATE = "no_promotion_candidate"
    NOT_ACTIONABLE = "not_actionable"
    LAST_ATTEMPT_FAILED = "last_attempt_failed"
    RECOVERIES_DISABLED = "recoveries_disabled"
    BRAKE = "brake"
    PAUSED = "paused"
    OBSERVERS = "observers"
    DETECTION_HOOK = "detection_hook"


@dataclass(frozen=True, slots=True)
class GateState:
    """The state of one gate: a condition that must hold before a recovery starts. Fields as in `recovery.proto`."""

    name: str
    open: bool
    description: str
    advice: Advice = NO_ADVICE


@dataclass(frozen=True, slots=True)
class BlockedFinding:
    """A finding whose recovery is blocked, with the reason; fields as in `recovery.proto`."""

    cluster_id: str
    instance: InstanceKey
    orchestrator_code: str
    blocker: BlockerKind
    reason: str
    advice: Advice = NO_ADVICE
    since_time: datetime | None = None
    until_time: datetime | None = None
    by: str = ""
    gates: tuple[GateState, ...] = ()


@dataclass(frozen=True, slots=True)
class ConsensusLeader:
    """The consensus leader, as the local member knows it.

    Attributes:
        local: True if the local member is the leader, and its leader lease is valid.
        store_server_uuid: The UUID of the MySQL server with the local member's store, or "" if none or unknown.
        backend_server_uuid: The UUID of the MySQL server with the group's shared backend, or "" if none or unknown.
    """

    leader: str = ""
    recovery_endpoint: str = ""
    local: bool = False
    term: int = 0
    store_server_uuid: str = ""
    backend_server_uuid: str = ""
