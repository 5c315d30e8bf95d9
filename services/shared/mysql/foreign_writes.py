"""Foreign writes: transactions that a client of a MariaDB primary has logged under another server ID. Pure.

`mariadb-binlog | mariadb` causes them. If one is the last of its domain, `gtid_current_pos` falls back to
`gtid_slave_pos`, and so omits all that the server has written in that domain as a primary.

A replica's log can be ahead of `gtid_slave_pos` for other reasons: a commit of its applier is in progress, a power cut
has set its tables back, or an older dump was loaded. It then lacks those rows, so its log does not count.
"""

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
