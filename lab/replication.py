"""Statements that make one lab instance replicate from another, and what tells that it does."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final

from lab.eventually import eventually
from lab.instance import LabInstance
from services.shared.topology.server import Flavor

RETRY_S: Final = 1
_DOWN_TO_OFF: Final = ("ON_PERMISSIVE", "OFF_PERMISSIVE", "OFF")


async def replicate(replica: LabInstance, source: LabInstance) -> None:
    """Point `replica` at `source` by GTID, with the delay of its spec, and start its threads."""
    statements = _mysql if replica.flavor is Flavor.MYSQL else _mariadb
    await replica.execute(*statements(replica, source))


async def position_by_file(replica: LabInstance) -> None:
    """Let a replica go on where it is without GTID."""
    mysql = replica.flavor is Flavor.MYSQL
    await replica.execute("STOP REPLICA" if mysql else "STOP SLAVE")
    (channel,) = await replica.query("SHOW REPLICA STATUS" if mysql else "SHOW SLAVE STATUS")
    word = "Source" if mysql else "Master"
    file, position = channel[f"Relay_{word}_Log_File"], channel[f"Exec_{word}_Log_Pos"]
    place = f"{word.upper()}_LOG_FILE = '{file}', {word.upper()}_LOG_POS = {position}"
    if mysql:
        await replica.execute(f"CHANGE REPLICATION SOURCE TO {place}, SOURCE_AUTO_POSITION = 0", "START REPLICA")
    else:
        await replica.execute(f"CHANGE MASTER TO {place}, MASTER_USE_GTID = no", "START SLAVE")


async def switch_gtid_off(primary: LabInstance, *replicas: LabInstance) -> None:
    """Let the replicas of a primary position themselves by file, and MySQL write no GTIDs at all."""
    gtids = await executed_gtids(primary)
    for replica in replicas:
        assert await has_applied(replica, gtids, within=20)
        await position_by_file(replica)
    for mode in _DOWN_TO_OFF if primary.flavor is Flavor.MYSQL else ():
        for each in (primary, *replicas):
            # MySQL 5.7.20 writes `mysql.gtid_executed` for this, which its `super_read_only` forbids.
            must_lift = each.version.startswith("5.7") and await each.variable("super_read_only") == "ON"
            lift, restore = ([f"SET GLOBAL super_read_only = {is_on}"] * must_lift for is_on in (0, 1))
            await each.execute(*lift, f"SET GLOBAL gtid_mode = {mode}", *restore)


async def is_replicating(replica: LabInstance) -> bool:
    """Return whether both threads of every channel run, the receiver connected, and there is a channel."""
    channels = await replica.query(
        "SHOW REPLICA STATUS" if replica.flavor is Flavor.MYSQL else "SHOW ALL SLAVES STATUS"
    )
    return bool(channels) and all(_runs(channel) for channel in channels)


async def executed_gtids(instance: LabInstance) -> str:
    """Return the GTID set (MariaDB: position) that the instance has applied."""
    name = "gtid_executed" if instance.flavor is Flavor.MYSQL else "gtid_current_pos"
    return (await instance.variable(name)).replace("\n", "")


async def has_unapplied(replica: LabInstance) -> bool:
    """Return whether a MySQL replica without transactions of its own received what it has not applied yet."""
    (channel,) = await replica.query("SHOW REPLICA STATUS")
    return channel["Retrieved_Gtid_Set"] not in ("", channel["Executed_Gtid_Set"])


async def has_received_all(replica: LabInstance, source: LabInstance) -> bool:
    """Return whether a replica has in its relay log whatever its source wrote."""
    mysql = replica.flavor is Flavor.MYSQL
    (channel,) = await replica.query("SHOW REPLICA STATUS" if mysql else "SHOW ALL SLAVES STATUS")
    if not mysql:
        return bool(channel["Gtid_IO_Pos"] == await executed_gtids(source))
    last = (await executed_gtids(source)).rpartition("-")[2]
    return str(channel["Retrieved_Gtid_Set"]).endswith((f"-{last}", f":{last}"))


async def hold_rows(replica: LabInstance, which: str = "TRUE") -> Callable[[], None]:
    """Keep the applier of a replica from changing rows of `app.writes`, and from adding some; return what ends that.

    The locks are those of recovery's own account: a failover ends the sessions of others.
    """
    holder = await asyncio.to_thread(replica.connect, account=replica.credentials.management)
    with holder.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute(f"SELECT id FROM app.writes WHERE {which} LOCK IN SHARE MODE")
    return holder.close


async def contradict(replica: LabInstance, number: int) -> None:
    """Give a replica a row of `app.writes` without logging it: its applier fails when the source inserts that row."""
    await execute_unlogged(replica, f"INSERT INTO app.writes (id) VALUES ({number})")


async def execute_unlogged(replica: LabInstance, statement: str) -> None:
    """Change a read-only replica without a trace in its binary log."""
    variable = "read_only" if replica.flavor is Flavor.MARIADB else "super_read_only"
    await replica.execute(
        f"SET GLOBAL {variable} = OFF", "SET sql_log_bin = 0", statement, f"SET GLOBAL {variable} = ON"
    )


async def fail_receiver(replica: LabInstance, source: LabInstance) -> None:
    """Leave the IO thread stopped with an error. A failover starts such a thread, but not one that was only stopped."""

    async def has_error() -> bool:
        return bool(int((await replica.query("SHOW REPLICA STATUS"))[0]["Last_IO_Errno"]))

    (channel,) = await replica.query("SHOW REPLICA STATUS")
    alter = f"ALTER USER {channel.get('Source_User') or channel['Master_User']} ACCOUNT"
    await source.execute("SET sql_log_bin = 0", f"{alter} LOCK", "SET sql_log_bin = 1")
    await replica.execute("STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD")
    await eventually(has_error, within=20)
    await replica.execute("STOP REPLICA IO_THREAD")
    await source.execute("SET sql_log_bin = 0", f"{alter} UNLOCK", "SET sql_log_bin = 1")


async def has_applied(replica: LabInstance, gtids: str, *, within: float) -> bool:
    """Wait on the server until it has applied `gtids`; return whether it has, `within` seconds."""
    function = "WAIT_FOR_EXECUTED_GTID_SET" if replica.flavor is Flavor.MYSQL else "MASTER_GTID_WAIT"
    rows = await replica.query(f"SELECT {function}(%s, %s) AS outcome", (gtids, within), timeout_s=within + 5)
    return bool(rows[0]["outcome"] == 0)


def _mysql(replica: LabInstance, source: LabInstance) -> tuple[str, ...]:
    account = source.credentials.replication
    return (
        f"CHANGE REPLICATION SOURCE TO SOURCE_HOST='{source.host}', SOURCE_PORT={source.port}, "
        f"SOURCE_USER='{account.user}', SOURCE_PASSWORD='{account.password}', SOURCE_AUTO_POSITION=1, "
        # TLS spares nothing on loopback; without it caching_sha2_password needs the source's key for the password.
        "SOURCE_SSL=0, GET_SOURCE_PUBLIC_KEY=1, "
        f"SOURCE_HEARTBEAT_PERIOD=1, SOURCE_CONNECT_RETRY={RETRY_S}, SOURCE_RETRY_COUNT=1000000, "
        f"SOURCE_DELAY={replica.spec.delay_s}",
        "START REPLICA",
    )


def _mariadb(replica: LabInstance, source: LabInstance) -> tuple[str, ...]:
    account = source.credentials.replication
    return (
        f"CHANGE MASTER TO MASTER_HOST='{source.host}', MASTER_PORT={source.port}, "
        f"MASTER_USER='{account.user}', MASTER_PASSWORD='{account.password}', MASTER_USE_GTID=slave_pos, "
        f"MASTER_HEARTBEAT_PERIOD=1, MASTER_CONNECT_RETRY={RETRY_S}, MASTER_DELAY={replica.spec.delay_s}"
        + (", MASTER_SSL=0" if source.tls is None else ""),  # MariaDB 11.8 requires TLS of a 10.11 that has none.
        "START SLAVE",
    )


def _runs(channel: dict[str, Any]) -> bool:
    """Read a row in the words of either flavor."""
    receiver = channel.get("Replica_IO_Running", channel.get("Slave_IO_Running"))
    applier = channel.get("Replica_SQL_Running", channel.get("Slave_SQL_Running"))
    return receiver == "Yes" and applier == "Yes"


async def check_privileges(primary: LabInstance, *replicas: LabInstance) -> None:
    """Let the appliers of MySQL replicas change only the schema `app`, and only by rows."""
    await primary.execute(
        "CREATE USER applier", "GRANT REPLICATION_APPLIER ON *.* TO applier", "GRANT ALL ON app.* TO applier"
    )
    change = "CHANGE REPLICATION SOURCE TO PRIVILEGE_CHECKS_USER = 'applier'@'%', REQUIRE_ROW_FORMAT = 1"
    for replica in replicas:
        assert await has_applied(replica, await executed_gtids(primary), within=20)
        await replica.execute("STOP REPLICA", change, "START REPLICA")


async def change_unlogged(replica: LabInstance, *statements: str) -> None:
    """Change a replica so that no GTID shows it."""
    locks = [f"SET GLOBAL super_read_only = {value}" for value in ("OFF", "ON") if replica.flavor is Flavor.MYSQL]
    await replica.execute(
        *locks[:1], "SET sql_log_bin = 0", *statements, "SET sql_log_bin = 1", *locks[1:], timeout_s=60
    )


async def build_backlog(primary: LabInstance, replicas: Sequence[LabInstance], count: int) -> Callable[[], None]:
    """Let replicas receive small transactions in `app.backlog`; a table lock holds their appliers back.

    Returns:
        The function that releases the locks.
    """
    await primary.execute(
        "CREATE TABLE app.backlog (id INT PRIMARY KEY, note TEXT)",
        "CREATE PROCEDURE app.fill(n INT) WHILE n > 0 DO"
        " INSERT INTO app.backlog VALUES (n, REPEAT('x', 200)); SET n = n - 1; END WHILE",
    )
    locks = ExitStack()
    for replica in replicas:
        assert await has_applied(replica, await executed_gtids(primary), within=60)
        locks.enter_context(replica.connect(timeout_s=60)).cursor().execute("LOCK TABLES app.backlog READ")
    await primary.execute(
        "SET @binlog = @@sync_binlog, @redo = @@innodb_flush_log_at_trx_commit",
        "SET GLOBAL sync_binlog = 0, GLOBAL innodb_flush_log_at_trx_commit = 2",  # Only to shorten the preparation.
        f"CALL app.fill({count})",
        "SET GLOBAL sync_binlog = @binlog, GLOBAL innodb_flush_log_at_trx_commit = @redo",
        timeout_s=600,
    )
    return locks.close
