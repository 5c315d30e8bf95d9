"""Prepares a blank server with the login of its administrator: primacy's accounts, and what replication needs.

It belongs to no cluster yet, so this is not a step of a recovery. Each statement can be repeated, and none is logged.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import LeaseLost, WorkRefused
from services.recovery.core.model.servers.replicate_from import FORMAT_ORDER
from services.recovery.core.procedures.durability.startup_options import describe_needed_lines
from services.recovery.core.procedures.engine.lease import LeaseGuard, to_nanoseconds
from services.recovery.execute.mysql.queries.clone import ANY_TABLE
from services.recovery.ports import AdminLogin, CheckVersion
from services.shared.mysql.account_sql import RUN, account_statements
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.errors import MysqlError, ServerUnreachable
from services.shared.mysql.privileges import INSTALLED_READER_TASKS, INSTALLED_TASKS
from services.shared.mysql.read_only import parse_switch
from services.shared.mysql.results import Row
from services.shared.mysql.shared_secret import run_protected
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.logs import TaskThreads
from services.shared.topology.gtid import GTID_MODES
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

_TIMEOUT: Final = timedelta(seconds=5)
_VARIABLES: Final = "SHOW GLOBAL VARIABLES"
_AS_ON_PRIMARY: Final = (
    *("binlog_format", "gtid_domain_id", "gtid_strict_mode", "sync_binlog"),
    *("max_connections", "max_allowed_packet", "sql_mode", "character_set_server", "collation_server"),
)
"""If a server needs a restart anyway, the advice includes the primary's values of these, to avoid a second one."""


async def provision(
    recovery: ConnectionSettings,
    read_reader: Callable[[], ConnectionSettings],
    endpoint: InstanceKey,
    login: AdminLogin,
    primary: Instance,
    members: Sequence[Instance],
    advised: Mapping[str, str],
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
        version = await asyncio.wrap_future(
            threads.submit(_version, recovery, endpoint, admin, primary, members, advised)
        )
        await check(version)
        work = threads.submit(_provision, recovery, reader, endpoint, admin, primary, members, advised, guard)
        return await asyncio.wrap_future(work)
    except LeaseLost as error:
        raise DependencyUnavailable("recovery", str(error)) from None
    except (MysqlError, ValueError) as error:
        raise WorkRefused(f"{endpoint} could not be prepared as {login.user}: {error}") from None
    finally:
        threads.shutdown(wait=False)


def _version(
    recovery: ConnectionSettings,
    endpoint: InstanceKey,
    admin: ConnectionSettings,
    primary: Instance,
    members: Sequence[Instance],
    advised: Mapping[str, str],
) -> str:
    """Return the version of a server that can be prepared."""
    with closing(MysqlConnection.connect(primary.key, recovery)) as source:
        of_primary = _by_name(source.query(_VARIABLES))
    try:
        with closing(MysqlConnection.connect(endpoint, admin)) as server:
            return _inspect(server, endpoint, primary, of_primary, members, advised)[0]["version"]
    except ServerUnreachable as error:
        if primary.flavor is not Flavor.MARIADB:
            raise
        options = {"bind_address": "*", "server_id": str(max(member.server_id for member in members) + 1)}
        problem = f"{endpoint} cannot be reached ({error.problem}). A new installation listens only on 127.0.0.1, and"
        raise _needs_options(
            problem, {**options, **_log_options({}, is_mariadb=True), **advised}, {}, of_primary
        ) from None


def _inspect(
    server: MysqlConnection,
    endpoint: InstanceKey,
    primary: Instance,
    of_primary: Mapping[str, str],
    members: Sequence[Instance],
    advised: Mapping[str, str],
) -> tuple[dict[str, str], list[str]]:
    """Return the variables of a blank server, and those to persist, in order; or raise `WorkRefused`."""
    for table in server.query(ANY_TABLE):
        raise WorkRefused(f"{endpoint} is not blank: it has the table {table['name']}; nothing was changed")
    variables, dialect = _by_name(server.query(_VARIABLES)), Dialect.of_session(server.server_version)
    if dialect.mariadb is not (primary.flavor is Flavor.MARIADB):
        raise WorkRefused(f"{endpoint} is of another flavor than {primary.key}, which runs {primary.version}")
    taken = {0, *(member.server_id for member in members if member.key != endpoint)}
    dynamic = {"server_id": str(max(taken) + 1)} if int(variables["server_id"]) in taken else {}
    if FORMAT_ORDER[variables.get("binlog_format", "ROW")] < FORMAT_ORDER[of_primary.get("binlog_format", "ROW")]:
        dynamic["binlog_format"] = of_primary.get("binlog_format", "ROW")
    if options := ({} if dialect.persists_variables else dynamic) | _log_options(variables, is_mariadb=dialect.mariadb):
        raise _needs_options(str(endpoint), {**options, **advised}, variables, of_primary)
    settings = [f"{name} = {value}" for name, value in dynamic.items()]
    if steps := GTID_MODES[GTID_MODES.index(variables.get("gtid_mode", "ON")) + 1 :]:
        settings += ["enforce_gtid_consistency = ON", *(f"gtid_mode = {mode}" for mode in steps)]
    return variables, settings


def _provision(
    recovery: ConnectionSettings,
    reader: ConnectionSettings,
    endpoint: InstanceKey,
    admin: ConnectionSettings,
    primary: Instance,
    members: Sequence[Instance],
    advised: Mapping[str, str],
    guard: LeaseGuard,
) -> list[str]:
    with closing(MysqlConnection.connect(primary.key, recovery)) as source:
        accounts = list(_accounts(source, recovery, reader))
        of_primary = _by_name(source.query(_VARIABLES))
    with closing(MysqlConnection.connect(endpoint, admin)) as server:
        variables, settings = _inspect(server, endpoint, primary, of_primary, members, advised)
        unlock = ["SET GLOBAL super_read_only = OFF"] if parse_switch(variables.get("super_read_only")) else []
        for statement in ("SET sql_log_bin = 0", *unlock, *accounts, *(f"SET PERSIST {line}" for line in settings)):
            guard.check(to_nanoseconds(timedelta()))
            if server.lacks_tls and statement in accounts and statement not in RUN:  # It may have a hash.
                run_protected(server, statement)
            else:
                server.query(statement)
    persisted = dict(line.split(" = ") for line in settings)
    return [
        f"{endpoint} has primacy's accounts",
        *(f"{endpoint} has {name} = {value}, also after a restart" for name, value in persisted.items()),
    ]


def _accounts(primary: MysqlConnection, recovery: ConnectionSettings, reader: ConnectionSettings) -> Iterator[str]:
    """Yield the statements that create both accounts, for the hosts that they have on the primary."""
    for settings, tasks in ((recovery, INSTALLED_TASKS), (reader, INSTALLED_READER_TASKS)):
        for row in primary.query(f"SELECT Host AS host FROM mysql.user WHERE User = {literal(settings.user)}"):  # noqa: S608
            yield from account_statements(f"{settings.user}@{row['host']}", settings.current_password(), tasks)


def _by_name(rows: Sequence[Row]) -> dict[str, str]:
    return {str(row["Variable_name"]).replace("slave", "replica"): str(row["Value"]) for row in rows}


def _log_options(variables: Mapping[str, str], *, is_mariadb: bool) -> dict[str, str]:
    """Return the options that a server lacks for a complete binary log."""
    options = {} if parse_switch(variables.get("log_bin")) else {"log_bin": "binlog"}
    if not parse_switch(variables.get("log_replica_updates")):
        options["log_slave_updates" if is_mariadb else "log_replica_updates"] = "ON"
    return options


def _needs_options(
    subject: str, required: Mapping[str, str], variables: Mapping[str, str], of_primary: Mapping[str, str]
) -> WorkRefused:
    """Return the refusal that ends with one option file for all that a server lacks."""
    differing = (name for name in _AS_ON_PRIMARY if name in of_primary and variables.get(name) != of_primary[name])
    options = {**{name: of_primary[name] or "''" for name in differing}, **required}
    return WorkRefused(f"{subject} {describe_needed_lines(options)}")
