"""How the flavors differ. Ask for the trait that a decision rests on; what depends on the version is in `Dialect`."""

from dataclasses import dataclass
from typing import Final

from services.shared.topology.server import Flavor


@dataclass(frozen=True, slots=True)
class Traits:
    """The behaviour of one flavor. A server that was never read has no trait."""

    name: str = "MySQL"
    version_suffix: str = ""
    """What follows the numbers where its version is shown."""
    lacks_default_certificate: bool = False
    """It may have no TLS certificate unless an operator configures one."""
    needs_semi_sync_plugins: bool = False
    """Semi-synchronous replication is not built in."""
    needs_performance_schema: bool = False
    """primacy reads its sessions, locks and filters from the performance schema."""
    has_broad_binlog_admin: bool = False
    """`BINLOG ADMIN` covers all optional tasks of commands."""
    has_gtid_sets: bool = False
    """Its GTID state lists each transaction, so gaps and errant transactions show, and can be filled."""
    has_gtid_positions: bool = False
    """Its GTID state is the last sequence number of each domain, which another transaction may have too."""
    has_gtid_mode: bool = False
    """It writes GTIDs only if `gtid_mode` says so."""
    lacks_server_uuid: bool = False
    """It has no server UUID; primacy derives one from the server id and the endpoint."""
    lacks_super_read_only: bool = False
    """`read_only` does not bind its administrators, so a fence also needs `tx_read_only`."""
    takes_agent_option_file: bool = False
    """Its agent can keep an option file for it, in place of `SET PERSIST`."""
    discards_relay_log: bool = False
    """With GTIDs, it deletes the relay log when a channel is changed, or starts after both threads were stopped."""
    refuses_replica_ahead: bool = False
    """As a source, it refuses a replica whose position it has not reached."""
    waits_for_one_replica: bool = False
    """One semi-synchronous acknowledgement is enough for it; there is no setting for the number."""
    counts_waiting_commits: bool = False
    """Its GTID position includes commits that still wait for an acknowledgement."""
    completes_killed_commits: bool = False
    """A plain `KILL`, and any fence by SQL, completes a commit that waits for an acknowledgement."""
    reports_shutdown: bool = False
    """It ends its sessions with an error at a normal shutdown, which therefore does not look like a crash."""
    serves_replica_ahead: bool = False
    """As a source, it accepts a replica that is ahead, and skips the transactions that the replica has."""
    stalls_before_until: bool = False
    """As a semi-synchronous replica, it may not be sent the last events before an `UNTIL` position."""
    may_revert_channel: bool = False
    """It does not sync `master.info`, so a power cut can undo the last change of a channel."""
    hides_channel_password: bool = False
    """The password of a channel cannot be read from it."""
    logs_clear_passwords: bool = False
    """`IDENTIFIED BY` reaches its binary log with the password."""
    falls_back_from_tls: bool = False
    """Its channels connect without TLS to a source that has no certificate."""
    applies_any_format: bool = False
    """Its applier accepts events of any format, whatever its own `binlog_format` is."""
    logs_temporary_tables_in_mixed: bool = False
    """With `binlog_format = MIXED` it replicates temporary tables, as all servers do with `STATEMENT`."""
    rewinds_only_rows: bool = False
    """Commits can be cut from its binary log only if that has the format `ROW`."""


TRAITS: Final[dict[Flavor | None, Traits]] = {
    None: Traits(),
    Flavor.MYSQL: Traits(
        needs_semi_sync_plugins=True,
        needs_performance_schema=True,
        has_gtid_sets=True,
        has_gtid_mode=True,
        reports_shutdown=True,
        serves_replica_ahead=True,
    ),
    Flavor.MARIADB: Traits(
        name="MariaDB",
        version_suffix="-MariaDB",
        lacks_default_certificate=True,
        has_broad_binlog_admin=True,
        has_gtid_positions=True,
        lacks_server_uuid=True,
        lacks_super_read_only=True,
        takes_agent_option_file=True,
        discards_relay_log=True,
        refuses_replica_ahead=True,
        waits_for_one_replica=True,
        counts_waiting_commits=True,
        completes_killed_commits=True,
        stalls_before_until=True,
        may_revert_channel=True,
        hides_channel_password=True,
        logs_clear_passwords=True,
        falls_back_from_tls=True,
        applies_any_format=True,
        logs_temporary_tables_in_mixed=True,
        rewinds_only_rows=True,
    ),
}
