"""The members of a cluster with their roles, and its pause, as the record of the cluster stores them."""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from services.recovery.core.model.plan import AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.channel import Upstream
from services.shared.topology.key import InstanceKey


class Role(enum.Enum):
    """What a server is in its cluster; described in `cluster.proto`."""

    PRIMARY = "primary"
    REPLICA = "replica"
    CLAIMED = "claimed"
    DEPOSED = "deposed"
    FENCED = "fenced"
    DIVERGED = "diverged"
    COPYING = "copying"
    LEFT = "left"


REPLACED: Final = (Role.DEPOSED, Role.FENCED, Role.DIVERGED, Role.COPYING)
"""Roles in which a server must not take writes, and must not be a source."""


@dataclass(frozen=True, slots=True)
class Member:
    """A server in the record of a cluster, identified by its UUID.

    Attributes:
        process: Start, in Unix seconds, of the mysqld process in which it was last confirmed read-only (the primary:
            writable); 0 = not confirmed.
        failures: Number of procedures of `failed_kind` for it that have failed in a row.
        next_try_time: No automatic procedure of that kind starts earlier; stored in whole milliseconds.
        position: A GTID set or position that it is known to have had; of a replaced MariaDB primary, the log state of
            its successor at that time. Empty = not known.
        acknowledged: What it can have acknowledged as the primary, by the failover that replaced it; None = not known.
        errant: The classification of its errant transactions, by its last fence. Consensus removes both when the
            member becomes the primary or a replica.
        subcluster: Its part of a cluster with a standby; empty = there is none, or in a note: unchanged.
    """

    server_uuid: str
    endpoint: InstanceKey
    role: Role
    process: int = 0
    failures: int = 0
    next_try_time: datetime | None = None
    position: str = ""
    failed_kind: RecoveryKind | None = None
    acknowledged: AcknowledgedTransactions | None = None
    errant: ExtraTransactions | None = None
    subcluster: str = ""

    @property
    def had(self) -> str:
        """The transactions that it is known to have had as the primary; empty in any other role."""
        return self.position if self.role is Role.PRIMARY else ""

    def without_back_off(self) -> Member:
        return replace(self, failed_kind=None, failures=0, next_try_time=None)


class EffectKind(enum.Enum):
    """What a step does to its server, and readings do not show in time; described in `cluster.proto`."""

    ACKNOWLEDGES = "acknowledges"
    REASSIGNED = "reassigned"
    WAIT_IN_DOUBT = "wait_in_doubt"


@dataclass(frozen=True, slots=True)
class ServerEffect:
    """The last effect of one kind on a server; `version` is the first one of the cluster's record that had it."""

    endpoint: InstanceKey
    kind: EffectKind | None
    version: int
    write_time: datetime


@dataclass(frozen=True, slots=True)
class Pause:
    """An operator has paused a cluster; `end_time` None = until it is resumed. An expired pause stays in the record."""

    owner: str
    reason: str
    end_time: datetime | None

    def is_active(self, now: datetime) -> bool:
        return self.end_time is None or now < self.end_time


@dataclass(frozen=True, slots=True)
class RecordUpdate:
    """What an operator changes in the record of a cluster; fields as in `UpdateClusterRequest`, None = unchanged."""

    notes: tuple[Member, ...] = ()
    forgotten: tuple[str, ...] = ()
    pause: Pause | None = None
    resume: bool = False
    partner: str | None = None
    upstreams: tuple[Upstream, ...] | None = None
    planned_work: PlannedWork | None = None
    merged_cluster_id: str = ""
