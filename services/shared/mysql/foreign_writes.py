"""Foreign writes: transactions that a client of a MariaDB primary has logged under another server ID. Pure.

`mariadb-binlog | mariadb` causes them. If one is the last of its domain, `gtid_current_pos` falls back to
`gtid_slave_pos`, and so omits all that the server has written in that domain as a primary.

A replica's log can be ahead of `gtid_slave_pos` for other reasons: a commit of its applier is in progress, a power cut
has set its tables back, or an older dump was loaded. It then lacks those rows, so its log does not count.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from services.shared.topology.value import altered


def with_foreign_writes(reading: Instance, role: Role | None) -> Instance:
    """Return a new reading with an `executed_gtid_set` that includes foreign writes, unless it is of a replica.

    Args:
        reading: Its upstreams must be separated from its other channels.
        role: The role of the server in the cluster record; None = it has none.
    """
    if reading.mariadb_gtid_state is None or reading.executed_gtid_set == reading.binlog_gtid_position:
        return reading
    if role in (Role.REPLICA, Role.LEFT) or (role is None and _is_applying(reading)):
        return reading
    try:
        if not (foreign := _logged_last(reading)):
            return reading
        gtids = filter(None, (*reading.executed_gtid_set.split(","), *foreign))
        by_domain = {int(gtid.partition("-")[0]): gtid for gtid in gtids}
    except ValueError:  # Comparisons report a malformed position.
        return reading
    return altered(reading, executed_gtid_set=",".join(by_domain[domain] for domain in sorted(by_domain)))


def foreign_writes(server: Instance) -> str:
    """Return the GTIDs that `with_foreign_writes` has added to a reading; a new channel would fetch them again."""
    return ",".join(gtid for gtid in _logged_last(server) if gtid in server.executed_gtid_set.split(","))


def missing_out_of_order(primary: Instance, replicas: Sequence[Instance], successor: Instance) -> str:
    """Return a foreign write that has lowered a sequence number, and that a successor has not applied; empty = none.

    Positions hide it: after `0-1-100, 0-99-7`, a replica at `0-1-100` compares as complete. `gtid_strict_mode` refuses
    such a write. The replicas may have received one since the last reading of the primary.
    """
    if primary.mariadb_gtid_state is None:
        return ""
    channels = (channel for replica in replicas for channel in replica.channels if channel.source == primary.key)
    try:
        written, applied = _history(primary), _history(successor)
        received = newest_by_server(",".join(channel.received_gtid_set for channel in channels))
        latest = newest_by_server(foreign_writes(primary))
    except ValueError:  # Comparisons report a malformed position.
        return ""
    latest |= {origin: number for origin, number in received.items() if number > written.get(origin, 0)}
    members = {primary.server_id, *(replica.server_id for replica in replicas)}  # Channels start at their local writes.
    for (domain, writer), number in sorted(latest.items()):
        is_lowered = any(last >= number for (of, other), last in written.items() if of == domain and other != writer)
        is_foreign = writer not in members or written.get((domain, writer)) == number
        if is_lowered and is_foreign and applied.get((domain, writer), 0) < number:
            return f"{domain}-{writer}-{number}"
    return ""


def received_out_of_order(primary: Instance, replicas: Sequence[Instance], successor: Instance) -> str:
    """Return a GTID that lies beyond a successor's place in the primary's log, but has a lower number; empty = none.

    After a replay of the primary's own log, the server ID is the usual one, and only file positions show the order. The
    successor must not have fetched transactions over another channel.
    """
    own = next((channel for channel in successor.channels if channel.source == primary.key), None)
    if own is None or (state := successor.mariadb_gtid_state) is None or len(successor.channels) > 1:
        return ""
    places = [(own.executed_position, state.replica_position, own)] if own.io_state is ThreadState.OFF else []
    channels = (channel for replica in replicas for channel in replica.channels if channel.source == primary.key)
    places += ((own.read_position, own.received_gtid_set, channel) for channel in channels)
    for position, gtids, later in places:
        if position is None or later.read_position is None or not later.read_position.follows(position):
            continue
        with suppress(ValueError):  # Comparisons report a malformed position.
            before = newest_by_server(gtids)
            for (domain, writer), number in newest_by_server(later.received_gtid_set).items():
                if number < before.get((domain, primary.server_id), 0):
                    return f"{domain}-{writer}-{number}"
    return ""


def _history(server: Instance) -> dict[tuple[int, int], int]:
    """Return the highest sequence number that a server has logged or applied, by domain and server ID."""
    state = server.mariadb_gtid_state
    positions = (state.binlog_state, state.replica_position) if state else ()
    return newest_by_server(",".join((server.executed_gtid_set, *positions)))


def _logged_last(server: Instance) -> list[str]:
    """Return the GTIDs of `gtid_binlog_pos` that have another server ID, and follow `gtid_slave_pos`."""
    if (state := server.mariadb_gtid_state) is None or server.group is not None:
        return []
    logged, replicated = newest_by_server(state.binlog_state), newest_by_server(state.replica_position)
    has_applier = bool(server.upstreams) or _is_applying(server)

    def follows_replicated(domain: int, writer: int, number: int) -> bool:
        if (domain, writer) in replicated:
            return number > replicated[domain, writer] and not has_applier
        # A replay keeps its sequence numbers, so without `gtid_strict_mode` a lower one can follow a higher one.
        earlier = ((origin, last) for origin, last in replicated.items() if origin[0] == domain)
        return all(number > last or logged.get(origin, 0) >= last for origin, last in earlier)

    return [
        f"{domain}-{writer}-{number}"
        for (domain, writer), number in newest_by_server(server.binlog_gtid_position).items()
        if writer != server.server_id and follows_replicated(domain, writer, number)
    ]


def _is_applying(server: Instance) -> bool:
    return any(channel.sql_state is ThreadState.ON for channel in server.channels)
