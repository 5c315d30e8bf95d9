"""The kinds of findings. Their other spellings are only for protos, hooks, orchestrator's API and output."""

import enum
from typing import Final


class FindingKind(enum.Enum):
    """What is wrong with a server or a cluster. The value is its name in orchestrator, or one in that style."""

    UNKNOWN = ""
    """No kind, or one of a later version."""

    # The findings of the decision table of analysis.
    NO_PROBLEM = "NoProblem"
    DEAD_PRIMARY_WITHOUT_REPLICAS = "DeadMasterWithoutReplicas"
    DEAD_PRIMARY = "DeadMaster"
    DEAD_PRIMARY_AND_REPLICAS = "DeadMasterAndReplicas"
    DEAD_PRIMARY_AND_SOME_REPLICAS = "DeadMasterAndSomeReplicas"
    UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS = "UnreachableMasterWithLaggingReplicas"
    UNREACHABLE_PRIMARY = "UnreachableMaster"
    LOCKED_SEMI_SYNC_PRIMARY = "LockedSemiSyncMaster"
    LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS = "LockedSemiSyncMasterHypothesis"
    PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS = "MasterWithTooManySemiSyncReplicas"
    READ_ONLY_PRIMARY = "NoWriteableMasterStructureWarning"
    PRIMARY_SINGLE_REPLICA_NOT_REPLICATING = "MasterSingleReplicaNotReplicating"
    PRIMARY_SINGLE_REPLICA_DEAD = "MasterSingleReplicaDead"
    ALL_PRIMARY_REPLICAS_NOT_REPLICATING = "AllMasterReplicasNotReplicating"
    ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD = "AllMasterReplicasNotReplicatingOrDead"
    DEAD_CO_PRIMARY = "DeadCoMaster"
    DEAD_CO_PRIMARY_AND_SOME_REPLICAS = "DeadCoMasterAndSomeReplicas"
    UNREACHABLE_CO_PRIMARY = "UnreachableCoMaster"
    ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING = "AllCoMasterReplicasNotReplicating"
    DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT = "DeadIntermediateMasterWithSingleReplicaFailingToConnect"
    DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA = "DeadIntermediateMasterWithSingleReplica"
    DEAD_INTERMEDIATE = "DeadIntermediateMaster"
    DEAD_INTERMEDIATE_AND_SOME_REPLICAS = "DeadIntermediateMasterAndSomeReplicas"
    DEAD_INTERMEDIATE_AND_REPLICAS = "DeadIntermediateMasterAndReplicas"
    UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS = "UnreachableIntermediateMasterWithLaggingReplicas"
    UNREACHABLE_INTERMEDIATE = "UnreachableIntermediateMaster"
    ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD = "AllIntermediateMasterReplicasFailingToConnectOrDead"
    ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING = "AllIntermediateMasterReplicasNotReplicating"
    BINLOG_SERVER_FAILING_TO_CONNECT_TO_PRIMARY = "BinlogServerFailingToConnectToMaster"
    FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY = "FirstTierReplicaFailingToConnectToMaster"
    DEAD_GROUP_MEMBER_WITH_REPLICAS = "DeadReplicationGroupMemberWithReplicas"
    PRIMARY_WITHOUT_REPLICAS = "MasterWithoutReplicas"
    """Exists only for its orchestrator name; no rule produces it."""
    PRIMARY_CANNOT_COMMIT = "MasterCannotCommit"
    STALLED_PRIMARY = "StalledMaster"

    # The notices of analysis.
    NO_WRITABLE_PRIMARY = "NoWritablePrimary"
    TRANSACTIONS_LOST = "TransactionsLost"
    PRIMARY_SET_BACK = "PrimarySetBack"
    UNLOGGED_WRITES = "UnloggedWrites"
    SEVERAL_PRIMARIES = "SeveralPrimaries"
    UNPUBLISHED_WRITER = "UnpublishedWriter"
    SERVER_DOWN = "ServerDown"
    PROBER_REFUSED = "ProberRefused"
    SERVER_UNMONITORED = "ServerUnmonitored"
    GROUP_MEMBER_NOT_ONLINE = "GroupMemberNotOnline"
    GREY_FAILURE = "GreyFailure"
    REPLICA_BROKEN = "ReplicaBroken"
    REPLICA_NOT_RECEIVING = "ReplicaNotReceiving"
    REPLICA_NOT_APPLYING = "ReplicaNotApplying"
    REPLICA_STRANDED = "ReplicaStranded"
    REPLICA_LAGS = "ReplicaLags"
    UPSTREAM_NOT_RUNNING = "UpstreamNotRunning"
    UPSTREAM_NOT_ACCEPTED = "UpstreamNotAccepted"
    NOT_PROTECTED = "NotProtected"
    ERRANT_TRANSACTIONS = "ErrantTransactions"
    DATA_DRIFT = "DataDrift"
    UNACKNOWLEDGED_TRANSACTIONS = "UnacknowledgedTransactions"
    CAN_REJOIN = "CanRejoin"
    DETACHED = "Detached"
    DURABILITY_REDUCED = "DurabilityReduced"
    GTID_INCOMPLETE = "GtidIncomplete"
    SEVERAL_WRITABLE = "SeveralWritable"
    REPLICA_UNFIT = "ReplicaUnfit"
    SEEN_TWICE = "SeenTwice"
    ADDRESS_CHANGED = "AddressChanged"
    READING_INCOMPLETE = "ReadingIncomplete"
    PARTIAL_PARTITION = "PartialPartition"
    OBSERVERS_DISAGREE = "ObserversDisagree"

    # Only the cause of a condition.
    NO_EVIDENCE = "NoEvidence"

    # What recovery derives from the record of a cluster.
    NEEDS_FENCE = "NeedsFence"
    RESTARTED_PRIMARY = "RestartedPrimary"
    CAN_REWIND = "CanRewind"
    NEEDS_REBUILD = "NeedsRebuild"
    STANDBY_MISPLACED = "StandbyMisplaced"
    REPLICA_STOPPED = "ReplicaStopped"

    @classmethod
    def from_code(cls, code: str) -> FindingKind:
        return _BY_CODE.get(code, cls.UNKNOWN)

    @property
    def code(self) -> str:
        """Its spelling in primacy's output: `dead-primary`."""
        return self.name.lower().replace("_", "-")

    @property
    def orchestrator_code(self) -> str:
        """Its spelling in the journal, in hooks and in orchestrator's API: `DeadMaster`."""
        return self.value

    @property
    def dead(self) -> bool:
        return self.name.startswith("DEAD_")

    @property
    def dead_primary(self) -> bool:
        return self.name.startswith("DEAD_PRIMARY")

    @property
    def unreachable(self) -> bool:
        """Whether the server does not respond, and does not count as dead."""
        return self.name.startswith("UNREACHABLE_")


_BY_CODE: Final = {kind.code: kind for kind in FindingKind}
_CODES: Final = {kind.orchestrator_code: kind.code for kind in FindingKind if kind is not FindingKind.UNKNOWN}


def code_for(orchestrator_code: str) -> str:
    """Return `dead-primary` for `DeadMaster`; a name of a later version stays as it is."""
    return _CODES.get(orchestrator_code, orchestrator_code)
