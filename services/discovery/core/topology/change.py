"""Classifies the difference between two readings of a server: a real change, new positions only, or new times only.

The fields fall into groups. *Time* fields change with every probe. *Position* fields, such as GTID sets, change with
every transaction. *Progress* fields are the positions plus values such as the lag. *Derived* fields are computed by
discovery, and the remaining fields are *reported* by the server. Each comparison ignores some of these groups.
"""

from collections.abc import Callable
from datetime import timedelta
from operator import attrgetter
from typing import Any, Final

from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.reading_update import ChannelPositions, ChannelUpdate, Positions
from services.shared.topology.server import SemiSync
from services.shared.topology.value import Value

type _Getter = Callable[[Any], Any]


def _make_getter_without(value_type: type[Value], *excluded_names: str) -> attrgetter[Any]:
    """Return a function that gets all fields of a value except `excluded_names`, for a cheap comparison."""
    names = value_type.__struct_fields__
    assert set(excluded_names) <= set(names), set(excluded_names) - set(names)
    return attrgetter(*(name for name in names if name not in excluded_names))


_INSTANCE_TIME_FIELDS: Final = ("uptime", "gtid_read_time", "binlog_position_time", "reading", "semi_sync", "channels")
"""This also lists the nested values, which have getters of their own."""
_INSTANCE_PROGRESS_FIELDS: Final = (
    "binlog_position",
    "executed_gtid_set",
    "purged_gtid_set",
    "binlog_gtid_position",
    "mariadb_gtid_state",
    "connection_count",
    "grey",
)
_INSTANCE_POSITION_FIELDS: Final = Positions.__struct_fields__
_CHANNEL_TIME_FIELDS: Final = ChannelUpdate.__struct_fields__
_CHANNEL_POSITION_FIELDS: Final = ChannelPositions.__struct_fields__
_CHANNEL_PROGRESS_FIELDS: Final = (
    "lag",
    "query_lag",
    "remaining_delay",
    "io_error",  # The text contains a growing retry count; the number is enough.
    "received_gtid_set",
    "read_position",
    "executed_position",
    "between_transactions",
)
_INSTANCE_DERIVED_FIELDS: Final = (
    "cluster_id",
    "role",
    "drift",
    "shortfalls",
    "errant_gtid_set",
    "errant_gtid_unknown_reason",
    "data_center",
    "region",
    "environment",
    "alias",
    "promotion_rule",
    "depth",
    "co_primary",
    "shares_uuid",
    "moved",
    "resolves_elsewhere",
    "downtime",
    "other_cluster_ids",
    "other_endpoints",
    "addresses",
    "verified_address",
    "first_seen_time",
    "tags",
    "pools",
    "suspicion",
    "grey",
    "channels_left_over",
    "setback",
    "unread_endpoints",
)
"""The `Instance` fields that no probe reads, because they are computed or come from primacy's stored state."""
_READING_TIME_FIELDS: Final = ("last_attempted_check_time", "last_checked_time", "last_seen_time", "latency", "age")
_SEMI_SYNC_TIME_FIELDS: Final = ("read_time", "wait_start_time", "committed_position")

_NO_LAG: Final = timedelta(seconds=1)
"""The largest lag that counts as none: it is reported in whole seconds, so an up-to-date replica may show 1."""

_instance_without_times = _make_getter_without(Instance, *_INSTANCE_TIME_FIELDS)
_instance_without_positions = _make_getter_without(Instance, *_INSTANCE_TIME_FIELDS, *_INSTANCE_POSITION_FIELDS)
_channel_without_positions = _make_getter_without(ReplicationChannel, *_CHANNEL_TIME_FIELDS, *_CHANNEL_POSITION_FIELDS)
_instance_without_progress = _make_getter_without(Instance, *_INSTANCE_TIME_FIELDS, *_INSTANCE_PROGRESS_FIELDS)
_channel_without_times = _make_getter_without(ReplicationChannel, *_CHANNEL_TIME_FIELDS)
_channel_without_progress = _make_getter_without(ReplicationChannel, *_CHANNEL_TIME_FIELDS, *_CHANNEL_PROGRESS_FIELDS)
_instance_reported_fields = _make_getter_without(
    Instance, *_INSTANCE_TIME_FIELDS, *_INSTANCE_DERIVED_FIELDS, *_INSTANCE_POSITION_FIELDS
)
_channel_reported_fields = _make_getter_without(
    ReplicationChannel, *_CHANNEL_TIME_FIELDS, *_CHANNEL_POSITION_FIELDS, "query_lag"
)
_instance_positions = attrgetter(*(name for name in _INSTANCE_POSITION_FIELDS if name != "channels"))
_channel_positions = attrgetter(*_CHANNEL_POSITION_FIELDS)
_semi_sync_reported_fields = _make_getter_without(SemiSync, *_SEMI_SYNC_TIME_FIELDS, "priority")
_reading_without_times = _make_getter_without(Reading, *_READING_TIME_FIELDS)
_reading_outcome = attrgetter("last_check_valid", "partial_success", "error_number", "failure_kind", "slow", "outdated")
_semi_sync_without_times = _make_getter_without(SemiSync, *_SEMI_SYNC_TIME_FIELDS)


def is_urgent(old: Instance | None, new: Instance) -> bool:
    """Return whether two states of a server differ in more than replication positions, lag, ages and probe times."""
    return (
        old is None
        or (old.steady, old.fails_writes) != (new.steady, new.fails_writes)
        or _reading_outcome(old.reading) != _reading_outcome(new.reading)
        or not _are_fields_equal(
            old, new, _instance_without_progress, _semi_sync_without_times, _channel_without_progress
        )
    )


def is_reading_update(old: Instance, new: Instance) -> bool:
    """Return whether a newer successful reading shows an unchanged instance, except for times."""
    return _has_same_successful_outcome(old, new) and _are_fields_equal(
        old, new, _instance_without_times, _semi_sync_without_times, _channel_without_times
    )


def has_only_new_positions(old: Instance, new: Instance) -> bool:
    """Return whether a newer successful reading shows the same instance, except for positions and up to 1 s of lag."""
    is_same = _has_same_successful_outcome(old, new) and _are_fields_equal(
        old, new, _instance_without_positions, _semi_sync_without_times, _channel_without_positions
    )
    return is_same and all(map(_has_similar_lag, old.channels, new.channels, strict=False))


def has_same_reported_fields(stored: Instance, probed: Instance) -> bool:
    """Return whether a probe matches a server's stored state, except for times, positions and up to 1 s of lag."""
    is_same = _are_fields_equal(
        stored, probed, _instance_reported_fields, _semi_sync_reported_fields, _channel_reported_fields
    )
    return is_same and all(map(_has_similar_lag, stored.channels, probed.channels, strict=False))


def has_new_positions(stored: Instance, probed: Instance) -> bool:
    """Return whether a probe shows other GTID sets or log positions than the last known state of the server."""
    if _instance_positions(stored) != _instance_positions(probed):
        return True
    return list(map(_channel_positions, stored.channels)) != list(map(_channel_positions, probed.channels))


def _are_fields_equal(
    first: Instance,
    second: Instance,
    get_instance_fields: _Getter,
    get_semi_sync_fields: _Getter,
    get_channel_fields: _Getter,
) -> bool:
    """Return whether two readings are equal in the fields that the three getters select."""
    return (
        get_instance_fields(first) == get_instance_fields(second)
        and get_semi_sync_fields(first.semi_sync) == get_semi_sync_fields(second.semi_sync)
        and list(map(get_channel_fields, first.channels)) == list(map(get_channel_fields, second.channels))
    )


def _has_same_successful_outcome(old: Instance, new: Instance) -> bool:
    return new.reading.succeeded and bool(_reading_without_times(old.reading) == _reading_without_times(new.reading))


def _has_similar_lag(old: ReplicationChannel, new: ReplicationChannel) -> bool:
    if old.lag == new.lag:
        return True
    return old.lag is not None and new.lag is not None and max(old.lag, new.lag) <= _NO_LAG
