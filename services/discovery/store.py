"""Stores the last known instances, the aliases of clusters and the history with SQLAlchemy Core.

One thread writes from a queue with at most one state per instance, so a slow or broken store neither delays probes nor
fills the memory. A failed write is retried; until it succeeds, `healthy` is false.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from google.protobuf.message import DecodeError
from primacy.discovery.v1.discovery_pb2 import HistoryEvent as HistoryMessage
from sqlalchemy.exc import SQLAlchemyError

from services.discovery.convert import event_from_proto, event_to_proto, instance_from_state, instance_to_state
from services.discovery.core.model import StoredTopology
from services.discovery.core.topology.history import HistoryEvent, HistoryQuery
from services.shared.runtime.clock import from_wall_us, to_wall_us, utc_now, wall_clock_step
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.runtime.sql_store import open_store, reason_of, unusable
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

_MAX_STATE: Final = 2**24 - 1
METADATA: Final = sa.MetaData()
HISTORY: Final = sa.Table(
    "discovery_history",
    METADATA,
    sa.Column("number", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True, autoincrement=True),
    sa.Column("event_us", sa.BigInteger, nullable=False),
    sa.Column("host", sa.String(255), nullable=False),
    sa.Column("port", sa.Integer, nullable=False),
    sa.Column("kind", sa.String(30), nullable=False),
    sa.Column("cluster_id", sa.String(36), nullable=False),
    sa.Column("event", sa.LargeBinary(_MAX_STATE), nullable=False),
    sa.Column("state", sa.LargeBinary(_MAX_STATE), nullable=True),
    sa.Index("discovery_history_instance", "host", "port", "event_us"),
    sa.Index("discovery_history_time", "event_us"),
)


def append(connection: sa.Connection, events: Sequence[HistoryEvent]) -> None:
    """Write events, in order."""
    if events:
        connection.execute(sa.insert(HISTORY), [_event_row(event) for event in events])


def prune(connection: sa.Connection, oldest_time: datetime) -> None:
    """Delete events before a time, except the newest one of each instance, which has its state at that time."""
    old = HISTORY.c.event_us < to_wall_us(oldest_time)
    newest = sa.select(sa.func.max(HISTORY.c.number)).where(old).group_by(HISTORY.c.host, HISTORY.c.port)
    # MySQL cannot select from the table that a statement deletes from, unless a derived table is materialised first.
    kept = set(connection.execute(newest).scalars())
    doomed = list(connection.execute(sa.select(HISTORY.c.number).where(old)).scalars())
    for number in doomed:
        if number not in kept:
            connection.execute(sa.delete(HISTORY).where(HISTORY.c.number == number))


def events(connection: sa.Connection, query: HistoryQuery) -> list[tuple[int, HistoryEvent]]:
    """Return events with their numbers, newest first."""
    statement = sa.select(HISTORY.c.number, HISTORY.c.event)
    if query.key is not None:
        statement = statement.where(HISTORY.c.host == query.key.host, HISTORY.c.port == query.key.port)
    if query.cluster_id:
        statement = statement.where(HISTORY.c.cluster_id == query.cluster_id)
    if query.begin_time is not None:
        statement = statement.where(HISTORY.c.event_us >= to_wall_us(query.begin_time))
    if query.end_time is not None:
        statement = statement.where(HISTORY.c.event_us < to_wall_us(query.end_time))
    if query.before_number is not None:
        statement = statement.where(HISTORY.c.number < query.before_number)
    rows = connection.execute(statement.order_by(HISTORY.c.number.desc()).limit(query.limit)).all()
    return [
        (row.number, event_from_proto(shifted(HistoryMessage.FromString(row.event), -wall_clock_step())))
        for row in rows
    ]


def states_at(connection: sa.Connection, time: datetime) -> tuple[list[Instance], datetime | None]:
    """Return the state of each instance at a time, and the time of the latest of these events; None = there is none."""
    newest = (
        sa.select(sa.func.max(HISTORY.c.number))
        .where(HISTORY.c.event_us <= to_wall_us(time))
        .group_by(HISTORY.c.host, HISTORY.c.port)
    )
    rows = connection.execute(
        sa.select(HISTORY.c.event_us, HISTORY.c.state).where(HISTORY.c.number.in_(newest))
    ).all()  # fmt: skip
    states = [instance_from_state(row.state) for row in rows if row.state is not None]
    return states, max((from_wall_us(row.event_us) for row in rows), default=None)


def oldest_time(connection: sa.Connection) -> datetime | None:
    """Return the time of the oldest stored event; None = there is none."""
    oldest = connection.execute(sa.select(sa.func.min(HISTORY.c.event_us))).scalar()
    return None if oldest is None else from_wall_us(oldest)


def _event_row(event: HistoryEvent) -> dict[str, Any]:
    return {
        "event_us": to_wall_us(event.event_time),
        "host": event.key.host,
        "port": event.key.port,
        "kind": event.kind.value,
        "cluster_id": event.cluster_id,
        "event": shifted(event_to_proto(event), wall_clock_step()).SerializeToString(),
        "state": None if event.state is None else instance_to_state(event.state),
    }


log = logging.getLogger(__name__)

INSTANCES: Final = sa.Table(
    "discovery_instance",
    METADATA,
    sa.Column("host", sa.String(255), primary_key=True),
    sa.Column("port", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("server_uuid", sa.String(36), nullable=False),
    sa.Column("cluster_id", sa.String(36), nullable=False),
    sa.Column("state", sa.LargeBinary(_MAX_STATE), nullable=False),
)
CLUSTERS: Final = sa.Table(
    "discovery_cluster",
    METADATA,
    sa.Column("cluster_id", sa.String(36), primary_key=True),
    sa.Column("alias", sa.String(300), nullable=False),
)
_REPLACE: Final = sa.text(
    "REPLACE INTO discovery_instance (host, port, server_uuid, cluster_id, state)"
    " VALUES (:host, :port, :server_uuid, :cluster_id, :state)"
)
"""SQLite and MySQL both have it. A statement that SQLAlchemy builds for each instance costs ten times as much."""
_DELETE: Final = sa.text("DELETE FROM discovery_instance WHERE host = :host AND port = :port")
SCHEMA_VERSION: Final = "0002"
"""Newest revision in `migrations/versions`."""
MAX_EVENTS: Final = 100_000
"""Maximum number of events that are queued while the store is broken; beyond it, the oldest are lost."""
PRUNE_EVERY_S: Final = 3600.0
RETRY_S: Final = 1.0
"""Pause after a failed write."""
SETTLE_S: Final = 1.0
"""How long urgent states are collected: a failure changes many instances, and its recovery needs the CPU in the
meantime."""


class SqlStore:
    """The SQL database. Blocking; the use cases use `StoreWriter` instead."""

    def __init__(self, engine: sa.Engine) -> None:
        self._engine = engine

    @classmethod
    def open(cls, url: str) -> SqlStore:
        """Connect and migrate the schema to the newest version.

        Raises:
            StoreUnusable: The file or server does not exist, is damaged or locked, or denies access.
        """
        migrations = Path(__file__).parent / "migrations"
        return cls(open_store(url, METADATA, migrations, "discovery_version", SCHEMA_VERSION))

    def load(self) -> StoredTopology:
        """Return the stored instances and aliases.

        Raises:
            StoreUnusable: The store cannot be read.
        """
        try:
            with self._engine.connect() as connection:
                states = connection.execute(sa.select(INSTANCES.c.state)).scalars().all()
                aliases = connection.execute(sa.select(CLUSTERS.c.cluster_id, CLUSTERS.c.alias)).all()
            instances = tuple(instance_from_state(state) for state in states)
            return StoredTopology(instances, {row.cluster_id: row.alias for row in aliases})
        except (SQLAlchemyError, DecodeError, OSError) as error:
            raise unusable(str(self._engine.url), error) from None

    def write(
        self,
        instances: dict[InstanceKey, Instance | None],
        aliases: dict[str, str],
        events: Sequence[HistoryEvent] = (),
    ) -> None:
        """Write instances (None = delete), aliases and events in one transaction.

        Raises:
            SQLAlchemyError: Nothing was written.
        """
        with self._engine.begin() as connection:
            if gone := [
                {"host": key.host, "port": key.port} for key, instance in instances.items() if instance is None
            ]:
                connection.execute(_DELETE, gone)
            if rows := [_row(instance) for instance in instances.values() if instance is not None]:
                connection.execute(_REPLACE, rows)
            for cluster_id, alias in aliases.items():
                connection.execute(sa.delete(CLUSTERS).where(CLUSTERS.c.cluster_id == cluster_id))
                connection.execute(sa.insert(CLUSTERS).values(cluster_id=cluster_id, alias=alias))
            append(connection, events)

    def prune_history(self, oldest_time: datetime) -> None:
        """Delete the events before a time.

        Raises:
            SQLAlchemyError: Nothing was deleted.
        """
        with self._engine.begin() as connection:
            prune(connection, oldest_time)

    def events(self, query: HistoryQuery) -> list[tuple[int, HistoryEvent]]:
        """Return events with their numbers, newest first.

        Raises:
            DependencyUnavailable: The store cannot be read.
        """
        return self._read(lambda connection: events(connection, query))

    def states_at(self, time: datetime) -> tuple[list[Instance], datetime | None]:
        """Return the state of each instance at a time, and the time of the latest of these events.

        Raises:
            DependencyUnavailable: The store cannot be read.
        """
        return self._read(lambda connection: states_at(connection, time))

    def oldest_time(self) -> datetime | None:
        """Return the time of the oldest stored event.

        Raises:
            DependencyUnavailable: The store cannot be read.
        """
        return self._read(oldest_time)

    def _read[Answer](self, question: Callable[[sa.Connection], Answer]) -> Answer:
        try:
            with self._engine.connect() as connection:
                return question(connection)
        except (SQLAlchemyError, DecodeError, OSError) as error:
            raise DependencyUnavailable("discovery's store", reason_of(error)) from None

    def close(self) -> None:
        """Close all connections."""
        self._engine.dispose()


def _row(instance: Instance) -> dict[str, object]:
    state = instance_to_state(instance)
    if len(state) > _MAX_STATE:  # One row that the database refuses would keep all others from being written.
        channels = tuple(altered(channel, received_gtid_set="") for channel in instance.channels)
        state = instance_to_state(altered(instance, executed_gtid_set="", purged_gtid_set="", channels=channels))
    return {
        "host": instance.key.host,
        "port": instance.key.port,
        "server_uuid": instance.server_uuid,
        "cluster_id": instance.cluster_id,
        "state": state,
    }


class StoreWriter:
    """A `Store` that writes in its own thread. Call `start` first and `close` at the end."""

    def __init__(self, store: SqlStore, delay: timedelta, history: timedelta = timedelta(days=30)) -> None:
        """Create a writer.

        Args:
            delay: Maximum delay of non-urgent states.
            history: How long events are stored.
        """
        self._history = history
        self._events: deque[HistoryEvent] = deque(maxlen=MAX_EVENTS)
        self._pruned_s = -PRUNE_EVERY_S
        self._store = store
        self._delay_s = delay.total_seconds()
        self._changed = threading.Condition()
        self._instances: dict[InstanceKey, Instance | None] = {}
        self._aliases: dict[str, str] = {}
        self._group_members: set[InstanceKey] = set()
        self._has_new_group_member = False
        self._urgent = False
        self._closing = False
        self._healthy = True
        self._thread = threading.Thread(target=self._run, name="store-writer", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def close(self) -> None:
        """Write the remaining data once and stop the thread; waits for a few seconds at most."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join(timeout=3 * RETRY_S)

    @property
    def healthy(self) -> bool:
        """Whether the last write succeeded."""
        return self._healthy

    def save(self, instances: Iterable[Instance], *, urgent: bool) -> None:
        """Schedule instances to be written.

        A new member of a group is written at once. If it restarts outside its group, only the stored state shows that
        it must not be made writable.
        """
        with self._changed:
            for instance in instances:
                self._instances[instance.key] = instance
                if instance.group is not None and instance.key not in self._group_members:
                    self._group_members.add(instance.key)
                    self._has_new_group_member = self._urgent = True
                    self._changed.notify()
            if (
                urgent and not self._urgent
            ):  # Waking a thread that already waits for more would cost the event loop time.
                self._urgent = True
                self._changed.notify()

    def remove(self, keys: Iterable[InstanceKey]) -> None:
        """Schedule the removal of instances."""
        with self._changed:
            for key in keys:
                self._instances[key] = None
                self._group_members.discard(key)
            self._urgent = True
            self._changed.notify()

    def save_alias(self, cluster_id: str, alias: str) -> None:
        """Schedule the alias of a cluster to be written."""
        with self._changed:
            self._aliases[cluster_id] = alias

    def note(self, events: Sequence[HistoryEvent]) -> None:
        """Schedule events to be written."""
        with self._changed:
            self._events.extend(events)

    def _prune(self) -> None:
        now_s = time.monotonic()
        if now_s - self._pruned_s >= PRUNE_EVERY_S:
            self._pruned_s = now_s
            with suppress(SQLAlchemyError, OSError):  # Retried after an hour; `healthy` shows a broken store.
                self._store.prune_history(utc_now() - self._history)

    def _run(self) -> None:
        while True:
            self._prune()
            with self._changed:
                self._changed.wait_for(lambda: self._urgent or self._closing, timeout=self._delay_s)
                if self._urgent:
                    settle_s = min(SETTLE_S, self._delay_s)
                    self._changed.wait_for(lambda: self._closing or self._has_new_group_member, timeout=settle_s)
                events = tuple(self._events)
                self._events.clear()
                instances, self._instances = self._instances, {}
                aliases, self._aliases = self._aliases, {}
                self._urgent = self._has_new_group_member = False
                closing_now = self._closing
            if (instances or aliases or events) and not self._write(instances, aliases, events):
                with self._changed:  # Data that arrived in the meantime is newer.
                    self._events.extendleft(reversed(events))
                    self._instances = {**instances, **self._instances}
                    self._aliases = {**aliases, **self._aliases}
                    if not self._closing:
                        self._changed.wait(timeout=RETRY_S)
            if closing_now:
                return

    def _write(
        self, instances: dict[InstanceKey, Instance | None], aliases: dict[str, str], events: Sequence[HistoryEvent]
    ) -> bool:
        problem = ""
        try:
            self._store.write(instances, aliases, events)
        except (SQLAlchemyError, OSError) as error:
            problem = reason_of(error)
        if self._healthy == bool(problem):
            self._healthy = not problem
            if problem:
                log.error("discovery.store_unavailable", extra={"problem": problem})
            else:
                log.info("discovery.store_available")
        return not problem
