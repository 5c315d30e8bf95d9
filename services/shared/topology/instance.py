"""Instances as immutable values, with the attributes that operators set, and the names by which clusters are found.

Unknown values are `None` or empty, never zero: a value that was not read must not count as good.
"""

import enum
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from msgspec import field

from services.shared.topology.channel import OFFLINE_MODE, BinlogPosition, ReplicationChannel, ReplicationFilters
from services.shared.topology.drift import Drift
from services.shared.topology.gtid import NO_GTIDS, UNKNOWN_GTIDS, GtidSet
from services.shared.topology.key import InstanceKey, endpoint_in, is_address, is_endpoint
from services.shared.topology.reading import Reading, Suspicion
from services.shared.topology.role import Role
from services.shared.topology.server import (
    FAILED_WRITES,
    CommitWait,
    Flavor,
    GreyState,
    GroupMemberRole,
    GroupMemberState,
    GroupState,
    MariadbGtidState,
    SemiSync,
    ServerSettings,
    WaitCause,
    is_flushing_each_commit,
)
from services.shared.topology.shortfall import Lack, Shortfall
from services.shared.topology.traits import TRAITS, Traits
from services.shared.topology.value import Value, altered
from services.shared.topology.version import find_release

GAP_IN_LOG: Final = "gap"
"""Ends the `skip_trace` of a MariaDB replica whose binary log lacks a transaction from just before its restart."""
SEARCHING_LOG: Final = "-searching"
"""Ends the `skip_trace` of a restarted MariaDB replica while its binary log is searched for such a gap."""
UNCHECKED_RESTART: Final = "-unchecked"
"""Ends the `skip_trace` of a restarted MariaDB replica whose binary log neither shows a skip nor rules one out."""
_NO_FILTERS: Final = ReplicationFilters()


class PromotionRule(enum.Enum):
    """Preference of an instance for promotion; smaller values are better."""

    MUST = 0
    PREFER = 1
    NEUTRAL = 2
    PREFER_NOT = 3
    MUST_NOT = 4


@dataclass(frozen=True, slots=True)
class Downtime:
    """A period without automatic recovery of an instance. That of a drain stays after its end, until the undrain."""

    owner: str
    reason: str
    end_time: datetime
    is_drain: bool = False


@dataclass(frozen=True, slots=True)
class Tag:
    """A tag on an instance; it has no effect on recoveries."""

    name: str
    value: str = ""


@dataclass(frozen=True, slots=True)
class ReportedReplica:
    """A replica as reported by its source.

    Attributes:
        key: Its endpoint, as far as the source knows.
        server_uuid: Its server UUID; empty = not reported.
        server_id: Its server id; 0 = not reported.
        guessed: The endpoint was derived from other information.
        idle: The source sends it no binary log, so it is registered but does not replicate.
        log_reader: It is a tool such as gh-ost, not a server. It may still acknowledge commits.
    """

    key: InstanceKey
    server_uuid: str = ""
    server_id: int = 0
    guessed: bool = False
    idle: bool = False
    log_reader: bool = False


@dataclass(frozen=True, slots=True)
class UnreadEndpoint:
    """An endpoint that a server names, and at which no instance is known. The fields are those of `topology.proto`."""

    key: InstanceKey
    reason: str = ""
    excluded: bool = False


@dataclass(frozen=True, slots=True)
class Setback:
    """Transactions that a server had, and lacked later. The fields are those of `topology.proto`."""

    detect_time: datetime
    gtid_set: str = ""
    reused: bool = False
    process: int = 0
    of_replica: bool = False
    earlier_gtid_set: str = ""
    earlier_process: int = 0

    @property
    def gtids(self) -> GtidSet:
        return GtidSet.recorded(self.gtid_set)

    @property
    def earlier(self) -> Setback | None:
        """The unacknowledged setback before this one."""
        if not self.earlier_gtid_set:
            return None
        return Setback(self.detect_time, self.earlier_gtid_set, reused=True, process=self.earlier_process)

    @property
    def whole(self) -> Setback:
        """This setback and the earlier one as one; the parts of its GTID set may overlap."""
        if not self.earlier_gtid_set:
            return self
        lost = ",".join(filter(None, (self.earlier_gtid_set, self.gtid_set)))
        return Setback(self.detect_time, lost, reused=True, process=self.process)


class Instance(Value, frozen=True):
    """One server according to its last reading. The fields are those of `topology.proto`."""

    key: InstanceKey
    server_uuid: str = ""
    server_id: int = 0
    flavor: Flavor | None = None
    version: str = ""
    version_comment: str = ""
    hostname: str = ""
    cluster_id: str = ""
    read_only: bool | None = None
    super_read_only: bool | None = None
    log_bin: bool | None = None
    log_replica_updates: bool | None = None
    binlog_format: str = ""
    binlog_position: BinlogPosition | None = None
    gtid_mode: str = ""
    executed_gtid_set: str = ""
    purged_gtid_set: str = ""
    binlog_gtid_position: str = ""
    errant_gtid_set: str = ""
    channels: tuple[ReplicationChannel, ...] = ()
    semi_sync: SemiSync = field(default_factory=SemiSync)
    reported_replicas: tuple[InstanceKey, ...] = ()
    log_readers: tuple[str, ...] = ()
    data_center: str = ""
    region: str = ""
    environment: str = ""
    alias: str = ""
    promotion_rule: PromotionRule = PromotionRule.NEUTRAL
    depth: int | None = None
    co_primary: bool = False
    uptime: timedelta | None = None
    """A probe reads it to within a second. A step of a recovery reads a lower bound, because proofs rest on it."""
    reading: Reading = field(default_factory=Reading)
    downtime: Downtime | None = None
    group: GroupState | None = None
    mariadb_gtid_state: MariadbGtidState | None = None
    settings: ServerSettings | None = None
    connection_count: int | None = None
    gtid_read_time: datetime | None = None
    binlog_position_time: datetime | None = None
    log_filters: str = ""
    errant_gtid_unknown_reason: str = ""
    replica_reports: tuple[ReportedReplica, ...] = ()
    other_cluster_ids: tuple[str, ...] = ()
    other_endpoints: tuple[InstanceKey, ...] = ()
    addresses: tuple[str, ...] = ()
    first_seen_time: datetime | None = None
    tags: tuple[Tag, ...] = ()
    pools: tuple[str, ...] = ()
    suspicion: Suspicion | None = None
    grey: GreyState | None = None
    channels_left_over: bool = False
    """A primary with channels left over from its time as a replica: see `replication_graph` in discovery."""
    tx_read_only: bool | None = None
    read_only_write_time: datetime | None = None
    commit_wait: CommitWait | None = None
    """When it was last seen to commit a client's write although it is read-only; None = it does not do so now."""
    restart_gtid_set: str | None = None
    truncated_log_end: BinlogPosition | None = None
    setback: Setback | None = None
    unread_endpoints: tuple[UnreadEndpoint, ...] = ()
    shares_uuid: bool = False
    moved: bool = False
    resolves_elsewhere: bool = False
    process: int = 0
    upstreams: tuple[ReplicationChannel, ...] = ()
    """Its channels from outside its cluster. They are no edges of the replication graph, so `channels` omits them."""
    has_complete_log: bool = False
    has_closed_log: bool = False
    has_unread_log: bool = False
    state_before_writes: str | None = None
    role: Role | None = None
    """Its role in the record of its cluster; None = there is no record, or it is not a member. Set by discovery."""
    drift: tuple[Drift, ...] = ()
    """Its data drift in that record. Set by discovery."""
    shortfalls: tuple[Shortfall, ...] = ()
    """What keeps it from serving as its primary does. Set by discovery; `readiness.py` judges them."""
    skip_trace: str = ""
    """Changes whenever its applier may have skipped a transaction; empty = it shows no such trace."""
    verified_address: str = ""
    """The IP address at which its last successful probe reached it; empty = not read since discovery started."""
    has_tls: bool | None = None
    """Whether the connection of its last successful probe used TLS; None = not read, or `mysql.tls` is off."""

    @property
    def responds(self) -> bool:
        """Whether its last probe succeeded and is recent, so that its other facts describe the present.

        The opposite is not a failure: see `Reading.has_failed`.
        """
        return self.reading.last_check_valid

    @property
    def traits(self) -> Traits:
        """How servers of its flavor behave."""
        return TRAITS[self.flavor]

    def has_flavor_of(self, other: Instance) -> bool:
        """Return whether both are of one flavor, so that their GTIDs and versions can be compared."""
        return self.flavor is other.flavor

    def has_flavor(self, flavor: Flavor) -> bool:
        """Return whether it is of the flavor of its cluster, so that its GTIDs and its version can be compared."""
        return self.flavor is flavor

    @property
    def address(self) -> InstanceKey | None:
        """The IP endpoint at which a server that is listed by name responds now, IPv4 first; None = there is none."""
        if not self.addresses or self.key.host in self.addresses or self.key.is_loopback:
            return None
        if self.resolves_elsewhere or not self.reading.last_check_valid:
            return None
        return InstanceKey(min(self.addresses, key=lambda address: (":" in address, address)), self.key.port)

    def is_foreign_address(self, host: str) -> bool:
        """Return whether a host is an IP address that the name of this server is known not to have now."""
        return self.address is not None and is_address(host) and host not in self.addresses

    @property
    def series(self) -> tuple[int, ...]:
        """The first two numbers of the version, such as (8, 4); empty if it is unknown. See also `is_older_than`."""
        release = find_release(self.version)
        return () if release is None else release[:2]

    def is_older_than(self, version: str) -> bool:
        """Return whether the server is known to run an earlier release than `version`, such as "5.7.23" or "8.0"."""
        own, other = find_release(self.version), find_release(version)
        return own is not None and other is not None and own < other

    @property
    def steady(self) -> bool:
        """Whether its last reading, of any age, is complete and shows nothing that is about to change.

        This selects the cheap way to apply and send the next reading. It is no verdict on health.
        """
        reading = self.reading
        return not (
            reading.has_failed
            or reading.slow
            or reading.gaps
            or self.errant_gtid_set
            or self.errant_gtid_unknown_reason
            or self.shares_uuid
            or self.moved
            or self.resolves_elsewhere
            or self.commit_wait
            or self.has_closed_log
            or self.has_broken_replication
            or (self.group and self.group.state is not GroupMemberState.ONLINE)
        )

    @property
    def has_missed_transactions(self) -> bool:
        """Whether it has read past transactions of its source without applying them."""
        return any(shortfall.lack is Lack.MISSED_TRANSACTIONS for shortfall in self.shortfalls)

    @property
    def has_missed_under_former_id(self) -> bool:
        """Whether it has missed transactions, and has just got another server ID."""
        return any(shortfall.lack is Lack.MISSED_TRANSACTIONS and shortfall.subject for shortfall in self.shortfalls)

    @property
    def fails_writes(self) -> bool:
        """Whether its last write probe failed for another reason than `read_only`."""
        return self.grey is not None and self.grey.write_state in FAILED_WRITES

    @property
    def sources(self) -> tuple[InstanceKey, ...]:
        """Sources of this instance, without detached sources (`//host`) and left-over channels."""
        if not self.channels or self.channels_left_over:  # Called about ten times per probe.
            return ()
        return tuple([channel.source for channel in self.channels if channel.names_source])

    @property
    def allows_anonymous(self) -> bool:
        """Whether its `gtid_mode` permits transactions without a GTID, which its GTID sets do not show."""
        return self.gtid_mode.upper() not in ("", "ON")

    def gtids_in(self, *texts: str) -> GtidSet:
        """Return the union of some GTID sets in its flavor. A text is parsed when it is first needed, and cached."""
        return GtidSet.of(self.flavor, ",".join(filter(None, texts)))

    @property
    def executed_gtids(self) -> GtidSet:
        """Its last known executed set; unknown if it was never read."""
        is_read = self.executed_gtid_set or self.reading.last_seen_time is not None
        return GtidSet.of(self.flavor, self.executed_gtid_set) if is_read else UNKNOWN_GTIDS

    @property
    def replicated_gtids(self) -> GtidSet:
        """MariaDB's `gtid_slave_pos`, which its own writes do not advance; empty on MySQL."""
        return self.gtids_in(self.mariadb_gtid_state.replica_position) if self.mariadb_gtid_state else NO_GTIDS

    def with_executed(self, gtids: GtidSet) -> Instance:
        """Return the server as if it had executed exactly these transactions."""
        return altered(self, executed_gtid_set=str(gtids))

    @property
    def purged_gtids(self) -> GtidSet:
        return GtidSet.of(self.flavor, self.purged_gtid_set)

    @property
    def errant_gtids(self) -> GtidSet:
        return GtidSet.of(self.flavor, self.errant_gtid_set)

    @property
    def served_gtid_set(self) -> str:
        """The transactions that its replicas can have; on a Galera node `gtid_current_pos` lacks those of others."""
        return self.binlog_gtid_position if self.group and self.binlog_gtid_position else self.executed_gtid_set

    @property
    def channels_in_use(self) -> tuple[ReplicationChannel, ...]:
        """The channels, unless they are left over from the time as a replica."""
        return () if self.channels_left_over else self.channels

    @property
    def stalled(self) -> bool:
        """Whether its commits waited for a frozen or full disk when it was last probed successfully."""
        return self.commit_wait is not None and self.commit_wait.cause.is_failure

    @property
    def has_local_commit_wait(self) -> bool:
        """Whether its commits wait, and are not known to wait for a replica: for the disk or a lock, for example."""
        return self.commit_wait is not None and self.commit_wait.cause is not WaitCause.SEMI_SYNC

    @property
    def writable(self) -> bool:
        """Whether it responds, is not read-only and can commit."""
        locked_out = self.tx_read_only and self.stalled  # Its fence waits for the disk.
        writable = self.reading.last_check_valid and self.read_only is False and not locked_out
        return writable and (self.group is None or self.group.can_commit)

    @property
    def takes_writes(self) -> bool:
        """Whether it is writable, or responds and commits writes of privileged accounts despite `read_only`."""
        return self.writable or (self.reading.last_check_valid and self.read_only_write_time is not None)

    @property
    def admits_writes(self) -> bool:
        """Whether it takes writes, or responds and has only `read_only`, which exempts privileged accounts."""
        binds_all = self.super_read_only or self.tx_read_only
        return self.takes_writes or (self.reading.last_check_valid and self.read_only is True and not binds_all)

    @property
    def is_fenced(self) -> bool:
        """Whether it responds, and is read-only for every account."""
        return self.is_read_only and not self.admits_writes

    @property
    def is_offline(self) -> bool:
        """Whether it is in `offline_mode`. That refuses the probe too, unless its account is an administrator."""
        if self.responds:
            return self.settings is not None and bool(self.settings.offline_mode)
        return self.reading.error_number == OFFLINE_MODE

    @property
    def is_partly_fenced(self) -> bool:
        """Whether it lacks `read_only`, but has what a fence sets first: `offline_mode`, on MariaDB `tx_read_only`."""
        is_offline = self.settings is not None and self.settings.offline_mode
        return self.read_only is False and bool(self.tx_read_only if self.flavor is Flavor.MARIADB else is_offline)

    @property
    def overrides_fence(self) -> bool:
        """Whether its own position advances although both `read_only` and `tx_read_only` are on."""
        return bool(self.tx_read_only) and self.read_only_write_time is not None

    @property
    def is_top(self) -> bool:
        """Whether it has the place of a primary: no source, or only its co-primary, and it is in its group if any."""
        return (self.co_primary or not self.sources) and not self.is_outside_group

    @property
    def leads(self) -> bool:
        """Whether it is writable as a primary."""
        return self.writable and self.is_top

    @property
    def is_group_member(self) -> bool:
        """Whether it belongs to a replication group, in whatever state."""
        return self.group is not None and bool(self.group.name)

    @property
    def is_group_primary(self) -> bool:
        """Whether its replication group has given it the role of a primary, in whatever state."""
        return self.group is not None and self.group.role is GroupMemberRole.PRIMARY

    @property
    def is_outside_group(self) -> bool:
        """Whether it belongs to a Galera cluster or a replication group, and runs without it."""
        return self.group is not None and self.group.state is GroupMemberState.OFFLINE

    @property
    def replicating(self) -> bool:
        """Whether it has channels, and both threads of each are running, according to the server."""
        return bool(self.channels) and all(channel.replicating for channel in self.channels)

    @property
    def is_replicating(self) -> bool:
        """Whether it responds and replicates. `replicating` also holds for the last reading of a dead server."""
        return self.responds and self.replicating

    @property
    def has_broken_replication(self) -> bool:
        """Whether it is a replica, and a thread of one of its channels does not run."""
        return bool(self.channels_in_use) and not self.replicating

    @property
    def known_lag(self) -> timedelta | None:
        """The highest lag of its channels; None = it has none, does not respond, or one lag is not known."""
        lags = [lag for channel in self.channels_in_use if (lag := channel.known_lag) is not None]
        return max(lags) if self.responds and lags and len(lags) == len(self.channels) else None

    @property
    def lags(self) -> bool:
        """Whether a channel in use is known to lag more than is reasonable by default."""
        return any(channel.lags() for channel in self.channels_in_use)

    @property
    def uses_gtids(self) -> bool:
        """Whether its `gtid_mode` is on; without such a mode, whether all its channels are positioned by GTID."""
        if self.traits.has_gtid_positions:
            return all(channel.gtid_positioning for channel in self.channels)
        return self.gtid_mode == "ON"

    @property
    def is_receiving(self) -> bool:
        """Whether a channel was connected to its source at its last reading."""
        return any(channel.is_receiving for channel in self.channels)

    def receives_from(self, source: InstanceKey) -> bool:
        """Return whether a channel was connected to this source at its last reading."""
        return any(channel.is_receiving and channel.source == source for channel in self.channels)

    @property
    def may_receive(self) -> bool:
        """Whether it has an IO thread that is not known to be stopped."""
        return not all(channel.is_receiver_stopped for channel in self.channels)

    def may_receive_from(self, source: InstanceKey) -> bool:
        """Return whether it has a channel from this source whose IO thread is not known to be stopped."""
        channel = self.channel_from(source)
        return channel is not None and not channel.is_receiver_stopped

    def channel_from(self, source: InstanceKey) -> ReplicationChannel | None:
        """Return its channel from a source, which may be an upstream."""
        return next((channel for channel in (*self.channels, *self.upstreams) if channel.source == source), None)

    def channel_named(self, name: str | None) -> ReplicationChannel | None:
        """Return the channel or upstream with this name. If `name` is None, return its only channel."""
        if name is None:
            return self.channels[0] if len(self.channels) == 1 else None
        return next((channel for channel in (*self.channels, *self.upstreams) if channel.name == name), None)

    def lag_behind(self, source: InstanceKey) -> timedelta | None:
        """Return the lag of its channel from a source; None = not known."""
        channel = self.channel_from(source)
        return None if channel is None else channel.known_lag

    def uses_file_position(self, source: InstanceKey) -> bool:
        """Return whether it replicates from a source by file and offset, not by GTID."""
        channel = self.channel_from(source)
        return channel is not None and not channel.gtid_positioning

    def applied_position(self, source: InstanceKey) -> BinlogPosition | None:
        """Return how far it has applied the binary log of a source; None = not known."""
        channel = self.channel_from(source)
        return None if channel is None else channel.executed_position

    def has_applied(self, source: InstanceKey, position: BinlogPosition) -> bool:
        """Return whether it is known to have applied the binary log of a source up to a position."""
        applied = self.applied_position(source)
        return applied is not None and not position.follows(applied)

    def applies_from(self, source: InstanceKey) -> bool:
        """Return whether the applier of its channel from this source runs."""
        channel = self.channel_from(source)
        return channel is not None and channel.is_applying

    @property
    def has_running_applier(self) -> bool:
        """Whether the applier of any channel or upstream runs."""
        return any(channel.is_applying for channel in (*self.channels, *self.upstreams))

    @property
    def configured_delay(self) -> timedelta:
        """The largest configured delay of its channels; zero without channels."""
        return max((channel.sql_delay for channel in self.channels), default=timedelta())

    @property
    def filters(self) -> list[ReplicationFilters | None]:
        """The replication filters of each channel, with None for a channel whose settings were not read."""
        return [channel.settings.filters if channel.settings is not None else None for channel in self.channels]

    @property
    def has_filters(self) -> bool | None:
        """Whether it has replication filters; None = its settings were not read."""
        filters = self.filters
        if any(channel_filters not in (None, _NO_FILTERS) for channel_filters in filters):
            return True
        return None if None in filters else False

    @property
    def is_acknowledging(self) -> bool:
        """Whether it responds, is connected to a source, and has replica-side semi-sync enabled.

        The IO thread adopts the setting only when it starts. If both threads run, recovery's own reading of the setting
        allows for that. If the applier is stopped, MariaDB's IO thread cannot be restarted safely, so the setting may
        be on for hours without effect.
        """
        is_in_effect = self.replicating or self.semi_sync.replica_status is not False
        return self.responds and self.is_receiving and bool(self.semi_sync.replica_enabled) and is_in_effect

    @property
    def may_have_waiting_commits(self) -> bool:
        """Whether it responds, has too few semi-sync replicas, and still waits for them, also in its applier."""
        return self.responds and self.semi_sync.may_block_commits

    @property
    def flushes_each_commit(self) -> bool:
        """Whether it is known to keep every acknowledged transaction through a crash of its host."""
        settings = self.settings
        return settings is not None and is_flushing_each_commit(settings.flush_log_at_commit, settings.sync_binlog)

    @property
    def skips_flushes(self) -> bool:
        """Whether its settings were read, and a power cut could take commits from it."""
        settings = self.settings
        is_read = settings is not None and None not in (settings.flush_log_at_commit, settings.sync_binlog)
        return is_read and not self.flushes_each_commit

    @property
    def may_lack_gtid_mode(self) -> bool:
        """Whether it needs `gtid_mode = ON` to give each transaction a GTID, and is not known to have that."""
        return self.traits.has_gtid_mode and self.gtid_mode.upper() != "ON"

    @property
    def rejects_row_events(self) -> bool:
        """Whether its applier stops at a row event, with error 1666."""
        logs_statements = self.logs_what_it_replicates and self.binlog_format.upper() == "STATEMENT"
        return logs_statements and not self.traits.applies_any_format

    @property
    def has_stopped_thread(self) -> bool:
        """Whether a thread of one of its channels is stopped."""
        return any(channel.has_stopped_thread for channel in self.channels)

    @property
    def is_read_only(self) -> bool:
        """Whether it responds and has `read_only`. See also `admits_writes`."""
        return self.responds and self.read_only is True

    @property
    def has_binary_log(self) -> bool:
        """Whether it is known to write a binary log."""
        return self.log_bin is True

    @property
    def lacks_binary_log(self) -> bool:
        """Whether it is known to write none."""
        return self.log_bin is False

    @property
    def logs_what_it_replicates(self) -> bool:
        """Whether replicated transactions are known to reach its binary log, so that it can pass them on."""
        return bool(self.log_bin and self.log_replica_updates) and not self.has_closed_log

    @property
    def omits_replicated_from_log(self) -> bool:
        """Whether `log_replica_updates` is known to be off, with or without a binary log."""
        return self.log_replica_updates is False


def responding(servers: Iterable[Instance]) -> list[Instance]:
    """Return the servers that respond, in the same order."""
    return [server for server in servers if server.responds]


def in_one_galera_cluster(instances: Collection[Instance]) -> bool:
    """Return whether all instances belong to one Galera cluster, whose members all accept writes; False for none."""
    names = {
        instance.group.name if instance.group is not None and instance.group.is_wsrep else "" for instance in instances
    }
    return len(names) == 1 and "" not in names


def why_invalid_alias(alias: str) -> str:
    """Return why commands could not address a cluster by a name; "" if they can."""
    if is_endpoint(alias):
        return "has the form of an endpoint, which would name a server, not the cluster"
    if alias == "fleet":
        return "stands for all clusters in `primacy policy set`; choose another name"
    return "must not begin with `-` or contain a comma" if alias.startswith("-") or "," in alias else ""


def cluster_of_member(name: str, instances: Mapping[InstanceKey, Instance]) -> str:
    """Return the cluster of the server at `host:port`; empty for an unknown server or any other text.

    Servers that are known only as the source of a replica are found, too.
    """
    key = endpoint_in(name)
    if key is None:
        return ""
    known = instances.get(key) or next(
        (instance for instance in instances.values() if key in instance.other_endpoints or key in instance.sources),
        None,
    )
    return known.cluster_id if known is not None else ""
