"""Prepares a blank server with the login of its administrator: primacy's accounts, and what replication needs.

It belongs to no cluster yet, so this is not a step of a recovery. Each statement can be repeated, and none is logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.engine.lease import LeaseGuard, nanoseconds
from services.recovery.core.model.errors import LeaseLost, WorkRefused
from services.recovery.execute.mysql.queries import ANY_TABLE
from services.recovery.ports import AdminLogin, CheckVersion
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import MASK, Dialect, literal
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.gtid import GTID_MODES
from services.shared.mysql.privileges import INSTALLED_TASKS, READER_TASKS, account_statements
from services.shared.mysql.results import Row
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.logs import TaskThreads
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

_TIMEOUT: Final = timedelta(seconds=5)
_VARIABLES: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN"
    " ('server_id', 'log_bin', 'log_slave_updates', 'log_replica_updates', 'gtid_mode', 'super_read_only', 'version')"
)


async def provision(
    recovery: ConnectionSettings,
    read_reader: Callable[[], ConnectionSettings],
    endpoint: InstanceKey,
    login: AdminLogin,
    primary: Instance,
    members: Sequence[Instance],
    guard: LeaseGuard,
    check: CheckVersion,
) -> list[str]:
    """Implement `ports.Provision`, with the accounts of recovery and of discovery."""
    try:
        reader = read_reader()
    except OSError as error:
        raise WorkRefused(f"recovery cannot read the password of discovery's account: {error}") from None
    threads = TaskThreads.started(0, "provision", 1)
    recovery = replace(recovery, connect_timeout=_TIMEOUT, read_timeout=_TIMEOUT)
    admin = replace(recovery, user=login.user, password=login.password, read_password=None, accepted_passwords=[])
    try:
        version = await asyncio.wrap_future(threads.submit(_version, endpoint, admin, primary, members))
        await check(version)
        work = threads.submit(_provision, recovery, reader, endpoint, admin, primary, members, guard)
        return await asyncio.wrap_future(work)
    except LeaseLost as error:
        raise DependencyUnavailable("recovery", str(error)) from None
    except (MysqlError, ValueError) as error:
        problem = str(error)
        for password in filter(None, (recovery.current_password(), reader.current_password())):
            problem = problem.replace(literal(password), MASK)  # A syntax error quotes its statement.
        raise WorkRefused(f"{endpoint} could not be prepared as {login.user}: {problem}") from None
    finally:
        threads.shutdown(wait=False)


def _version(endpoint: InstanceKey, admin: ConnectionSettings, primary: Instance, members: Sequence[Instance]) -> str:
    """Return the version of a server that can be prepared."""
    with closing(MysqlConnection.connect(endpoint, admin)) as server:
        return _inspect(server, endpoint, primary, members)[0]["version"]


def _inspect(
    server: MysqlConnection, endpoint: InstanceKey, primary: Instance, members: Sequence[Instance]
) -> tuple[dict[str, str], list[str]]:
    """Return the variables of a blank server, and the settings that it needs; or raise `WorkRefused`."""
    for table in server.query(ANY_TABLE):
        raise WorkRefused(f"{endpoint} is not blank: it has the table {table['name']}; nothing was changed")
    variables = _by_name(server.query(_VARIABLES))
    others = [member for member in members if member.key != endpoint]
    return variables, _settings(endpoint, Dialect.of_session(server.server_version), variables, primary, others)


def _provision(
    recovery: ConnectionSettings,
    reader: ConnectionSettings,
    endpoint: InstanceKey,
    admin: ConnectionSettings,
    primary: Instance,
    members: Sequence[Instance],
    guard: LeaseGuard,
) -> list[str]:
    with closing(MysqlConnection.connect(primary.key, recovery)) as source:
        accounts = list(_accounts(source, recovery, reader))
    with closing(MysqlConnection.connect(endpoint, admin)) as server:
        variables, settings = _inspect(server, endpoint, primary, members)
        unlock = ["SET GLOBAL super_read_only = OFF"] if variables.get("super_read_only") == "ON" else []
        for statement in ("SET sql_log_bin = 0", *unlock, *accounts, *(f"SET PERSIST {line}" for line in settings)):
            guard.check(nanoseconds(timedelta()))
            server.query(statement)
    persisted = dict(line.split(" = ") for line in settings)
    return [
        f"{endpoint} has primacy's accounts",
        *(f"{endpoint} has {name} = {value}, also after a restart" for name, value in persisted.items()),
    ]


def _accounts(primary: MysqlConnection, recovery: ConnectionSettings, reader: ConnectionSettings) -> Iterator[str]:
    """Yield the statements that create both accounts, for the hosts that they have on the primary."""
    for settings, tasks in ((recovery, INSTALLED_TASKS), (reader, READER_TASKS)):
        for row in primary.query(f"SELECT Host AS host FROM mysql.user WHERE User = {literal(settings.user)}"):  # noqa: S608
            create, *grants = account_statements(f"{settings.user}@{row['host']}", settings.current_password(), tasks)
            yield create.replace("CREATE USER", "CREATE USER IF NOT EXISTS", 1)
            yield from grants


def _by_name(rows: Sequence[Row]) -> dict[str, str]:
    return {str(row["Variable_name"]).replace("slave", "replica"): str(row["Value"]) for row in rows}


def _settings(
    endpoint: InstanceKey, dialect: Dialect, variables: dict[str, str], primary: Instance, others: Sequence[Instance]
) -> list[str]:
    """Return the variables to persist, in order; refuse if the server needs lines in its option file."""
    if dialect.mariadb is not (primary.flavor is Flavor.MARIADB):
        raise WorkRefused(f"{endpoint} is of another flavor than {primary.key}, which runs {primary.version}")
    taken = {0, *(member.server_id for member in others)}
    settings = [f"server_id = {max(taken) + 1}"] if int(variables["server_id"]) in taken else []
    logging = {"log_bin": "log_bin", "log_replica_updates": "log_slave_updates" if dialect.mariadb else ""}
    lines = [option or name for name, option in logging.items() if variables.get(name) != "ON"]
    if lines := lines + ([] if dialect.persists_variables else settings):
        raise WorkRefused(
            f"{endpoint} needs these lines under [mysqld] in its option file, and a restart: {'; '.join(lines)}"
        )
    if steps := GTID_MODES[GTID_MODES.index(variables.get("gtid_mode", "ON")) + 1 :]:
        settings += ["enforce_gtid_consistency = ON", *(f"gtid_mode = {mode}" for mode in steps)]
    return settings
