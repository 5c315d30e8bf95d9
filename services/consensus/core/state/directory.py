"""The primary of each cluster, with an epoch, as defined by the replicated log.

The epoch of a cluster increases by one with every change, so that clients can ignore older answers. A discovered
primary replaces only the entry that discovery had read, never one that a recovery has written in the meantime.

After a restore, the entries from before it are unconfirmed. No reader sees them, so their clusters count as not
published until recovery has read the servers and published a primary. That entry inherits alias and former primaries.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple, replace

from services.consensus.core.state.commands import PublishPrimary
from services.consensus.core.state.rows import PRIMARIES, RESTORES, Change, ChangeIndex, Record, Row, RowsOf, Value, put
from services.shared.topology.key import is_endpoint

MAX_FORMER: Final = 8


class FormerPrimary(Struct, frozen=True, array_like=True):
    """A former primary of a cluster, and its last epoch."""

    host: str
    port: int
    server_uuid: str
    epoch: int


class PublishedPrimary(Record, frozen=True):
    """The primary of one cluster.

    Attributes:
        epoch: Increases with every change: by one, or by more after a restore.
        publish_ms: When it was published, Unix milliseconds of the log's clock.
        recovery_id: Recovery that promoted it; empty = discovered.
        former: Its predecessors, newest first, at most `MAX_FORMER`.
        log_index: Entry that wrote it.
    """

    cluster_id: str
    alias: str
    host: str
    port: int
    server_uuid: str
    epoch: int
    publish_ms: int
    recovery_id: str
    former: tuple[FormerPrimary, ...]
    log_index: int

    def to_row(self, *owner: Value) -> Row:
        *before, _, log_index = super().to_row(*owner)
        former = json.dumps([astuple(former) for former in self.former], separators=(",", ":"))
        return (*before, former, log_index)

    @classmethod
    def from_row(cls, *row: Any) -> PublishedPrimary:
        *before, former, log_index = row
        return super().from_row(*before, json.loads(former), log_index)


class Restore(Record, frozen=True):
    """The last restore of the group.

    Attributes:
        log_index: Where the log continued; 0 = the group was never restored.
        first_epoch: Lowest epoch of the primaries that are published since.
    """

    log_index: int = 0
    first_epoch: int = 1


class PrimaryDirectory:
    """The primaries of all clusters."""

    def __init__(self, rows: Mapping[str, Iterable[Any]], applied_index: int = 0) -> None:
        """Load the rows of the state after the entry `applied_index`."""
        self._restore = next((Restore.from_row(*row) for _, *row in rows.get(RESTORES, ())), Restore())
        self._primaries: dict[str, PublishedPrimary] = {}
        self._unconfirmed: dict[str, PublishedPrimary] = {}
        for primary in (PublishedPrimary.from_row(*row) for row in rows.get(PRIMARIES, ())):
            entries = self._unconfirmed if primary.log_index < self._restore.log_index else self._primaries
            entries[primary.cluster_id] = primary
        # The rows do not tell when a cluster was renamed.
        self._changes: ChangeIndex[str] = ChangeIndex(known_from=applied_index)

    def get(self, cluster_id: str) -> PublishedPrimary | None:
        return self._primaries.get(cluster_id)

    def find(self, cluster: str) -> PublishedPrimary | None:
        """Return the primary of a cluster by id or exact alias; None if two clusters share the alias."""
        primary = self._primaries.get(cluster)
        if primary is not None:
            return primary
        named = [primary for primary in self._primaries.values() if primary.alias == cluster]
        return named[0] if len(named) == 1 else None

    def is_unconfirmed(self, *names: str) -> bool:
        """Return whether a cluster with one of these ids or aliases has not been published since a restore."""
        return any(primary.cluster_id in names or primary.alias in names for primary in self._unconfirmed.values())

    def find_server(self, endpoint: str) -> PublishedPrimary | None:
        """Return the primary of the cluster whose present or former primary is the server at `host:port`."""
        for primary in self._primaries.values():
            former = (f"{former.host}:{former.port}" for former in primary.former)
            if endpoint in (f"{primary.host}:{primary.port}", *former):
                return primary
        return None

    def all(self) -> tuple[PublishedPrimary, ...]:
        """Return all primaries, by alias and cluster id."""
        return tuple(sorted(self._primaries.values(), key=lambda primary: (primary.alias, primary.cluster_id)))

    def note_change(self, cluster_id: str, index: int) -> None:
        """Record that the name, drain, closure or subclusters of a cluster have changed in the reported entry."""
        if cluster_id in self._primaries:
            self._changes.note(cluster_id, index)

    def rewrite(self, cluster_id: str, index: int) -> tuple[Change, ...]:
        """Give an entry a new log index, because it takes over a name: clients keep the entry with the higher one."""
        if cluster_id not in self._primaries:
            return ()
        primary = self._primaries[cluster_id] = replace(self._primaries[cluster_id], log_index=index)
        self._changes.note(cluster_id, index)
        return (put(PRIMARIES, primary.to_row()),)

    def changed_since(self, log_index: int) -> Sequence[PublishedPrimary]:
        """Return the primaries whose reported entry changed after a log index; all, if that is not known."""
        touched = self._changes.since(log_index)
        return self.all() if touched is None else [self._primaries[cluster_id] for cluster_id in touched]

    def next_epoch(self) -> int:
        """Return an epoch above those of all clusters."""
        return max((self._restore.first_epoch, *(primary.epoch + 1 for primary in self._primaries.values())))

    def rows(self) -> dict[str, Sequence[Row]]:
        entries = (*self._primaries.values(), *self._unconfirmed.values())
        return {
            PRIMARIES: RowsOf(entries, lambda primary: primary.to_row()),
            RESTORES: (self._restore.to_row(1),) if self._restore.log_index else (),
        }

    def publish(self, index: int, now_ms: int, command: PublishPrimary) -> tuple[tuple[Change, ...], PublishedPrimary]:
        """Publish a primary and return the resulting entry, which stays if the server is the same."""
        before = self._primaries.get(command.cluster_id)
        if before is not None and is_same_server(before, command):
            return (), before
        if before is not None and not command.recovery_id and before.epoch != command.replaced_epoch:
            return (), before
        unconfirmed = self._unconfirmed.pop(command.cluster_id, None)
        primary = PublishedPrimary(
            cluster_id=command.cluster_id,
            # Without a name, a cluster keeps the endpoint of its first primary as its alias.
            alias=unconfirmed.alias if unconfirmed and is_endpoint(command.alias) else command.alias,
            host=command.host,
            port=command.port,
            server_uuid=command.server_uuid,
            epoch=self._restore.first_epoch if before is None else before.epoch + 1,
            publish_ms=now_ms,
            recovery_id=command.recovery_id,
            former=_former_primaries(before or unconfirmed, command),
            log_index=index,
        )
        self._primaries[primary.cluster_id] = primary
        self._changes.note(primary.cluster_id, index)
        return (put(PRIMARIES, primary.to_row()),), primary


def is_same_server(before: PublishedPrimary, command: PublishPrimary) -> bool:
    published = before.host, before.port, before.server_uuid
    return published == (command.host, command.port, command.server_uuid)


def _former_primaries(before: PublishedPrimary | None, command: PublishPrimary) -> tuple[FormerPrimary, ...]:
    if before is None:
        return ()
    if is_same_server(before, command):
        return before.former
    ended = FormerPrimary(before.host, before.port, before.server_uuid, before.epoch)
    return (ended, *before.former)[:MAX_FORMER]
