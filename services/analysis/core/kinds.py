"""The consequences of findings, and notices.

The decision table yields one finding for each server with replicas, and a recovery may exist for it.

A notice concerns any server or a whole cluster: a problem without an automatic recovery, or a weakness that would cost
writes or time in a failure. Several notices may exist at once, and none of them starts a recovery. Lists contain both.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from typing import Final

from services.shared.advice.advice import Advice
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey


class StructureWarning(enum.Enum):
    """A structure warning of orchestrator, by its name there; only for its API and for `primacy cluster analyze`."""

    NO_LOGGING_REPLICAS = "NoLoggingReplicasStructureWarning"
    NO_FAILOVER_SUPPORT = "NoFailoverSupportStructureWarning"
    STATEMENT_AND_MIXED_LOGGING_REPLICAS = "StatementAndMixedLoggingReplicasStructureWarning"
    STATEMENT_AND_ROW_LOGGING_REPLICAS = "StatementAndRowLoggingReplicasStructureWarning"
    MIXED_AND_ROW_LOGGING_REPLICAS = "MixedAndRowLoggingReplicasStructureWarning"
    MULTIPLE_MAJOR_VERSIONS_LOGGING_REPLICAS = "MultipleMajorVersionsLoggingReplicasStructureWarning"
    DIFFERENT_GTID_MODES = "DifferentGTIDModesStructureWarning"
    ERRANT_GTID = "ErrantGTIDStructureWarning"
    READ_ONLY_PRIMARY = "NoWriteableMasterStructureWarning"
    NOT_ENOUGH_SEMI_SYNC_REPLICAS = "NotEnoughValidSemiSyncReplicasStructureWarning"

    @property
    def orchestrator_name(self) -> str:
        return self.value


class Emergency(enum.Enum):
    """An action that provides evidence for the next finding; it does not change the current one."""

    READ_INSTANCE = "read the instance"
    READ_SOURCE = "read its source"
    READ_REPLICAS = "read its replicas"
    RESTART_REPLICATION = "restart the IO threads of its replicas"
    NOTE_POSITION = "remember its binary log position"


class RecoveryClass(enum.Enum):
    """The type of recovery for a finding."""

    DEAD_PRIMARY = "dead primary"
    DEAD_CO_PRIMARY = "dead co-primary"
    DEAD_INTERMEDIATE = "dead intermediate"
    GROUP_MEMBER = "group member"
    READ_ONLY_PRIMARY = "read-only primary"


@dataclass(frozen=True, slots=True)
class Consequence:
    """The consequence of a finding.

    Attributes:
        recovery: Its type of recovery; None if it is not actionable.
        registered: The detection is recorded and detection hooks run.
        emergency: Probes and restarts of replication that provide better evidence.
        about_replicas: Skipped when every direct replica is in downtime.
    """

    recovery: RecoveryClass | None = None
    registered: bool = False
    emergency: tuple[Emergency, ...] = ()
    about_replicas: bool = False

    @property
    def actionable(self) -> bool:
        return self.recovery is not None


_NOTHING: Final = Consequence()
_K: Final = FindingKind
_R: Final = RecoveryClass
_E: Final = Emergency

CONSEQUENCES: Final[Mapping[FindingKind, Consequence]] = {
    _K.STALLED_PRIMARY: Consequence(_R.DEAD_PRIMARY, registered=True),
    _K.DEAD_PRIMARY: Consequence(_R.DEAD_PRIMARY, registered=True),
    # orchestrator probes the source here, but a primary has none: its replicas provide evidence instead.
    _K.DEAD_PRIMARY_AND_REPLICAS: Consequence(registered=True, emergency=(_E.READ_INSTANCE, _E.READ_REPLICAS)),
    _K.DEAD_PRIMARY_AND_SOME_REPLICAS: Consequence(_R.DEAD_PRIMARY, registered=True),
    _K.UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS: Consequence(registered=True, emergency=(_E.RESTART_REPLICATION,)),
    _K.UNREACHABLE_PRIMARY: Consequence(registered=True, emergency=(_E.READ_INSTANCE, _E.READ_REPLICAS)),
    _K.LOCKED_SEMI_SYNC_PRIMARY: Consequence(registered=True),
    _K.LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS: Consequence(emergency=(_E.READ_INSTANCE, _E.NOTE_POSITION)),
    _K.PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS: Consequence(registered=True),
    _K.READ_ONLY_PRIMARY: Consequence(_R.READ_ONLY_PRIMARY, registered=True),
    _K.PRIMARY_SINGLE_REPLICA_DEAD: Consequence(about_replicas=True),
    _K.ALL_PRIMARY_REPLICAS_NOT_REPLICATING: Consequence(
        registered=True, emergency=(_E.READ_INSTANCE,), about_replicas=True
    ),
    _K.ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD: Consequence(
        registered=True, emergency=(_E.READ_INSTANCE,), about_replicas=True
    ),
    _K.DEAD_CO_PRIMARY: Consequence(_R.DEAD_CO_PRIMARY, registered=True),
    _K.DEAD_CO_PRIMARY_AND_SOME_REPLICAS: Consequence(_R.DEAD_CO_PRIMARY, registered=True),
    _K.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: Consequence(about_replicas=True),
    _K.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT: Consequence(
        _R.DEAD_INTERMEDIATE, registered=True, about_replicas=True
    ),
    _K.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA: Consequence(_R.DEAD_INTERMEDIATE, registered=True, about_replicas=True),
    _K.DEAD_INTERMEDIATE: Consequence(_R.DEAD_INTERMEDIATE, registered=True),
    _K.DEAD_INTERMEDIATE_AND_SOME_REPLICAS: Consequence(_R.DEAD_INTERMEDIATE, registered=True, about_replicas=True),
    _K.DEAD_INTERMEDIATE_AND_REPLICAS: Consequence(registered=True, about_replicas=True),
    _K.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS: Consequence(
        registered=True, emergency=(_E.RESTART_REPLICATION,)
    ),
    _K.UNREACHABLE_INTERMEDIATE: Consequence(emergency=(_E.READ_INSTANCE, _E.READ_REPLICAS)),
    _K.ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD: Consequence(
        _R.DEAD_INTERMEDIATE, registered=True, about_replicas=True
    ),
    _K.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: Consequence(about_replicas=True),
    _K.FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY: Consequence(emergency=(_E.READ_SOURCE,)),
    _K.DEAD_GROUP_MEMBER_WITH_REPLICAS: Consequence(_R.GROUP_MEMBER, registered=True),
}
"""A kind that is not listed is only reported: no detection, no recovery, no extra probes."""


def consequence_of(kind: FindingKind) -> Consequence:
    return CONSEQUENCES.get(kind, _NOTHING)


class Severity(enum.IntEnum):
    """The severity of a finding or notice."""

    INFO = 1
    """No failure, but a weakness that would cost writes or time if a server failed now."""
    WARNING = 2
    """The cluster accepts writes but has lost some of its redundancy; an operator should check it today."""
    CRITICAL = 3
    """Writes are or may be refused or lost; an operator should check it now."""


NOTICES: Final[Mapping[FindingKind, str]] = {
    _K.NO_WRITABLE_PRIMARY: "no server accepts writes",
    _K.TRANSACTIONS_LOST: "the primary lacks transactions whose commit may have been confirmed to a client",
    _K.PRIMARY_SET_BACK: "the binary log position of a primary went backwards",
    _K.UNLOGGED_WRITES: "a primary commits writes that are not in its binary log",
    _K.SEVERAL_PRIMARIES: "several servers accept writes",
    _K.UNPUBLISHED_WRITER: "a server other than the one that primacy announces as primary accepts writes",
    _K.SERVER_DOWN: "a server does not respond",
    _K.PROBER_REFUSED: "primacy cannot probe a server because of a configuration problem",
    _K.SERVER_UNMONITORED: "a replica or a replication group member has never been probed successfully",
    _K.GROUP_MEMBER_NOT_ONLINE: "a member of a replication group is not online",
    _K.GREY_FAILURE: "a server responds but is impaired",
    _K.REPLICA_BROKEN: "replication has stopped with an error, or leaves out transactions",
    _K.REPLICA_NOT_RECEIVING: "a replica receives nothing",
    _K.REPLICA_NOT_APPLYING: "a replica applies nothing",
    _K.REPLICA_STRANDED: "a replica does not receive the transactions of the primary",
    _K.REPLICA_LAGS: "a replica lags",
    _K.UPSTREAM_NOT_RUNNING: "the primary is not replicating from its external source",
    _K.UPSTREAM_NOT_ACCEPTED: "replication from an external source would not move to a new primary",
    _K.NOT_PROTECTED: "no replica can be promoted",
    _K.ERRANT_TRANSACTIONS: "a server has transactions that its primary lacks",
    _K.DATA_DRIFT: "a replica's data may differ from the primary's, even if the GTIDs match",
    _K.UNACKNOWLEDGED_TRANSACTIONS: "a former primary has transactions whose commit was never confirmed to a client",
    _K.CAN_REJOIN: "a former primary does not replicate",
    _K.DETACHED: "a replica has no source",
    _K.DURABILITY_REDUCED: "commits are less durable than the policy requires, or than they were before",
    _K.GTID_INCOMPLETE: "the change to GTIDs is not complete",
    _K.SEVERAL_WRITABLE: "a replica is not read-only",
    _K.REPLICA_UNFIT: "a replica is not eligible for promotion",
    _K.SEEN_TWICE: "two servers have the same server UUID",
    _K.ADDRESS_CHANGED: "the address of a server has changed",
    _K.READING_INCOMPLETE: "a server rejects some of primacy's monitoring queries",
    _K.PARTIAL_PARTITION: "a server does not respond to this primacy node, but replicas still receive from it",
    _K.OBSERVERS_DISAGREE: "the primacy nodes disagree about the state of a server",
}
"""The kinds of notices with a short description, the most important first."""
RULE_KINDS: Final = tuple(takewhile(lambda kind: kind not in NOTICES, (kind for kind in _K if kind is not _K.UNKNOWN)))
"""The kinds of the decision table, which `FindingKind` lists first."""
LOCKS: Final = frozenset({_K.LOCKED_SEMI_SYNC_PRIMARY, _K.LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS})


class Claim(enum.Enum):
    """What a condition of a cluster claims; see `Condition.Type` in `analysis.proto`."""

    MONITORED = enum.auto()
    WRITABLE = enum.auto()
    REPLICATING = enum.auto()
    CONSISTENT = enum.auto()
    DURABLE = enum.auto()


@dataclass(frozen=True, slots=True)
class Notice:
    """A problem or weakness of a server or its cluster.

    Attributes:
        instance: The server; for a notice about a whole cluster, the server to examine first.
        advice: The work by hand that it needs; recovery adds what primacy can do.
        gtid_set: The affected transactions; empty = none.
        channel: The name of the affected channel.
        detect_time: When it was detected; None = just now.
    """

    kind: FindingKind
    cluster_id: str
    instance: InstanceKey
    seen: str
    advice: Advice
    gtid_set: str = ""
    channel: str = ""
    cluster_alias: str = ""
    downtimed: bool = False
    detect_time: datetime | None = None
