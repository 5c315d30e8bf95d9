"""Advice for a MariaDB replica that has logged a statement of its own, such as `FLUSH PRIVILEGES`. Pure.

For example, the replica logs 0-2-101, and the primary then writes 0-1-101. `gtid_strict_mode` stops the applier, so no
failover is possible. Unlike on MySQL, an empty transaction on the primary does not help: the number is taken there too.
Only `RESET MASTER` removes the GTID. It changes neither the rows, nor `gtid_slave_pos`, nor the relay log.

The replica keeps its data drift until its rows are compared, so a real write is not hidden by this.
"""

from services.recovery.core.model import advised
from services.recovery.core.model.operations import StartReplica, StopReplica, Threads, dialect_of, render_sql
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, RunSql
from services.shared.advice.replication import DATA_CONFLICTS
from services.shared.mysql.dialect import literal
from services.shared.mysql.extra_transactions import has_unreplicated_write, newest_by_server
from services.shared.topology.drift import Cause
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def advise_discarding_gtids(replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise `RESET MASTER`, which removes a replica's own GTIDs without a rebuild, unless it could do harm."""
    cluster, record = inputs.cluster, inputs.cluster.record_at(replica.key)
    primary = cluster.primary.instance if cluster.primary is not None else None
    if primary is None or record is None or record.role is not Role.REPLICA or not replica.responds:
        return NO_ADVICE
    if {drift.cause for drift in record.drift} != {Cause.WRITE_ON_REPLICA} or primary.setback is not None:
        return NO_ADVICE
    # Its own replicas would keep the errant GTIDs. If both threads are stopped, a start deletes the relay log.
    if cluster.snapshot.direct_replicas(replica.key) or len(replica.channels) != 1:
        return NO_ADVICE
    (channel,) = replica.channels
    if channel.is_receiver_stopped or not has_unreplicated_write(replica, primary):
        return NO_ADVICE
    if channel.sql_errno in DATA_CONFLICTS:  # Its data differs, so the applier would stop again.
        return NO_ADVICE
    if (earlier := _list_earlier_writer_gtids(replica, primary)) is None:
        return NO_ADVICE
    state = f"CONCAT({literal(earlier + ',')}, @@gtid_slave_pos)" if earlier else "@@gtid_slave_pos"
    statements = (
        *render_sql([StopReplica(Threads.SQL, channel.name)], dialect_of(replica)),
        "RESET MASTER",
        # MariaDB 10.11.18 hangs for good if the assignment of this variable reads a system variable.
        f"SET @state = {state}",
        "SET GLOBAL gtid_binlog_state = @state",
        *render_sql([StartReplica(Threads.SQL, channel.name)], dialect_of(replica)),
    )
    return Advice.of(
        advised.export_errant(replica.key).that("shows and saves its errant transactions"),
        RunSql(replica.key, statements, "delete its binary logs and its errant GTIDs"),
        advised.verify(replica.key).that(
            "compares its rows with the primary's, and clears the warning about its data if they match"
        ),
        when=f"{replica.key} ran only statements that change no data, such as FLUSH PRIVILEGES",
    )


def _list_earlier_writer_gtids(replica: Instance, primary: Instance) -> str | None:
    """Return the GTIDs that `gtid_binlog_state` must list before the replica position, or None if no state is safe.

    These are the last GTIDs of each former primary, because other members may resume from them. The replica's own GTIDs
    count only if the primary has them too. No state is safe while the replica position is behind one of these GTIDs, as
    on a former primary that has applied nothing since its demotion.
    """
    replica_state, primary_state = replica.mariadb_gtid_state, primary.mariadb_gtid_state
    if replica_state is None or primary_state is None:
        return None
    # The keys of `newest_by_server` are (domain, server ID), so `origin[1]` is the server that wrote a GTID.
    applied = {domain: last for (domain, _), last in newest_by_server(replica_state.replica_position).items()}
    logged, on_primary = newest_by_server(replica_state.binlog_state), newest_by_server(primary_state.binlog_state)
    # The applier may go on with the primary's transactions until the operator stops it.
    kept = {origin: last for origin, last in logged.items() if origin[1] not in (replica.server_id, primary.server_id)}
    kept |= {origin: last for origin, last in on_primary.items() if origin[1] == replica.server_id}
    if not applied or any(last > applied.get(domain, 0) for (domain, _), last in kept.items()):
        return None
    return ",".join(f"{domain}-{writer}-{last}" for (domain, writer), last in sorted(kept.items()))
