"""Compares the positions of replicas with those of their sources over time. No I/O, no clock.

Two servers are never read at the same moment, so under load one always seems to be ahead. Only an ordered pair of
readings proves something: a position that one server had, and a later reading of the other one. So one position is
kept as a mark until the other server has reached it, and then the next one. The times are those of the readings;
without a new reading, nothing changes.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.gtid import GtidFormatError, MysqlGtidSet, difference
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberState

COMMIT_TIME: Final = timedelta(seconds=2)
"""A source sends a transaction before it commits it, so for a moment a replica may have more."""


@dataclass(slots=True)
class Pursuit:
    """Whether one server reaches the positions of another one in time.

    Attributes:
        mark: The reading of the other server whose position has not been reached yet.
        in_time: The result for the last mark that was reached or missed; None = there was none.
        missed: The time for the current mark is over.
    """

    mark: Instance | None = None
    in_time: bool | None = None
    missed: bool = False

    def advance(
        self, newest: Instance, reached: Callable[[Instance], bool], follower: Instance, allowed: timedelta
    ) -> None:
        """Apply the newest readings of both servers; `reached` compares the follower with a reading of the other."""
        if reached(newest):
            self.mark, self.in_time, self.missed = None, True, False
            return
        if self.mark is None or _follows(self.mark.binlog_position, newest.binlog_position):
            self.mark, self.missed = newest, False
        elif reached(self.mark):
            self.mark, self.in_time, self.missed = newest, not self.missed, False
        elif _read_time(follower) - (follower.reading.latency or timedelta()) - _read_time(self.mark) > allowed:
            self.in_time, self.missed = False, True


@dataclass(slots=True)
class Link:
    """The progress of a replica behind one source."""

    source_uuid: str
    received: Pursuit = field(default_factory=Pursuit)
    applied: Pursuit = field(default_factory=Pursuit)


@dataclass(slots=True)
class Progress:
    """What the positions of one replica prove.

    Attributes:
        links: By source.
        covered: Whether the servers upstream have everything that it has executed or received.
        extra: The transactions that they lack, if that is proven.
    """

    links: dict[InstanceKey, Link] = field(default_factory=dict)
    covered: Pursuit = field(default_factory=Pursuit)
    extra: str = ""

    @property
    def outcome(self) -> object:
        """What it proves, without the marks: the same value for as long as a replica keeps up."""
        links = {source: (link.received.in_time, link.applied.in_time) for source, link in self.links.items()}
        return links, self.covered.in_time, self.extra


type Lookup = Callable[[InstanceKey], Instance | None]


def advance(
    before: Mapping[InstanceKey, Progress],
    members: Iterable[Instance],
    primary: Instance | None,
    at: Lookup,
    lag: timedelta,
) -> dict[InstanceKey, Progress]:
    """Return the progress of the replicas of a cluster after their newest readings; reuses the values of `before`.

    Args:
        at: Returns the instance at an endpoint, in any cluster.
        lag: The time that a replica may need to reach a position, in addition to its configured delay.
    """
    after = {}
    for replica in members:
        feeds = _feeds(replica, primary, at)
        if feeds and replica.reading.last_seen_time and not replica.reading.has_failed:
            progress = before.get(replica.key) or Progress()
            with suppress(GtidFormatError):  # Nothing is proven then.
                progress.links = {
                    source.key: _advance_link(progress.links.get(source.key), replica, channel, source, lag)
                    for channel, source in feeds
                }
                _advance_cover(progress, replica, feeds, _upstream(replica, primary, at))
                after[replica.key] = progress
    return after


def follows_group(member: Instance, primary: Instance | None) -> bool:
    """Return whether a server gets the primary's transactions by Group Replication; Galera has no such positions."""
    group = member.group
    if group is None or group.is_wsrep or group.state is not GroupMemberState.ONLINE:
        return False
    return primary is not None and primary.group is not None and primary.key != member.key


type _Feeds = Sequence[tuple[ReplicationChannel, Instance]]


def _feeds(replica: Instance, primary: Instance | None, at: Lookup) -> _Feeds:
    """Return the channels of a replica with their sources, as far as these were ever read."""
    feeds = [(channel, at(channel.source)) for channel in replica.channels_in_use if channel.names_source]
    if primary is not None and follows_group(replica, primary):
        feeds.append((ReplicationChannel(primary.key), primary))
    return [(channel, source) for channel, source in feeds if source and source.reading.last_seen_time]


def _upstream(replica: Instance, primary: Instance | None, at: Lookup) -> list[Instance]:
    servers, keys = [replica], {replica.key}
    for server in servers:
        for _, source in _feeds(server, primary, at):
            if source.key not in keys:
                keys.add(source.key)
                servers.append(source)
    return servers[1:]


def _advance_link(
    link: Link | None, replica: Instance, channel: ReplicationChannel, source: Instance, lag: timedelta
) -> Link:
    if link is None or link.source_uuid != source.server_uuid:
        link = Link(source.server_uuid)

    def reached(mark: Instance, position: BinlogPosition | None, *gtid_sets: str) -> bool:
        # Either is enough: filters leave gaps in MariaDB's GTIDs, and events without a GTID advance only the file.
        recent = mark.binlog_position_time is None or _read_time(mark) - mark.binlog_position_time <= lag
        if recent and position and mark.binlog_position and not mark.binlog_position.follows(position):
            return True
        by_gtid = mark.has_flavor_of(replica) and mark.served_gtid_set and not mark.allows_anonymous
        return bool(by_gtid) and not difference(mark.flavor, mark.served_gtid_set, *gtid_sets)

    executed, received = replica.executed_gtid_set, channel.received_gtid_set
    link.received.advance(source, lambda mark: reached(mark, channel.read_position, executed, received), replica, lag)
    allowed = lag + channel.sql_delay
    link.applied.advance(source, lambda mark: reached(mark, channel.executed_position, executed), replica, allowed)
    return link


def _advance_cover(progress: Progress, replica: Instance, feeds: _Feeds, upstream: Sequence[Instance]) -> None:
    if len(feeds) < len(replica.sources) or {server.flavor for server in upstream} != {replica.flavor}:
        progress.covered, progress.extra = Pursuit(), ""
        return
    known = [server.served_gtid_set for server in upstream]
    # A commit that waits for further acknowledgements is in no executed set, for as long as it waits.
    known += [
        channel.received_gtid_set
        for channel, source in feeds
        if source.semi_sync.source_status and channel.is_receiving
    ]

    def extra_in(reading: Instance) -> str:
        if replica.co_primary:
            return ""  # Its own transactions are on their way to the other one, whose link shows whether they arrive.
        sets = (reading.executed_gtid_set, *(channel.received_gtid_set for channel in reading.channels_in_use))
        extra = difference(replica.flavor, ",".join(filter(None, sets)), *known)
        if extra and replica.group is not None and not replica.group.is_wsrep:  # Any member may apply them first.
            return str(MysqlGtidSet.parse(extra).without_uuids([replica.group.name]))
        return extra

    covered = progress.covered
    covered.advance(replica, lambda mark: not extra_in(mark), min(upstream, key=_read_time), COMMIT_TIME)
    progress.extra = extra_in(covered.mark) if covered.mark is not None and covered.missed else ""


def _follows(position: BinlogPosition | None, other: BinlogPosition | None) -> bool:
    return position is not None and other is not None and position.follows(other)


def _read_time(instance: Instance) -> datetime:
    assert instance.reading.last_seen_time is not None
    return instance.reading.last_seen_time
