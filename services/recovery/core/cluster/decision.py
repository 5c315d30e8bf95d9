"""The result of `decide`, and the rows of its table."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field

from services.recovery.core.cluster.record import MemberRecord
from services.recovery.core.model.finding import BlockedFinding, Finding
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.channel import Upstream
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Row(enum.IntEnum):
    """The rows of the table in `docs/concepts/roles.md`."""

    HANDS_OFF = 1
    PROMOTED_BY_HAND = 2
    CLAIM_ENDED = 3
    DEPOSED = 4
    FENCE_LIFTED = 5
    STARTED_WRITABLE = 6
    RESTARTED_BESIDE_CLAIM = 7
    ADOPT = 8
    TWO_WRITERS = 9
    FAILED = 10
    LOST_DATA = 11
    RESTARTED = 12
    READ_ONLY = 13
    DEAD_SOURCE = 14
    STRANDED = 15
    REJOIN = 16
    REBUILD = 17
    DRIFT = 18


@dataclass(frozen=True, slots=True)
class Action:
    """A procedure that a row calls for.

    Attributes:
        finding: Its reason, with the server and the kind of procedure.
        target: The server to adopt, or the primary that the server is compared with or attached to.
        is_reported: The finding is one of analysis; otherwise it follows from the record.
    """

    row: Row
    finding: Finding
    target: InstanceKey | None = None
    is_reported: bool = False

    @property
    def kind(self) -> RecoveryKind | None:
        """None: no procedure exists for its finding."""
        return self.finding.recovery

    @property
    def server(self) -> InstanceKey:
        return self.finding.instance

    @property
    def is_fence(self) -> bool:
        return self.kind is RecoveryKind.FORMER_PRIMARY


@dataclass(frozen=True, slots=True)
class Wait:
    """Something that primacy does not do now, with the reason and the remedy.

    Attributes:
        on_leader: What blocks it on the leader, as far as this node can tell.
        action: The procedure that is held back; None: only an operator can decide.
    """

    row: Row
    blocked: BlockedFinding
    on_leader: BlockedFinding
    action: Action | None = None

    @property
    def is_alarm(self) -> bool:
        """Whether writes or a failover depend on it; not if only one replica stays behind."""
        return Row.RESTARTED_BESIDE_CLAIM <= self.row <= Row.DEAD_SOURCE

    @property
    def has_remedy(self) -> bool:
        """Whether its remedy rests on the record, which analysis does not have."""
        return self.action is None or self.row is Row.ADOPT or (self.is_alarm and not self.action.is_reported)


@dataclass(slots=True)
class Decision:
    """What is to be recorded and done in one cluster.

    Attributes:
        rows: The rows that applied.
        publish: A writer to publish without a procedure; nothing else is decided then.
        notes, removed: Changes of the record: members, and server UUIDs.
        procedure: The one to start. It was chosen with the notes, so they are written with its registration.
        fences: Servers that the open procedure must fence.
        cancels_changes: Servers with a finding for which an open topology change is cancelled.
        cancels_repairs: Servers for which an open rejoin, rebuild or reconciliation is cancelled, too.
        upstreams: The upstreams to record; None = unchanged.
        is_settled: The decision stays empty until the record, the registry or more than a position changes.
    """

    rows: set[Row] = field(default_factory=set)
    publish: Instance | None = None
    notes: Sequence[MemberRecord] = ()
    removed: Sequence[str] = ()
    procedure: Action | None = None
    fences: list[InstanceKey] = field(default_factory=list)
    cancels_changes: list[InstanceKey] = field(default_factory=list)
    cancels_repairs: list[InstanceKey] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    is_settled: bool = False
    upstreams: tuple[Upstream, ...] | None = None
