"""What an operator corrects on a replica, such as the cause of the error that has stopped a thread. Pure."""

from typing import Final

from services.shared.advice.advice import Advice, RunSql, by_hand
from services.shared.mysql.read_only import BINDS_ADMINISTRATORS
from services.shared.topology.channel import BINLOG_UNAVAILABLE, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

MISSING_DATA: Final = frozenset({1049, 1054, 1146})
"""Errors about a missing database, column or table. An empty one would end the error, and hide the missing rows."""

DATA_CONFLICTS: Final = MISSING_DATA | {
    1062, 1586, 1032, 1452, 1007, 1050, 1060, 1061, 1008, 1051, 1091, 1677, 13146, 1133, 1396, 1410,
}  # fmt: skip
"""Errors of an applier whose replica has other rows, tables or accounts than its source."""

STORAGE_ERRORS: Final = frozenset({3, 28, 1021, 1026, 1030, 1114, 3675})
"""Errors of an applier that cannot write. A full disk is the usual cause: 3, 1026 and 1030 then quote ENOSPC (28)."""

GTID_OUT_OF_ORDER: Final = 1950
"""The error of MariaDB's `gtid_strict_mode` after a replica has logged a statement of its own."""

NEW_UUID: Final = "give {server} its own server UUID: remove auto.cnf from its data directory, and restart it"
NEW_SERVER_ID: Final = "give {server} its own server_id, with SET GLOBAL and in its option file"

_UNLOGGED: Final = "on {replica}, with sql_log_bin = 0"
_REMEDIES: Final = {
    (1062, 1586): f"save and delete the row with the duplicate key {_UNLOGGED}",
    (1032, 1452): f"insert the missing row {_UNLOGGED}",
    (1007, 1050, 1060, 1061): f"rename or drop the object that already exists {_UNLOGGED}",
    (1008, 1051, 1091): f"create the missing object {_UNLOGGED}",
    tuple(MISSING_DATA): f"restore the missing object with the rows that it had at that statement, {_UNLOGGED}",
    (1677, 13146): f"give the column the type that it has on the source, {_UNLOGGED}",
    (1133, 1396, 1410): f"create or drop the account that the statement names {_UNLOGGED}",
    (1205, 1213): "end the session on {replica} that locks the rows",
    (1418, 1419): "set log_bin_trust_function_creators = ON on {replica}",
    (GTID_OUT_OF_ORDER,): (
        "find and undo any write made directly on {replica} (the usual cause of error 1950),"
        " and switch its gtid_strict_mode off until it has caught up"
    ),
    tuple(BINLOG_UNAVAILABLE): (
        "correct the cause that the error names: restore the binary logs that {replica} needs on {source},"
        " or stop a copy of {replica} that replicates with its server ID or UUID"
    ),
}


def has_storage_error(channel: ReplicationChannel) -> bool:
    """Return whether the applier, or one of its workers, has stopped because it cannot write."""
    return not STORAGE_ERRORS.isdisjoint(channel.applier_errors)


def advise_full_relay_log(replica: InstanceKey) -> Advice:
    """Advise on a replica that receives nothing until its running applier has freed space in the relay log."""
    return by_hand(
        f"end the lock or the long transaction that delays the SQL thread of {replica}; SHOW PROCESSLIST shows it",
        f"raise relay_log_space_limit in the option file of {replica}, and restart it",
    )


def advise_grants(server: Instance, primary: Instance | None, grants: tuple[str, ...]) -> Advice:
    """Advise the grants that an account lacks on a server. A replica would refuse them, or log errant transactions."""
    if server.leads:
        return Advice.of(RunSql(server.key, grants))
    local = Advice.of(RunSql(server.key, as_unlogged(server, *grants)))
    if primary is None or primary.series != server.series:  # Privileges differ between series.
        return local
    replicated = Advice.of(RunSql(primary.key, grants, "grant it on all servers"))
    return replicated | local.when(f"only {server.key} has that account")


def as_unlocked(server: Instance, *statements: str) -> tuple[str, ...]:
    """Return statements that run while `super_read_only` is off, because it would reject them; `read_only` stays on."""
    if server.super_read_only is not True:
        return statements
    if server.traits.lacks_super_read_only:
        return ("SET GLOBAL read_only = ON", *statements, f"SET GLOBAL read_only = {BINDS_ADMINISTRATORS}")
    return ("SET GLOBAL super_read_only = OFF", *statements, "SET GLOBAL super_read_only = ON")


def as_unlogged(server: Instance, *statements: str) -> tuple[str, ...]:
    """Return statements that change only a replica, with the binary log off to avoid errant transactions."""
    return as_unlocked(server, "SET SESSION sql_log_bin = 0", *statements, "SET SESSION sql_log_bin = 1")


def stopped_thread_remedy(replica: InstanceKey, channel: ReplicationChannel) -> str:
    """Return the work for the error of a channel; for an error without a usual remedy, where it is described."""
    if has_storage_error(channel):
        return f"free disk space on {replica}, or repair its storage"
    number = channel.sql_errno or channel.io_errno
    unknown = "correct the replication error that the error log of {replica} describes"
    remedy = next((remedy for numbers, remedy in _REMEDIES.items() if number in numbers), unknown)
    return remedy.format(replica=replica, source=channel.source)
