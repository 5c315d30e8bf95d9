"""The ways in which a real server reports a commit that no replica has, and the trace that each leaves for primacy.

The primary has no replica and an infinite timeout, so every success that a client sees is such a commit.
"""

import asyncio
import itertools
from collections.abc import Sequence

import pytest

from lab import Crowd, Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.recovery.execute.mysql.adapter import MysqlSession
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

both_flavors = pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
WRITERS = 12
INSERT = "INSERT INTO app.writes (id) VALUES ({id})"
XA = "XA START '{id}'", INSERT, "XA END '{id}'"
GROUPS = "SET GLOBAL binlog_commit_wait_count = 6, GLOBAL binlog_commit_wait_usec = 2000000"
"""MariaDB: the first commit waits for five others, so that a group exists however the threads are scheduled."""


class Primary:
    def __init__(self, server: LabInstance) -> None:
        self.server, self.mariadb = server, server.flavor is Flavor.MARIADB
        self.prefix = "rpl_semi_sync_master" if self.mariadb else "rpl_semi_sync_source"
        self._first_ids = itertools.count(1000, 1000)

    @classmethod
    async def of(cls, lab: Lab, flavor: Flavor, *options: str) -> Primary:
        primary = cls((await lab.deploy("p", flavor=flavor, semi_sync=True, options=options)).primary)
        await primary.set(enabled="OFF", wait_point="AFTER_SYNC", timeout=3_600_000)
        return primary

    async def set(self, **variables) -> None:
        await self.server.execute(*(f"SET GLOBAL {self.prefix}_{name} = {value}" for name, value in variables.items()))

    def crowd(self, statements: Sequence[str] = (INSERT,), *, writers: int = WRITERS, first_id: int = 0) -> Crowd:
        return Crowd(
            [self.server],
            writers=writers,
            statements=statements,
            account=self.server.credentials.root,
            first_id=first_id or next(self._first_ids),
        )

    async def sessions(self, state: str) -> list[int]:
        rows = await self.server.query("SHOW PROCESSLIST")
        return [row["Id"] for row in rows if str(row["State"]).startswith(state)]

    async def waiter(self, crowd: Crowd, writers: int = WRITERS) -> int:
        """Wait until all writers are in a statement, and one of them waits for a replica; return that session."""
        await eventually(lambda: crowd.waiting == writers, within=20)
        return (await eventually(lambda: self.sessions("Waiting for semi-sync"), within=20))[0]

    async def release(self) -> None:
        """End the commits of a crowd that has left."""
        await self.set(enabled="OFF")

        async def are_gone():
            return [row["User"] for row in await self.server.query("SHOW PROCESSLIST")].count("root") == 1

        await eventually(are_gone, within=20)

    async def unacknowledged_count(self) -> int:
        return int(await self.server.status(f"{self.prefix}_no_tx"))

    async def is_waiting(self) -> bool:
        return await self.server.status(f"{self.prefix}_status") == "ON"

    async def log_status(self):
        return await self.server.query("SHOW MASTER STATUS" if self.mariadb else "SHOW BINARY LOG STATUS")

    def was_shut_down(self) -> bool | None:
        key, account = InstanceKey(self.server.host, self.server.port), self.server.credentials.management
        with MysqlSession(key, ConnectionSettings(account.user, account.password)) as session:
            return session.was_shut_down(session.read_server(Instance(key)))


@both_flavors
async def test_every_kind_of_commit_waits_also_after_a_kill_by_primacy(lab: Lab, flavor: Flavor) -> None:
    primary = await Primary.of(lab, flavor)
    await primary.server.execute("CREATE TABLE app.plain (id BIGINT) ENGINE = MyISAM")
    for number in range(1, WRITERS + 1):
        await primary.server.execute(*(statement.format(id=number) for statement in (*XA, "XA PREPARE '{id}'")))
    kinds = {
        "XA COMMIT": ("XA COMMIT '{id}'",),  # First: its numbers are those of the prepared transactions.
        "autocommit": (INSERT,),
        "transaction": ("BEGIN", INSERT, "COMMIT"),
        "XA PREPARE": (*XA, "XA PREPARE '{id}'"),
        "XA in one phase": (*XA, "XA COMMIT '{id}' ONE PHASE"),
        "DDL": ("CREATE TABLE app.t{id} (id INT PRIMARY KEY)",),
        "MyISAM": ("INSERT INTO app.plain VALUES ({id})",),
    }
    kill = "KILL SOFT" if primary.mariadb else "KILL"
    for kind, statements in kinds.items():
        await primary.set(enabled="ON")
        before = await primary.unacknowledged_count()
        with primary.crowd(statements, first_id=1 if kind == "XA COMMIT" else 0) as crowd:
            waiter = await primary.waiter(crowd)
            await primary.server.execute(f"{kill} QUERY {waiter}", f"{kill} {waiter}")
            await eventually(lambda crowd=crowd: crowd.errors, within=20, message=kind)
            assert await primary.sessions("Waiting for semi-sync") == [waiter], kind
            assert (crowd.count, await primary.unacknowledged_count()) == (0, before), kind
        await primary.release()


@pytest.mark.mariadb
async def test_statement_timeout_ends_no_wait(lab: Lab) -> None:
    primary = await Primary.of(lab, Flavor.MARIADB)
    await primary.set(enabled="ON")
    with primary.crowd([f"SET STATEMENT max_statement_time = 1 FOR {INSERT}"]) as crowd:
        waiter = await primary.waiter(crowd)
        is_overdue = f"SELECT 1 FROM information_schema.processlist WHERE id = {waiter} AND time >= 2"
        await eventually(lambda: primary.server.query(is_overdue), within=20)
        assert crowd.count == 0


@pytest.mark.mariadb
@pytest.mark.parametrize("kill", ["KILL", "KILL QUERY"])
async def test_plain_kill_acknowledges_a_whole_group_and_is_counted(lab: Lab, kill: str) -> None:
    primary = await Primary.of(lab, Flavor.MARIADB)
    await primary.server.execute(GROUPS)
    await primary.set(enabled="ON")
    with primary.crowd() as crowd:
        await primary.server.execute(f"{kill} {await primary.waiter(crowd)}")
        await eventually(lambda: crowd.count >= 5, within=20)
        assert await primary.unacknowledged_count() >= crowd.count


@pytest.mark.mariadb
async def test_ddl_that_rotates_the_log_does_not_wait_and_is_counted(lab: Lab) -> None:
    primary = await Primary.of(lab, Flavor.MARIADB, "--max-binlog-size=4096")
    await primary.set(enabled="ON")
    with primary.crowd([f"CREATE TABLE app.t{{id}} (id INT PRIMARY KEY) /* {'x' * 4096} */"]) as crowd:
        await eventually(lambda: crowd.count, within=20)
        assert await primary.unacknowledged_count() > 0


@both_flavors
async def test_end_of_the_wait_shows_in_its_status(lab: Lab, flavor: Flavor) -> None:
    primary = await Primary.of(lab, flavor)
    await primary.set(enabled="ON")
    with primary.crowd() as crowd:
        await primary.waiter(crowd)
        await primary.set(enabled="OFF")
        await eventually(lambda: crowd.count >= WRITERS, within=20)
        assert not await primary.is_waiting()
    await primary.release()

    await primary.set(timeout=100, enabled="ON")
    with primary.crowd() as crowd:
        await eventually(lambda: crowd.count >= WRITERS, within=20)
        assert not await primary.is_waiting()
    await primary.release()

    # Here only the variable and the count show it on MariaDB.
    await primary.set(
        timeout=3_600_000, enabled="ON", **{f"wait_no_{'slave' if primary.mariadb else 'replica'}": "OFF"}
    )
    before = await primary.unacknowledged_count()
    with primary.crowd() as crowd:
        await eventually(lambda: crowd.count >= WRITERS, within=20)
        assert await primary.unacknowledged_count() > before


@both_flavors
async def test_unlogged_commit_does_not_wait_and_is_not_counted(lab: Lab, flavor: Flavor) -> None:
    ignoring = ["--binlog-error-action=IGNORE_ERROR"] if flavor is Flavor.MYSQL else []
    primary = await Primary.of(lab, flavor, "--binlog-ignore-db=lab", *ignoring)
    await primary.server.execute("SET sql_log_bin = 0", "CREATE TABLE lab.writes (id BIGINT PRIMARY KEY)")
    await primary.set(enabled="ON")
    (status,) = await primary.log_status()
    assert status["Binlog_Ignore_DB"] == "lab"
    for statements in (("SET sql_log_bin = 0", INSERT), (INSERT.replace("app.", "lab."),)):
        with primary.crowd(statements) as crowd:
            await eventually(lambda crowd=crowd: crowd.count >= WRITERS, within=20, message=statements[0])
    assert await primary.log_status() == [status]

    (primary.server.data / "binlog.~rec~").mkdir()  # A rotation cannot create its temporary file.
    with pytest.raises(Exception, match="Is a directory"):
        await primary.server.execute("FLUSH NO_WRITE_TO_BINLOG BINARY LOGS")
    with primary.crowd() as crowd:
        await eventually(lambda: crowd.count >= WRITERS, within=20)
    assert await primary.log_status() == []
    assert await primary.server.variable("log_bin") == "ON"
    assert (await primary.is_waiting(), await primary.unacknowledged_count()) == (True, 0)


@pytest.mark.mysql
async def test_mysql_aborts_by_default_instead_of_closing_its_log(lab: Lab) -> None:
    primary = await Primary.of(lab, Flavor.MYSQL)
    (primary.server.data / "binlog.~rec~").mkdir()
    with pytest.raises(Exception, match=r"Aborting the server|Lost connection"):
        await primary.server.execute("FLUSH NO_WRITE_TO_BINLOG BINARY LOGS")
    await eventually(lambda: not primary.server.running, within=60)


@both_flavors
async def test_shutdown_with_waiting_commits_shows_in_the_log(lab: Lab, flavor: Flavor) -> None:
    """Whether MariaDB acknowledges one depends on the order of its kills, so only the trace is certain."""
    primary = await Primary.of(lab, flavor)
    for is_shutdown in (True, False):
        await primary.set(wait_point="AFTER_SYNC", timeout=3_600_000, enabled="ON")
        with primary.crowd() as crowd:
            await primary.waiter(crowd)
            if not is_shutdown:
                primary.server.kill()
            await primary.server.shutdown()
        assert is_shutdown or crowd.count == 0
        await primary.server.start()
        assert await asyncio.to_thread(primary.was_shut_down) is is_shutdown
