"""Operations: every change of a server as a value, with its SQL, its effect and its undo. Pure.

Plans, the journal and the executor exchange operations. SQL is rendered from them for servers and for people, and is
never read back. No operation contains a secret: its SQL has a mask, which the executor fills in.

In all methods, `before` is the state of the server before the operation. A docstring that begins with "MySQL:" or
"MariaDB:" describes an operation for that flavor only.
"""

import enum
import re
from collections.abc import Callable, Iterable
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import ClassVar, Final, Self

import msgspec

from services.shared.mysql.application_sessions import kill_idle
from services.shared.mysql.change_source import (
    LATER,
    ChannelConfig,
    change_channel,
    change_filters,
    change_source,
    position_options,
)
from services.shared.mysql.dialect import MASK, Dialect, account, identifier, literal
from services.shared.mysql.option_file import option_lines
from services.shared.mysql.read_only import ADMIT, BINDS_ADMINISTRATORS, KEEP_READ_LOCK, lock_out, without_clients
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.topology.channel import (
    BinlogPosition,
    ChannelSettings,
    ReplicationChannel,
    ReplicationFilters,
    ThreadState,
)
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered

DEFAULT_DIALECT: Final = Dialect(Flavor.MYSQL, (8, 4, 0))


def dialect_of(instance: Instance) -> Dialect:
    """Return the SQL dialect of a server. A server that was never read counts as MySQL 8.4."""
    flavor = instance.flavor or DEFAULT_DIALECT.flavor
    try:
        return Dialect.for_server(flavor, instance.version)
    except ValueError:
        return Dialect(flavor, DEFAULT_DIALECT.version)


class Operation(msgspec.Struct, frozen=True, tag="Operation", omit_defaults=True):
    """One change of one server, or a wait. The journal stores it under its own tag, which never changes."""

    repeatable: ClassVar[bool] = True
    """Whether the operation may be sent again if its outcome is unknown."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        """Return the statements. Raise `ValueError` if a setting that a server has reported is malformed."""
        return ()

    def apply(self, instance: Instance) -> Instance:
        """Return the state of a server after this operation, as far as an `Instance` shows the effect."""
        return instance

    def undo(self, before: Instance) -> Operations:
        """Return the operations that restore the state `before`, or none if that is unnecessary or impossible."""
        return ()

    @property
    def enables_writes(self) -> bool:
        return False

    def discards_relay_log(self, before: Instance) -> bool:
        """Return whether transactions that the server has received and not applied are deleted."""
        return False


Operations = tuple[Operation, ...]


def render_sql(operations: Iterable[Operation], dialect: Dialect) -> tuple[str, ...]:
    return tuple(statement for operation in operations for statement in operation.sql(dialect))


def apply_all(operations: Iterable[Operation], instance: Instance) -> Instance:
    for operation in operations:
        instance = operation.apply(instance)
    return instance


def build_undo(operations: Iterable[Operation], before: Instance) -> Operations:
    """Return the operations that undo a sequence, its last change first."""
    undo: Operations = ()
    for operation in operations:
        undo, before = (*operation.undo(before), *undo), operation.apply(before)
    return undo


class SetReadOnly(Operation, frozen=True, tag="SetReadOnly"):
    """Refuses or accepts writes. Refusing waits for running statements and commits.

    Attributes:
        administrators: Whether the writes of administrators are refused too. None means yes on MySQL, and no on
            MariaDB, where only newer releases support it.
    """

    read_only: bool
    administrators: bool | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        if self.read_only and dialect.mariadb and self.administrators:
            return (f"SET GLOBAL read_only = {BINDS_ADMINISTRATORS}",)
        if self.read_only and not dialect.mariadb and self.administrators is False:
            return "SET GLOBAL read_only = ON", "SET GLOBAL super_read_only = OFF"
        return (str(dialect.set_read_only(self.read_only)),)

    def apply(self, instance: Instance) -> Instance:
        # On MariaDB, the result has None instead of False while administrators can write.
        if instance.traits.lacks_super_read_only:
            super_read_only: bool | None = (self.read_only and self.administrators) or None
        else:
            super_read_only = self.read_only and self.administrators is not False
        write_time = instance.read_only_write_time if self.read_only and not super_read_only else None
        return altered(
            instance, read_only=self.read_only, super_read_only=super_read_only, read_only_write_time=write_time
        )

    def undo(self, before: Instance) -> Operations:
        if before.read_only is None or self.apply(before) == before:
            return ()
        return (SetReadOnly(True, before.super_read_only) if before.read_only else SetReadOnly(False),)

    @property
    def enables_writes(self) -> bool:
        return not self.read_only


class RefuseAllWrites(SetReadOnly, frozen=True, tag="RefuseAllWrites"):
    """MariaDB: kills application sessions and makes all new sessions read-only, in one statement; see `lock_out`."""

    read_only: bool = True
    replicates: bool = False

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (lock_out(*super().sql(dialect), replicates=self.replicates),)

    def apply(self, instance: Instance) -> Instance:
        return altered(super().apply(instance), read_only_write_time=None)


class AdmitWrites(Operation, frozen=True, tag="AdmitWrites"):
    """MariaDB: lifts the part of `RefuseAllWrites` that goes beyond `read_only`, and would also block the applier."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (ADMIT,)


class SetOfflineMode(Operation, frozen=True, tag="SetOfflineMode"):
    """MySQL: disconnects and refuses all clients except administrators. Waits for no lock."""

    offline: bool

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL offline_mode = {_format_value(self.offline)}",)

    def undo(self, before: Instance) -> Operations:
        return (SetOfflineMode(False),) if self.offline else ()


class AllowWriteTransactions(Operation, frozen=True, tag="AllowWriteTransactions"):
    """Lets new sessions start transactions that write; `read_only` still applies."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL {dialect.transaction_read_only_variable} = OFF",)


class RefuseWriteTransactions(Operation, frozen=True, tag="RefuseWriteTransactions"):
    """Makes new sessions start read-only, whatever their privileges. Waits for no lock."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL {dialect.transaction_read_only_variable} = ON",)

    def undo(self, before: Instance) -> Operations:
        return AllowWriteTransactions(), KillSessions()


class SetReadLock(Operation, frozen=True, tag="SetReadLock"):
    """Takes or releases the global read lock, which blocks all writes while the executor's session exists."""

    held: bool

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return ("FLUSH TABLES WITH READ LOCK" if self.held else "UNLOCK TABLES",)


class KeepReadLock(Operation, frozen=True, tag="KeepReadLock"):
    """MariaDB: leaves a session that holds the global read lock until the effect of `RefuseAllWrites` ends."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (KEEP_READ_LOCK,)


class PersistReadOnly(Operation, frozen=True, tag="PersistReadOnly"):
    """MySQL: keeps a server read-only after its next start, whatever its configuration file says."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        # PERSIST_ONLY needs more privileges.
        return ("SET PERSIST super_read_only = ON",)


class SetSemiSync(Operation, frozen=True, tag="SetSemiSync"):
    """Changes semi-synchronous replication. A field that is None stays unchanged.

    Attributes:
        source: Whether commits wait for replicas. Switching this off acknowledges every waiting commit to its client.
        replica: Whether the server acknowledges, from the next start of its IO thread.
        replica_count: The number of replicas that a commit waits for. MariaDB always waits for one.
        waits_without_replicas: Whether commits also wait while no replica is connected. True ends an earlier fallback
            to asynchronous replication.
    """

    source: bool | None = None
    replica: bool | None = None
    replica_count: int | None = None
    timeout: timedelta | None = None
    wait_point: str | None = None
    waits_without_replicas: bool | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return tuple(f"SET GLOBAL {name} = {value}" for name, value in self.variables(dialect).items())

    def variables(self, dialect: Dialect) -> dict[str, str]:
        """Return the server variables to set, in order."""
        source, replica = dialect.semi_sync_words
        values = {
            f"{source}_wait_point": self.wait_point if self.wait_point in ("AFTER_SYNC", "AFTER_COMMIT") else None,
            f"{source}_wait_no_{replica}": self.waits_without_replicas,
            f"{source}_wait_for_{replica}_count": None if dialect.mariadb else self.replica_count,
            f"{source}_timeout": None if self.timeout is None else self.timeout // timedelta(milliseconds=1),
            f"{source}_enabled": self.source,
            f"{replica}_enabled": self.replica,
        }
        return {f"rpl_semi_sync_{name}": _format_value(value) for name, value in values.items() if value is not None}

    def apply(self, instance: Instance) -> Instance:
        values = {
            "source_enabled": self.source,
            "replica_enabled": self.replica,
            "wait_for_replica_count": self.replica_count,
            "timeout": self.timeout,
            "wait_point": self.wait_point,
            "waits_without_replicas": self.waits_without_replicas,
        }
        changed_values = {name: value for name, value in values.items() if value is not None}
        return altered(instance, semi_sync=altered(instance.semi_sync, **changed_values))

    def undo(self, before: Instance) -> Operations:
        """Return the operations that switch both sides back. The count, the timeout and the other settings stay."""
        source = None if self.source in (None, before.semi_sync.source_enabled) else not self.source
        replica = None if self.replica in (None, before.semi_sync.replica_enabled) else not self.replica
        return () if source is None and replica is None else (SetSemiSync(source, replica),)


def _format_value(value: object) -> str:
    return "ON" if value is True else "OFF" if value is False else str(value)


class InterruptWait(SetSemiSync, frozen=True, tag="InterruptWait"):
    """Acknowledges the waiting commits to their clients, while later ones still wait.

    It is one statement, so a connection that is lost cannot leave the wait off. A commit whose thread wakes up only
    after the statement continues to wait, so it may have to be repeated. On MariaDB, it first kills the sessions of
    applications.
    """

    source: bool | None = True

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        (name,) = self.variables(dialect)
        statement = f"SET GLOBAL {name} = OFF, GLOBAL {name} = ON"
        return (without_clients(statement) if dialect.mariadb else statement,)


class Degrade(SetSemiSync, frozen=True, tag="Degrade"):
    """Switches semi-sync off on a primary with strict durability, so that its commits no longer wait.

    Writing the step's intent to the journal first marks the cluster as degraded. With `source=None`, the operation
    sends no statement and only marks the cluster.
    """

    source: bool | None = False


class EndDegradation(Operation, frozen=True, tag="EndDegradation"):
    """Waits until replicas have received the whole binary log. The success of its step marks the cluster as in sync.

    Attributes:
        replicas: The replicas to wait for. There are none if the durability is no longer strict.
    """

    replicas: tuple[InstanceKey, ...] = ()


class InstallSemiSync(Operation, frozen=True, tag="InstallSemiSync"):
    """MySQL: installs the plugin of the source side or of the replica side; `super_read_only` must be off."""

    source: bool

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        side = dialect.semi_sync_words[0 if self.source else 1]
        return InstallPlugin(f"rpl_semi_sync_{side}").sql(dialect)

    def apply(self, instance: Instance) -> Instance:
        return (SetSemiSync(source=False) if self.source else SetSemiSync(replica=False)).apply(instance)


class PersistOptions(Operation, frozen=True, tag="PersistOptions"):
    """MySQL: sets variables for the next start, over the option file; the running server is not changed."""

    options: dict[str, str]

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return tuple(f"SET PERSIST_ONLY {name} = {value}" for name, value in self.options.items())


class ResetPersisted(Operation, frozen=True, tag="ResetPersisted"):
    """MySQL: lets the option file decide about variables at the next start; the running server is not changed."""

    names: tuple[str, ...]

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return tuple(f"RESET PERSIST IF EXISTS {name}" for name in self.names)


class WriteOptionFile(Operation, frozen=True, tag="WriteOptionFile"):
    """MariaDB: the agent replaces the content of primacy's option file; the running server is not changed.

    No SQL is sent, so `sql` returns the lines of the file.
    """

    options: dict[str, str]

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return option_lines(self.options)


class PersistVariable(Operation, frozen=True, tag="PersistVariable"):
    """MySQL: sets a variable now, and for the next start."""

    name: str
    value: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (dialect.set_persistent(self.name, self.value),)


class SetVariables(Operation, frozen=True, tag="SetVariables"):
    """Sets variables until the next restart. Needs `GroupVersion.V0_5`."""

    values: dict[str, str]

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        if not all(re.fullmatch(r"\w+", word) for pair in self.values.items() for word in pair):
            raise ValueError(f"not plain names and values: {self.values}")
        return tuple(f"SET GLOBAL {name} = {value}" for name, value in self.values.items())


class RelaxFlushing(Operation, frozen=True, tag="RelaxFlushing"):
    """Ends the flushes at each commit, and keeps applied relay logs. If the server refuses it, nothing has changed."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        # The flush proves that the account has the privilege for `RestoreFlushing`.
        return (
            "FLUSH LOCAL ENGINE LOGS",
            "SET GLOBAL relay_log_purge = OFF, GLOBAL sync_binlog = 0, GLOBAL innodb_flush_log_at_trx_commit = 2",
        )


class RestoreFlushing(Operation, frozen=True, tag="RestoreFlushing"):
    """Undoes `RelaxFlushing`, and syncs both logs. The server has synced earlier binary logs at their rotation."""

    sync_binlog: int
    flush_log: int
    relay_log_purge: bool

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (
            f"SET GLOBAL sync_binlog = {self.sync_binlog}, GLOBAL innodb_flush_log_at_trx_commit = {self.flush_log}",
            "FLUSH LOCAL ENGINE LOGS, BINARY LOGS",
            f"SET GLOBAL relay_log_purge = {_format_value(self.relay_log_purge)}",
        )


class SetBinlogFormat(Operation, frozen=True, tag="SetBinlogFormat"):
    """Sets `binlog_format` until the next restart. MySQL refuses that while an applier runs."""

    binlog_format: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL binlog_format = {literal(self.binlog_format)}",)

    def apply(self, instance: Instance) -> Instance:
        return altered(instance, binlog_format=self.binlog_format)


class SetGtidConsistency(Operation, frozen=True, tag="SetGtidConsistency"):
    """MySQL: accepts, warns of (`WARN`) or rejects (`ON`) statements that are unsafe with GTIDs."""

    level: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (dialect.set_persistent("enforce_gtid_consistency", self.level),)


class SetGtidMode(Operation, frozen=True, tag="SetGtidMode"):
    """MySQL: changes `gtid_mode` by one step in `GTID_MODES`. The server then begins a new binary log file."""

    mode: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (dialect.set_persistent("gtid_mode", self.mode),)

    def apply(self, instance: Instance) -> Instance:
        return altered(instance, gtid_mode=self.mode)


class ReleaseCommits(Operation, frozen=True, tag="ReleaseCommits"):
    """Logs an event that changes nothing; its acknowledgement also covers all commits that wait.

    A replica that starts to acknowledge has already received those commits, and with GTID never acknowledges them.
    On MySQL the event is an empty transaction, the only kind that every `PRIVILEGE_CHECKS_USER` may apply. The applier
    of MariaDB checks no privileges.

    Attributes:
        gtid: MySQL logs an empty transaction only with an explicit GTID. The executor fills in the next free GTID.
    """

    gtid: str = "<next GTID>"

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return ("FLUSH QUERY CACHE",) if dialect.mariadb else InjectEmpty(self.gtid).sql(dialect)


class TimeCommits(Operation, frozen=True, tag="TimeCommits"):
    """Logs a few events that change nothing. Fails its step unless one of them waits no longer than `max_wait`."""

    max_wait: timedelta

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return ReleaseCommits().sql(dialect)


class Threads(enum.Flag):
    """The replication threads of a channel."""

    IO = 1
    SQL = 2
    BOTH = IO | SQL


NO_THREADS: Final = Threads(0)


class StopReplica(Operation, frozen=True, tag="StopReplica"):
    """Stops replication threads of one channel, or of all channels if `channel` is None."""

    threads: Threads = Threads.BOTH
    channel: str | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        single_thread_statements = {Threads.IO: dialect.stop_io_thread, Threads.SQL: dialect.stop_sql_thread}
        return (str(single_thread_statements.get(self.threads, dialect.stop_replica)(self.channel)),)

    def apply(self, instance: Instance) -> Instance:
        return _with_threads(instance, self.channel, self.threads, ThreadState.OFF)

    def undo(self, before: Instance) -> Operations:
        return _undo_thread_switch(StartReplica, self, before)


class StartReplica(Operation, frozen=True, tag="StartReplica"):
    """Starts replication threads of one channel, or of all channels if `channel` is None."""

    threads: Threads = Threads.BOTH
    channel: str | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        single_thread_statements = {Threads.IO: dialect.start_io_thread, Threads.SQL: dialect.start_sql_thread}
        return (str(single_thread_statements.get(self.threads, dialect.start_replica)(self.channel)),)

    def apply(self, instance: Instance) -> Instance:
        return _with_threads(instance, self.channel, self.threads, ThreadState.ON)

    def undo(self, before: Instance) -> Operations:
        return _undo_thread_switch(StopReplica, self, before)

    def discards_relay_log(self, before: Instance) -> bool:
        # With GTID, MariaDB deletes the relay log when a thread starts while both are stopped.
        return before.traits.discards_relay_log and any(
            self.channel in (None, channel.name) and channel.gtid_positioning and not _get_running_threads(channel)
            for channel in before.channels
        )


def find_started_threads(operations: Operations) -> Threads:
    threads = NO_THREADS
    for operation in operations:
        if isinstance(operation, StartReplica):
            threads |= operation.threads
    return threads


def start_without_threads(stopped_threads: Threads, start: StartReplica) -> Operations:
    """Return `start` without the `stopped_threads`, or no operation if no thread is left to start."""
    return (altered(start, threads=threads),) if (threads := start.threads & ~stopped_threads) else ()


def with_running_threads(operations: Operations, replica: Instance) -> Operations:
    """Return the operations of a re-point, changed so that they start each running thread that they stop.

    A plan leaves threads stopped that an operator or a backup has stopped. One that runs on `replica`, as it is now,
    was started after the plan. An applier that runs with `UNTIL` stays stopped, because it would pass that point.
    """
    stop = next((operation for operation in operations if isinstance(operation, StopReplica)), None)
    planned = find_started_threads(operations)
    if stop is None or (threads := planned | find_started_threads(stop.undo(replica))) == planned:
        return operations
    others = (operation for operation in operations if not isinstance(operation, StartReplica))
    return *others, StartReplica(threads, stop.channel)


def _with_threads(instance: Instance, name: str | None, threads: Threads, state: ThreadState) -> Instance:
    fields = {Threads.IO: "io_state", Threads.SQL: "sql_state"}
    return _with_channel(instance, name, **{fields[thread]: state for thread in threads})


def _with_channel(instance: Instance, name: str | None, **fields: object) -> Instance:
    """Return a server with changed fields in one channel, or in all channels if `name` is None."""
    channels = (
        altered(channel, **fields) if name in (None, channel.name) else channel for channel in instance.channels
    )
    return altered(instance, channels=tuple(channels))


def _undo_thread_switch(
    opposite: Callable[[Threads, str | None], Operation], switch: StopReplica | StartReplica, before: Instance
) -> Operations:
    """Return the opposite operation for exactly those threads that a start or a stop changes.

    For example, a stop of both threads finds only the applier running, so its undo starts only the applier. An applier
    that ran with `UNTIL` is not started again, because it would pass that point.
    """
    # `^` leaves the threads whose state differs between the old and the new channel.
    return tuple(
        opposite(changed, old.name if len(before.channels) > 1 else switch.channel)
        for old, new in zip(before.channels, switch.apply(before).channels, strict=True)
        if (
            changed := (_get_running_threads(old) ^ _get_running_threads(new))
            & (Threads.IO if old.runs_until else Threads.BOTH)
        )
    )


def _get_running_threads(channel: ReplicationChannel) -> Threads:
    """Return the threads that are not off. An IO thread that is still connecting counts as running."""
    is_stopped = {Threads.IO: channel.is_receiver_stopped, Threads.SQL: channel.is_applier_stopped}
    return Threads(sum(thread.value for thread in is_stopped if not is_stopped[thread]))


@dataclass(frozen=True, slots=True)
class PositionOf:
    """A position that the executor reads later: the end of a server's own log, or its position in its source's log."""

    instance: InstanceKey
    own_log: bool = False


class StartReplicaUntil(StartReplica, frozen=True, kw_only=True, tag="StartReplicaUntil"):
    """Starts the only channel; its applier stops at a position in the log of its source."""

    position_of: PositionOf
    position: BinlogPosition = LATER

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (str(dialect.start_replica_until(*position_options(dialect, self.position))),)

    def at(self, position: BinlogPosition) -> Self:
        return altered(self, position=position)


class StartReplicaUntilGtids(StartReplica, frozen=True, kw_only=True, tag="StartReplicaUntilGtids"):
    """Starts the only channel; its applier stops when it has executed a GTID set. MariaDB also stops its IO thread."""

    gtid_set: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        option = "master_gtid_pos" if dialect.mariadb else "SQL_AFTER_GTIDS"
        return (str(dialect.start_replica_until(f"{option} = {literal(self.gtid_set)}")),)


class ChangeSource(Operation, frozen=True, tag="ChangeSource"):
    """Sets the source of a stopped channel, or creates the channel.

    Attributes:
        config: The channel's options. An empty password stands for the password of the replication account.
        position_of: Where to read a position that is not known yet (`LATER`). If None, the channel's own applied
            position is used.
    """

    config: ChannelConfig
    position_of: PositionOf | None = None

    def __post_init__(self) -> None:
        assert not self.config.password, "operations are written to the journal"

    @classmethod
    def of(
        cls,
        channel: ReplicationChannel,
        source: InstanceKey,
        position: BinlogPosition | PositionOf | None = None,
        sql_delay: timedelta | None = None,
        *,
        keep_position: bool = False,
    ) -> Self:
        """Return the re-point of a channel, by GTID unless a position is given or kept; its other options stay."""
        config = ChannelConfig(
            channel.endpoint if source == channel.source else source,
            name=channel.name,
            position=LATER if isinstance(position, PositionOf) else position,
            keep_position=keep_position,
            heartbeat_period=channel.heartbeat_period,
            sql_delay=sql_delay,
            using_gtid="current_pos" if channel.using_gtid.lower() == "current_pos" else "slave_pos",
        )
        return cls(config, position if isinstance(position, PositionOf) else None)

    @property
    def needs_position(self) -> bool:
        return self.config.position == LATER

    def at(self, position: BinlogPosition) -> Self:
        return altered(self, config=replace(self.config, position=position))

    @property
    def is_by_gtid(self) -> bool:
        return self.config.position is None and not self.config.keep_position

    def with_current_heartbeat(self, instance: Instance) -> Self:
        """Return this re-point with the channel's current heartbeat period, which the server would otherwise reset."""
        # An operation with a password defines the whole channel, including its heartbeat period.
        channel = instance.channel_named(self.config.name)
        if channel is None or channel.heartbeat_period is None or self.config.password is not None:
            return self
        return altered(self, config=replace(self.config, heartbeat_period=channel.heartbeat_period))

    def with_settings_from(self, model_channel: ReplicationChannel, user: str = "") -> Self:
        """Return this operation with the settings of another server's channel, except the filters and the delay.

        Args:
            model_channel: Provides the account, TLS, compression, retries and the heartbeat period.
            user: The account to use instead of the model channel's account, or "".
        """
        settings = model_channel.settings and replace(
            model_channel.settings, filters=None, user="" if user else model_channel.settings.user
        )
        config = replace(
            self.config, heartbeat_period=model_channel.heartbeat_period, tls=model_channel.tls, settings=settings
        )
        return altered(self, config=replace(config, user=user or None, password=""))

    def for_io_thread_only(self) -> Self:
        """Return a re-point by GTID in the form that MySQL accepts while the applier runs; the relay log then stays."""
        return altered(self, config=replace(self.config, keep_position=True))

    def with_endpoint(self, endpoint: InstanceKey) -> Self:
        """Return the same operation with another endpoint of its source."""
        return altered(self, config=replace(self.config, source=endpoint))

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (str(change_source(dialect, self.config)),)

    def apply(self, instance: Instance) -> Instance:
        """Return the server with the re-pointed channel, or with a new stopped one. The relay log counts as empty."""
        config, off = self.config, ThreadState.OFF
        old = instance.channel_named(config.name)
        new = old or ReplicationChannel(config.source, config.name, io_state=off, sql_state=off)
        if config.source != new.endpoint:
            new = altered(new.from_source(config.source), source_uuid="")
        if not config.keep_position:
            new = altered(new, gtid_positioning=config.position is None, executed_position=config.position)
        delay = new.sql_delay if config.sql_delay is None else config.sql_delay
        new = altered(new, sql_delay=delay, received_gtid_set="", read_position=new.executed_position)
        channels = {channel.name: channel for channel in (*instance.channels, new)}
        return altered(instance, channels=tuple(channels.values()), channels_left_over=False)

    def undo(self, before: Instance) -> Operations:
        """Return the re-point to the old source, or the removal of the channel if this operation creates it."""
        channel = before.channel_named(self.config.name)
        if channel is None:
            return (ResetReplica(self.config.name),)
        position: BinlogPosition | PositionOf | None = None if channel.gtid_positioning else LATER
        if self.position_of is not None:
            # The stopped server between the two sources has the same state at a position in each of the two logs.
            position = replace(self.position_of, own_log=not self.position_of.own_log)
        delay = None if self.config.sql_delay is None else channel.sql_delay
        return (self.of(channel, channel.source, position, delay, keep_position=self.config.keep_position),)

    def discards_relay_log(self, before: Instance) -> bool:
        """Return True, unless the position is kept and the applier is running. See `for_io_thread_only`."""
        channel = before.channel_named(self.config.name)
        return not (self.config.keep_position and channel is not None and channel.is_applying)


class ChangeSourceByCommitTimes(ChangeSource, frozen=True, tag="ChangeSourceByCommitTimes"):
    """Sets a source whose binary log is searched for the position, after the applier has stopped."""


class ConnectUpstream(ChangeSource, frozen=True, kw_only=True, tag="ConnectUpstream"):
    """Creates a channel from a source outside the cluster, with the password that nodes store as `password_name`."""

    password_name: str

    def apply(self, instance: Instance) -> Instance:
        # `ChangeSource.apply` changes `channels`, so it gets the upstreams in that field.
        with_upstreams_as_channels = altered(instance, channels=instance.upstreams)
        return altered(instance, upstreams=super().apply(with_upstreams_as_channels).channels)


class ExpectPassword(Operation, frozen=True, tag="ExpectPassword"):
    """Fails its step unless this node has the password of an upstream.

    Attributes:
        stored_in: The channel whose stored password must be the same, if the server reveals that password.
        login: The source that must accept the password from this node, with the options of the connection.
    """

    password_name: str
    stored_in: str | None = None
    login: ChannelConfig | None = None


class SetPassword(Operation, frozen=True, tag="SetPassword"):
    """Sets the password of a channel. The IO thread must be stopped, and on MariaDB the applier too.

    Attributes:
        password_name: The name under which nodes store the password of an upstream. An empty name stands for the
            password of the replication account, and needs `GroupVersion.V0_5`.
        heartbeat_period: The channel's current heartbeat period, which MariaDB would otherwise reset.
    """

    channel: str
    password_name: str
    heartbeat_period: timedelta | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        password = f"{dialect.source_word}_PASSWORD = {MASK}"
        return (
            change_channel(dialect, self.channel, password, *_format_heartbeat_option(dialect, self.heartbeat_period)),
        )


def _format_heartbeat_option(dialect: Dialect, period: timedelta | None) -> list[str]:
    return [f"MASTER_HEARTBEAT_PERIOD = {period.total_seconds():.3f}"] if dialect.mariadb and period is not None else []


class SetFilters(Operation, frozen=True, tag="SetFilters"):
    """Sets the filters of a stopped channel until the server restarts."""

    channel: str
    filters: ReplicationFilters

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return change_filters(dialect, self.channel, self.filters)


class SetDelay(Operation, frozen=True, tag="SetDelay"):
    """Changes the delay of a stopped applier.

    Attributes:
        receiving: True if the IO thread keeps running, which preserves the relay log. MariaDB does not allow that.
        heartbeat_period: The channel's current heartbeat period, which MariaDB would otherwise reset.
    """

    channel: str
    delay: timedelta
    receiving: bool = True
    heartbeat_period: timedelta | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        delay = f"{dialect.source_word}_DELAY = {int(self.delay.total_seconds())}"
        return (
            change_channel(dialect, self.channel, delay, *_format_heartbeat_option(dialect, self.heartbeat_period)),
        )

    def apply(self, instance: Instance) -> Instance:
        return _with_channel(instance, self.channel, sql_delay=self.delay)

    def undo(self, before: Instance) -> Operations:
        channel = before.channel_named(self.channel)
        return () if channel is None else (altered(self, delay=channel.sql_delay),)

    def discards_relay_log(self, before: Instance) -> bool:
        return not self.receiving


class SetChannelTimers(Operation, frozen=True, tag="SetChannelTimers"):
    """Sets how soon a stopped IO thread will notice a lost connection, and connect again."""

    channel: str
    heartbeat_period: timedelta
    connect_retry: timedelta
    net_timeout: timedelta

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        word = dialect.source_word
        options = [
            f"{word}_HEARTBEAT_PERIOD = {self.heartbeat_period.total_seconds():.3f}",
            f"{word}_CONNECT_RETRY = {self.connect_retry.total_seconds():.0f}",
            *([] if dialect.mariadb else [f"{word}_RETRY_COUNT = 8640000"]),  # MySQL 8.4 gives up after 10 attempts.
        ]
        (timeout,) = SetNetTimeout(self.net_timeout).sql(dialect)
        # A stopping IO thread of MariaDB logs in to its source to end the dump thread, and waits up to 5 s for it.
        kill_timeout = ["SET GLOBAL rpl_semi_sync_slave_kill_conn_timeout = 1"] if dialect.mariadb else []
        return change_channel(dialect, self.channel, *options), timeout, *kill_timeout

    def apply(self, instance: Instance) -> Instance:
        settings = instance.settings and replace(instance.settings, replica_net_timeout=self.net_timeout)
        return _with_channel(altered(instance, settings=settings), self.channel, heartbeat_period=self.heartbeat_period)

    def discards_relay_log(self, before: Instance) -> bool:
        """Return whether both threads are stopped, because a change of the channel then deletes its relay log."""
        return not any(_get_running_threads(channel) for channel in before.channels if channel.name == self.channel)


class RestoreChannelTimers(SetChannelTimers, frozen=True, tag="RestoreChannelTimers"):
    """Undoes `SetChannelTimers`. Needs `GroupVersion.V0_5`."""

    retry_count: int | None = None

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        word = dialect.source_word
        options = [
            f"{word}_HEARTBEAT_PERIOD = {self.heartbeat_period.total_seconds():.3f}",
            f"{word}_CONNECT_RETRY = {self.connect_retry.total_seconds():.0f}",
        ]
        if self.retry_count is not None and not dialect.mariadb:
            options.append(f"{word}_RETRY_COUNT = {self.retry_count:d}")
        return *SetNetTimeout(self.net_timeout).sql(dialect), change_channel(dialect, self.channel, *options)


class SetNetTimeout(Operation, frozen=True, tag="SetNetTimeout"):
    """Sets how long IO threads wait for their source; a thread keeps the value with which it began to connect."""

    timeout: timedelta

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL {dialect.net_timeout_variable} = {self.timeout.total_seconds():.0f}",)


class RequestPublicKey(Operation, frozen=True, tag="RequestPublicKey"):
    """Lets a channel without TLS request the key of its source, which `caching_sha2_password` needs for a new login."""

    channel: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (change_channel(dialect, self.channel, f"GET_{dialect.source_word}_PUBLIC_KEY = 1"),)


class SetReplicaPosition(Operation, frozen=True, tag="SetReplicaPosition"):
    """MariaDB: sets the GTIDs after which its stopped channels resume. Never part of a plan, so never stored."""

    position: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL gtid_slave_pos = {literal(self.position)}",)


class ResetReplica(Operation, frozen=True, tag="ResetReplica"):
    """Removes a stopped channel with its account and its settings."""

    channel: str = ""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (str(dialect.reset_replica_all(self.channel)),)

    def apply(self, instance: Instance) -> Instance:
        return altered(instance, channels=tuple(other for other in instance.channels if other.name != self.channel))

    def discards_relay_log(self, before: Instance) -> bool:
        return True


class ResetRelayLog(Operation, frozen=True, tag="ResetRelayLog"):
    """Deletes the relay log and the file positions of a stopped channel, which keeps its source and its account."""

    channel: str = ""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (str(dialect.reset_replica(self.channel)),)

    def discards_relay_log(self, before: Instance) -> bool:
        return True


class StartRescue(Operation, frozen=True, tag="StartRescue"):
    """Creates and starts the temporary channel from the agent of a dead primary. No `Instance` shows that channel.

    Attributes:
        settings: The applier and TLS settings, copied from the replica's own channel.
        port: The agent's port, or 0 if the agent has not reported it yet.
    """

    host: str
    settings: ChannelSettings
    port: int = 0

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        source = InstanceKey(self.host, self.port)
        config = ChannelConfig(
            source, RESCUE_CHANNEL, user=RESCUE_CHANNEL, password="", tls=True, settings=self.settings
        )
        # A plan is shown before the agent has reported its port.
        change = str(change_source(dialect, config)).replace("_PORT = 0,", "_PORT = <port>,")
        return change, str(dialect.start_replica(RESCUE_CHANNEL))

    def undo(self, before: Instance) -> Operations:
        return (EndRescue(),)


class EndRescue(Operation, frozen=True, tag="EndRescue"):
    """Removes the channel of `StartRescue`, if it exists. Its relay log is only a copy of the primary's files."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return str(dialect.stop_replica(RESCUE_CHANNEL)), str(dialect.reset_replica_all(RESCUE_CHANNEL))


class SkipEventGroup(Operation, frozen=True, tag="SkipEventGroup"):
    """Makes a stopped applier without GTID skip its next transaction."""

    repeatable: ClassVar[bool] = False

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL {dialect.skip_counter_variable} = 1",)


MAX_INJECTED: Final = 200
"""Maximum number of empty transactions in one step; beyond that, a rebuild is less work and gives equal data."""


class InjectEmpty(Operation, frozen=True, tag="InjectEmpty"):
    """MySQL: commits an empty transaction with the GTID of another server."""

    gtid: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return f"SET gtid_next = {literal(self.gtid)}", "BEGIN", "COMMIT", "SET gtid_next = 'AUTOMATIC'"

    def apply(self, instance: Instance) -> Instance:
        executed = MysqlGtidSet.parse(instance.executed_gtid_set) | MysqlGtidSet.parse(self.gtid)
        return altered(instance, executed_gtid_set=str(executed))


class EnableEvent(Operation, frozen=True, tag="EnableEvent"):
    """Enables a scheduled event. Without its definer (`user@host`), it would run as primacy's account.

    Attributes:
        logged: True if replicas get the statement, which disables the event on the old primary.
    """

    database: str
    name: str
    definer: str
    logged: bool = True

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        event = f"{identifier(self.database)}.{identifier(self.name)}"
        alter = f"ALTER DEFINER = {account(self.definer)} EVENT {event} ENABLE"
        return (alter,) if self.logged else ("SET sql_log_bin = 0", alter, "SET sql_log_bin = 1")


class KillSessions(Operation, frozen=True, tag="KillSessions"):
    """Kills the sessions of applications. The statements depend on the sessions, so its SQL is a description."""

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return ("KILL each application session",)


class Kill(Operation, frozen=True, tag="Kill"):
    """Kills sessions, or only their statements. If a session has already ended, the remaining ones are still killed.

    A commit that waits for semi-sync continues to wait. On MariaDB that takes `SOFT`: one session waits for its whole
    commit group there, and a plain `KILL` of it reports success to the other clients. No order of plain kills avoids
    that, because any session may lead the next group.
    """

    repeatable: ClassVar[bool] = False
    connection_ids: tuple[int, ...]
    whole_session: bool = True

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        verb = "KILL SOFT" if dialect.mariadb else "KILL"
        verb = verb if self.whole_session else f"{verb} QUERY"
        return tuple(f"{verb} {connection_id:d}" for connection_id in self.connection_ids)


class KillStatement(Operation, frozen=True, tag="KillStatement"):
    """MariaDB: kills one statement by its query ID, and never a later statement of the same session."""

    repeatable: ClassVar[bool] = False
    query_id: int

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"KILL QUERY ID {self.query_id:d}",)


class KillIdle(Operation, frozen=True, tag="KillIdle"):
    """Kills sessions, each only if it has received no command since it was read. The server checks that itself.

    Attributes:
        sessions: For each session, its connection ID and its `ApplicationSession.activity`.
    """

    sessions: tuple[tuple[int, int], ...]

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return kill_idle(dialect, self.sessions)


class PurgeBinaryLogs(Operation, frozen=True, tag="PurgeBinaryLogs"):
    """Deletes the binary log files before `oldest_kept`."""

    oldest_kept: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"PURGE BINARY LOGS TO {literal(self.oldest_kept)}",)


PLUGIN_LIBRARIES: Final = {
    "clone": "mysql_clone.so",
    **{f"rpl_semi_sync_{side}": f"semisync_{side}.so" for side in ("source", "replica", "master", "slave")},
}
"""The plugins that may be installed."""


class InstallPlugin(Operation, frozen=True, tag="InstallPlugin"):
    """MySQL: loads a plugin, now and at every start."""

    name: str

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"INSTALL PLUGIN {self.name} SONAME {literal(PLUGIN_LIBRARIES[self.name])}",)


class AllowDonor(Operation, frozen=True, tag="AllowDonor"):
    """MySQL: names the only server from which this one may be cloned."""

    donor: InstanceKey

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        return (f"SET GLOBAL clone_valid_donor_list = {literal(str(self.donor))}",)


class Clone(Operation, frozen=True, tag="Clone"):
    """MySQL: replaces all data with that of a donor, and restarts the server. The executor fills in the account."""

    donor: InstanceKey
    user: str = "<account>"

    def sql(self, dialect: Dialect) -> tuple[str, ...]:
        donor = f"{literal(self.user)}@{literal(self.donor.host)}:{self.donor.port}"
        return (f"CLONE INSTANCE FROM {donor} IDENTIFIED BY {MASK}",)

    def discards_relay_log(self, before: Instance) -> bool:
        return True


class ExpectSource(Operation, frozen=True, tag="ExpectSource"):
    """Fails its step unless a channel has the source that the plan saw, or already the new source of the step."""

    channel: str
    source: InstanceKey


class Wait(Operation, frozen=True, kw_only=True, tag="Wait"):
    """Waits for a state of a channel, and fails its step at the timeout. If `channel` is None, there is only one."""

    channel: str | None = None
    timeout: timedelta = timedelta(seconds=10)

    @property
    def goal(self) -> str:
        """The state, as the words after "until it"."""
        raise NotImplementedError


class WaitForClients(Wait, frozen=True, tag="WaitForClients"):
    """Announces a drain, and ends each application session between two transactions. A timeout is not a failure."""

    @property
    def goal(self) -> str:
        return "has closed each application session between two transactions"


class WaitForLongWrites(Wait, frozen=True, tag="WaitForLongWrites"):
    """Waits until a primary has no write that would delay blocking writes, or that would take long to roll back.

    Attributes:
        kills: True if the sessions of such writes are killed, so that only their rollback is awaited.
    """

    kills: bool = False

    @property
    def goal(self) -> str:
        return "has no long write"


class WaitForReplication(Wait, frozen=True, tag="WaitForReplication"):
    """Waits until both threads run."""

    source: InstanceKey

    @property
    def goal(self) -> str:
        return f"replicates from {self.source}"


class WaitForLogin(Wait, frozen=True, tag="WaitForLogin"):
    """Waits until a source has accepted the IO thread, even if it cannot send from the requested position."""

    source: InstanceKey

    @property
    def goal(self) -> str:
        return f"has logged in to {self.source}"


class WaitForSource(Wait, frozen=True, tag="WaitForSource"):
    """Waits until the next source of a channel has executed all that the stopped channel has received."""

    source: InstanceKey

    @property
    def goal(self) -> str:
        return f"has nothing that {self.source} lacks"


class WaitForApplier(Wait, frozen=True, tag="WaitForApplier"):
    """Waits until all received transactions are applied."""

    @property
    def goal(self) -> str:
        return "has applied its relay log"


class WaitForAnonymous(Wait, frozen=True, tag="WaitForAnonymous"):
    """MySQL: waits until no open transaction lacks a GTID. One success is enough if all new transactions get GTIDs."""

    @property
    def goal(self) -> str:
        return "has no open transaction without a GTID"


class ObserveWorkload(Wait, frozen=True, tag="ObserveWorkload"):
    """MySQL: lasts for its whole timeout, and fails as soon as the server has counted an unsafe statement."""

    @property
    def goal(self) -> str:
        period = f" in {self.timeout.total_seconds():g} s" if self.timeout else ""
        return f"has counted no statement that is unsafe with GTIDs{period}"


class WaitForTransactions(Wait, frozen=True, tag="WaitForTransactions"):
    """Waits for the GTID set that another server has executed when the wait begins."""

    of: InstanceKey

    @property
    def goal(self) -> str:
        return f"has caught up with {self.of}"


class WaitForBatch(Wait, frozen=True, tag="WaitForBatch"):
    """Waits for the end of `StartReplicaUntilGtids`. An applier that stops early fails it; the timeout does not."""

    gtid_set: str

    @property
    def goal(self) -> str:
        return "has applied a batch of its backlog"


class WaitForPosition(Wait, frozen=True, tag="WaitForPosition"):
    """Waits until the applier has reached a position, or with `exact`, has stopped there."""

    position_of: PositionOf
    exact: bool = False

    @property
    def goal(self) -> str:
        return f"has {'stopped at' if self.exact else 'reached'} the position of {self.position_of.instance}"
