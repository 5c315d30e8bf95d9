"""Plans of recoveries: the candidates with the reason for each decision, the possible loss, the refusal."""

import enum
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Self

from services.recovery.core.model.step import RecoveryKind, Step
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.gtid import GtidSet
from services.shared.topology.key import InstanceKey

type RefusedCandidate = tuple[Refusal, str]
"""The code of a refusal, and its reason as a sentence."""
LOST_BECAUSE: Final = "; lost: "
"""In a candidate's stored `reason`, this precedes the cause for which the replica is left behind."""


class CandidateVerdict(enum.Enum):
    """The decision about a replica."""

    CHOSEN = "chosen"
    ELIGIBLE = "eligible"
    REFUSED = "refused"


class Refusal(enum.Enum):
    """Why a replica may not be promoted; the reasons of `recovery.proto`."""

    UNREACHABLE = "unreachable"
    NO_BINLOG = "no_binlog"
    NO_LOG_REPLICA_UPDATES = "no_log_replica_updates"
    MUST_NOT = "must_not"
    ERRANT_GTID = "errant_gtid"
    NO_GTID = "no_gtid"
    APPLIER_FAILED = "applier_failed"
    POSITION_UNKNOWN = "position_unknown"
    CANNOT_CATCH_UP = "cannot_catch_up"
    MULTI_SOURCE = "multi_source"
    IGNORED_HOST = "ignored_host"
    OTHER_DATA_CENTER = "other_data_center"
    OTHER_REGION = "other_region"
    LAGGING = "lagging"
    APPLIER_BEHIND = "applier_behind"
    LOSS = "loss"
    NOT_REPLICATING = "not_replicating"
    FILTERS_DIFFER = "filters_differ"
    STANDBY = "standby"

    @property
    def is_by_policy(self) -> bool:
        """Whether a limit of the policy rules out a replica that is otherwise fit."""
        return self in (Refusal.OTHER_DATA_CENTER, Refusal.OTHER_REGION, Refusal.LAGGING, Refusal.APPLIER_BEHIND)


@dataclass(frozen=True, slots=True)
class PromotionCandidate:
    """A replica that was considered for promotion, with the result; fields as in `recovery.proto`."""

    instance: InstanceKey
    verdict: CandidateVerdict
    rank: int = 0
    refusal: Refusal | None = None
    reason: str = ""
    received_gtid_set: str = ""
    missing_gtid_set: str = ""
    source: InstanceKey | None = None

    @classmethod
    def of(cls, instance: InstanceKey, refusal: RefusedCandidate | None, reason: str) -> Self:
        """Return a refused candidate if there is a `refusal`, and otherwise an eligible candidate with `reason`."""
        if refusal is None:
            return cls(instance, CandidateVerdict.ELIGIBLE, reason=reason)
        return cls(instance, CandidateVerdict.REFUSED, refusal=refusal[0], reason=refusal[1])


class LossState(enum.Enum):
    """What is known about the loss."""

    PROVEN_NONE = "proven_none"
    BOUNDED = "bounded"
    UNKNOWN = "unknown"


class AcknowledgedState(enum.Enum):
    """What is known about the commits that a failed primary acknowledged to clients; see `recovery.proto`."""

    UNKNOWN = "unknown"
    AT_ONCE = "at_once"
    BOUNDED = "bounded"


@dataclass(frozen=True, slots=True)
class AcknowledgedTransactions:
    """The commits that a failed primary can have acknowledged; fields as in `recovery.proto`."""

    state: AcknowledgedState = AcknowledgedState.UNKNOWN
    gtid_set: str = ""
    until_time: datetime | None = None
    found_time: datetime | None = None
    process_ended: bool = False
    log_position: BinlogPosition | None = None
    unacknowledged_count: int | None = None
    was_seen_to_end: bool = False

    @property
    def gtids(self) -> GtidSet:
        return GtidSet.recorded(self.gtid_set)


@dataclass(frozen=True, slots=True)
class RivalTransactions:
    """The transactions of a member that was promoted but not recorded as the primary; fields as in `recovery.proto`."""

    instance: InstanceKey
    server_uuid: str
    gtid_set: str


@dataclass(frozen=True, slots=True)
class Loss:
    """The transactions that a promotion may lose; fields as in `recovery.proto`.

    Attributes:
        transaction_count: The maximum number of lost transactions, or None if unknown. It is derived from the other
            fields, so `==` ignores it.
        acknowledged: The commits that the failed primary can have acknowledged to clients. Any other transaction that
            it has when it returns was never acknowledged.
        doubt: Why more may be lost than a comparison with the old primary shows, so that the state stays unknown.
    """

    state: LossState
    gtid_set: str = ""
    proof: str = ""
    transaction_count: int | None = field(default=None, compare=False)
    acknowledged: AcknowledgedTransactions = AcknowledgedTransactions()
    doubt: str = ""
    rivals: tuple[RivalTransactions, ...] = ()
    primary_gtid_set: str = ""
    provisional: bool = False

    @property
    def gtids(self) -> GtidSet:
        """The transactions that are known to be lost. The set is unknown if the journal has shortened it."""
        return GtidSet.recorded(self.gtid_set)

    @property
    def of_primary(self) -> str:
        """The part of `gtid_set` that was on the failed primary."""
        return self.primary_gtid_set if self.rivals else self.gtid_set

    def with_rival(self, rival: InstanceKey, server_uuid: str, gtids: GtidSet) -> Loss:
        """Return this loss, plus the transactions of another member that may have been promoted."""
        rivals = (*self.rivals, RivalTransactions(rival, server_uuid, str(gtids)))
        return replace(self, gtid_set=str(gtids.including(self.gtids)), rivals=rivals, primary_gtid_set=self.of_primary)

    def with_transactions_of(self, earlier: Loss) -> Loss:
        """Return this loss, plus the transactions that an earlier assessment has found."""
        loss = self
        if rivals := tuple(dict.fromkeys((*earlier.rivals, *self.rivals))):
            of_primary = ",".join(filter(None, (earlier.of_primary, self.of_primary)))
            loss = replace(loss, rivals=rivals, primary_gtid_set=of_primary)
        gtids = GtidSet.recorded(earlier.gtid_set, self.gtid_set)
        return replace(loss, gtid_set=str(gtids)) if gtids.is_known else replace(loss, state=LossState.UNKNOWN)

    def with_doubt(self, doubt: str) -> Loss:
        """Return this loss as unknown, for a reason that no later comparison removes. An empty `doubt` is ignored."""
        if not doubt:
            return self
        return replace(
            self, state=LossState.UNKNOWN, proof=doubt, transaction_count=None, doubt=doubt, provisional=False
        )

    def with_doubt_of(self, other: Loss | None) -> Loss:
        """Return this loss with the doubt of `other`, which is another assessment of the same loss."""
        if other is None or self.doubt or not other.doubt:
            return self
        return replace(self.with_doubt(other.doubt), proof=f"{self.proof}; {other.doubt}")


NO_PROMOTION: Final = Loss(LossState.PROVEN_NONE, "", "no server is promoted")


@dataclass(frozen=True, slots=True)
class ExtraTransactions:
    """The errant transactions of a former primary, as GTID sets; fields as in `recovery.proto`."""

    never_acknowledged: str = ""
    possibly_acknowledged: str = ""
    unknown: str = ""
    reason: str = ""

    @property
    def gtids(self) -> GtidSet:
        return GtidSet.recorded(self.never_acknowledged, self.possibly_acknowledged, self.unknown)

    @property
    def unacknowledged_gtids(self) -> GtidSet:
        return GtidSet.recorded(self.never_acknowledged)

    @property
    def is_empty(self) -> bool:
        """Whether no transaction is listed, because there is none or the servers could not be compared."""
        return self.harmless and not self.never_acknowledged

    @property
    def harmless(self) -> bool:
        """Whether no listed transaction can have been acknowledged. That is also true if none is listed."""
        return not self.possibly_acknowledged and not self.unknown


class PlanRefusal(enum.Enum):
    """Why a plan does not do what was requested; as in `recovery.proto`."""

    NO_PROMOTION_CANDIDATE = "no_promotion_candidate"
    PRIMARY_NOT_FOUND = "primary_not_found"
    PRIMARY_NOT_UNIQUE = "primary_not_unique"
    NO_REPLICAS = "no_replicas"
    SUCCESSOR_NOT_INDICATED = "successor_not_indicated"
    SUCCESSOR_NOT_DIRECT_REPLICA = "successor_not_direct_replica"
    SUCCESSOR_NOT_DEDUCIBLE = "successor_not_deducible"
    SUCCESSOR_BANNED = "successor_banned"
    SUCCESSOR_LAGGING = "successor_lagging"
    SUCCESSOR_NOT_PROMOTABLE = "successor_not_promotable"
    SIBLINGS_NOT_RELOCATED = "siblings_not_relocated"
    VETO = "veto"
    OTHER_CO_PRIMARY_NOT_PROMOTED = "other_co_primary_not_promoted"
    NOWHERE_TO_RELOCATE = "nowhere_to_relocate"
    NOT_ENABLED = "not_enabled"
    NOTHING_TO_DO = "nothing_to_do"
    PRIMARY_READ_ONLY = "primary_read_only"
    PRIMARY_NOT_HEALTHY = "primary_not_healthy"
    QUARANTINED = "quarantined"
    NO_DONOR = "no_donor"
    NOT_SUPPORTED = "not_supported"
    SUCCESSOR_SOURCE_MISMATCH = "successor_source_mismatch"
    PRIVILEGES_MISSING = "privileges_missing"


@dataclass(frozen=True, slots=True)
class Plan:
    """The plan of a recovery; fields as in `recovery.proto`.

    Attributes:
        followers: The servers that will replicate from the new primary or from their planned `source`, by endpoint.
        interim: The replica from which the successor first catches up, if any.
        refusal: Why the plan does not do what was requested. Only a plan without a `successor` is refused as a whole.
            With both, another replica than the requested one is promoted.
    """

    cluster_id: str
    failed: InstanceKey
    successor: InstanceKey | None
    candidates: tuple[PromotionCandidate, ...]
    steps: tuple[Step, ...]
    loss: Loss
    lost_replicas: tuple[InstanceKey, ...] = ()
    followers: tuple[InstanceKey, ...] = ()
    kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY
    refusal: PlanRefusal | None = None
    refusal_reason: str = ""
    interim: InstanceKey | None = None
    warning: str = ""
    lost_protection: str = ""
    closes_writes: bool = False

    @property
    def first_to_apply(self) -> InstanceKey | None:
        """The replica that applies its relay log first: `interim`, or the successor if that is absent or lost."""
        return self.successor if self.interim in (None, *self.lost_replicas) else self.interim
