"""Reads the profile of a server: the accounts, settings and certificate that applications depend on. Pure."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.auth_plugins import HAS_ACTIVE_PLUGIN
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.password_expiry import seconds_left_sql

LIMIT_SETTINGS: Final = ("max_connections", "max_allowed_packet")
"""Settings for which a higher value on a replica than on the primary is not a mismatch."""
SERIES_DEPENDENT_SETTINGS: Final = ("sql_mode", "character_set_server", "collation_server")
"""Settings that are compared only between servers of one release series, because their defaults change with it."""
_SETTINGS: Final = {
    **{name: f"@@GLOBAL.{name}" for name in (*LIMIT_SETTINGS, *SERIES_DEPENDENT_SETTINGS, "lower_case_table_names")},
    # The UTC offset is compared, because `SYSTEM` can mean any zone, and one zone has many names.
    "time_zone": "CONCAT('UTC offset ', TIME_FORMAT("
    "TIMEDIFF(CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', @@GLOBAL.time_zone), UTC_TIMESTAMP()), '%H:%i'))",
}
_PRIVILEGES_SQL: Final = (
    "GROUP_CONCAT(IF(PRIVILEGE_TYPE IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE', 'EXECUTE', 'CREATE', 'ALTER', 'DROP',"
    " 'INDEX', 'LOCK TABLES', 'CREATE TEMPORARY TABLES'), PRIVILEGE_TYPE, NULL))"
)
"""SQL that lists only the privileges that applications use. Administrative privileges differ between versions."""
_ACCOUNT_NAME_SQL: Final = "CONCAT(CONVERT({} USING utf8mb4), '@', CONVERT({} USING utf8mb4))"
_SALTED: Final = "$"
"""Precedes the digest of any hash but that of `mysql_native_password`."""
EVERYWHERE: Final = "*.*"

Grant = tuple[str, str]
"""A privilege and its scope: `*.*`, `schema.*`, `schema.name` or `schema.table.column`."""


@dataclass(frozen=True, slots=True)
class Account:
    """An account on one server.

    Attributes:
        state: "locked", "expired", or "" for a usable account.
        missing_plugin: The account's authentication plugin if that plugin is not active, otherwise "".
        digest: A digest of the password's hash, or "" if the account has none.
        is_salted: Equal passwords have different digests, unless the hash was replicated or copied.
        default_roles: The roles that are active after a login.
        grants: The privileges of the account and its roles, or None if discovery's account cannot see them.
    """

    state: str = ""
    missing_plugin: str = ""
    digest: str = ""
    grants: frozenset[Grant] | None = None
    is_salted: bool = False
    default_roles: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Profile:
    """The accounts, settings and certificate expiry of one server, as read by `select_profile`.

    Attributes:
        series: The release series, such as (8, 4).
        accounts: The accounts by `user@host`.
        users: The users that have had a session. Without `has_history`, only the users that are connected now.
        has_history: True if the Performance Schema lists the users of past sessions.
        expire_time: When the TLS certificate expires, or None if the server reports no certificate.
        replicators: The accounts with `REPLICATION SLAVE`.
    """

    series: tuple[int, ...]
    gtid_set: str
    accounts: Mapping[str, Account]
    users: frozenset[str]
    has_history: bool
    settings: Mapping[str, str]
    expire_time: datetime | None = None
    replicators: frozenset[str] = frozenset()


def select_profile(dialect: Dialect) -> str:
    """Return the query that reads a server's accounts, settings and certificate expiry, but no application table."""
    return " UNION ALL ".join(_build_selects(dialect))


def _build_select(kind: str, name: str, value: str = "''", detail: str = "''", *, rows: str = "DUAL") -> str:
    """Return one `SELECT` of the `UNION` that reads accounts and settings, with all columns in one collation.

    A `UNION` cannot mix the collations of the system tables.
    """
    columns = {"name": name, "value": value, "detail": detail}
    converted = (f"CONVERT({sql} USING utf8mb4) COLLATE utf8mb4_bin AS {column}" for column, sql in columns.items())
    return f"SELECT {literal(kind)} AS kind, {', '.join(converted)} FROM {rows}"  # noqa: S608


def _build_selects(dialect: Dialect) -> Iterator[str]:
    """Yield the parts of `select_profile`. The first column of each row names its kind, for `parse_profile`."""
    account = _ACCOUNT_NAME_SQL.format("User", "Host")
    if dialect.mariadb:
        users = "mysql.user JOIN mysql.global_priv USING (User, Host) WHERE LENGTH(Host) > 0"
        is_locked, position = "Priv REGEXP '\"account_locked\": ?true'", "gtid_current_pos"
        status = "information_schema.SESSION_STATUS"
        yield _build_select("role", account, _ACCOUNT_NAME_SQL.format("Role", "''"), rows="mysql.roles_mapping")
        yield _build_select("default_role", account, "default_role", rows="mysql.user WHERE LENGTH(default_role) > 0")
    else:
        users, is_locked, position = "mysql.user", "account_locked = 'Y'", "gtid_executed"
        status = "performance_schema.session_status"
        if dialect.divides_super:
            member, role = (
                _ACCOUNT_NAME_SQL.format("TO_USER", "TO_HOST"),
                _ACCOUNT_NAME_SQL.format("FROM_USER", "FROM_HOST"),
            )
            yield _build_select("role", member, role, rows="mysql.role_edges")
            yield _build_select("default_role", account, "DEFAULT_ROLE_USER", rows="mysql.default_roles")
    is_expired = f"CAST(password_expired AS BINARY) = 'Y' OR {seconds_left_sql(dialect)} < 0"
    state = f"IF({is_locked}, 'locked', IF({is_expired}, 'expired', ''))"
    # A few digits of the digest show a difference, and are of no use for guessing the password.
    digest = (
        f"IF(LENGTH(authentication_string) > 0, CONCAT(IF(ASCII(authentication_string) = ASCII('*'), '', '{_SALTED}'),"
        " LEFT(SHA2(authentication_string, 256), 4)), '')"
    )
    yield _build_select("account", account, state, digest, rows=users)
    yield _build_select(
        "plugin", account, "plugin", rows=f"mysql.user WHERE LENGTH(plugin) > 0 AND NOT ({HAS_ACTIVE_PLUGIN})"
    )
    yield _build_select("replicator", account, rows="mysql.user WHERE CAST(Repl_slave_priv AS BINARY) = 'Y'")
    for level, scope, columns in (
        ("USER", literal(EVERYWHERE), "GRANTEE"),
        ("SCHEMA", "CONCAT(TABLE_SCHEMA, '.*')", "GRANTEE, TABLE_SCHEMA"),
        ("TABLE", "CONCAT(TABLE_SCHEMA, '.', TABLE_NAME)", "GRANTEE, TABLE_SCHEMA, TABLE_NAME"),
        (
            "COLUMN",
            "CONCAT_WS('.', TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME)",
            "GRANTEE, TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME",
        ),
    ):
        rows = f"information_schema.{level}_PRIVILEGES GROUP BY {columns}"
        yield _build_select("grant", "REPLACE(GRANTEE, '''', '')", _PRIVILEGES_SQL, scope, rows=rows)
    routine = "CONCAT(CONVERT(Db USING utf8mb4), '.', CONVERT(Routine_name USING utf8mb4))"
    # `Proc_priv` is a SET, whose first member is `Execute`.
    yield _build_select("grant", account, "'EXECUTE'", routine, rows="mysql.procs_priv WHERE Proc_priv & 1")
    yield _build_select("session", "USER", rows=f"{dialect.processlist} GROUP BY USER")
    yield _build_select("history", "USER", rows="performance_schema.users")
    yield _build_select("certificate", "VARIABLE_VALUE", rows=f"{status} WHERE VARIABLE_NAME = 'Ssl_server_not_after'")
    yield _build_select("position", f"@@GLOBAL.{position}")
    yield from (_build_select("setting", literal(name), value) for name, value in _SETTINGS.items())


def parse_profile(rows: Rows, series: tuple[int, ...]) -> Profile:
    """Parse a server's accounts, settings and certificate expiry from `rows`; `series` is its release series."""
    rows_by_kind = defaultdict[str, list[tuple[str, str, str]]](list)
    for row in rows:
        rows_by_kind[str(row["kind"])].append(
            (str(row["name"] or ""), str(row["value"] or ""), str(row["detail"] or ""))
        )
    grants, roles = defaultdict[str, set[Grant]](set), defaultdict[str, list[str]](list)
    for name, privileges, scope in rows_by_kind["grant"]:
        grants[name].update((privilege, scope) for privilege in privileges.split(",") if privilege)
    for name, role, _ in rows_by_kind["role"]:
        roles[name].append(role)
    default_roles = defaultdict[str, frozenset[str]](frozenset)
    for name, role, _ in rows_by_kind["default_role"]:
        default_roles[name] |= {role}
    # Each account has at least USAGE on *.*, so the grants of an account without such a row are hidden.
    visible_accounts = {name for name, _, scope in rows_by_kind["grant"] if scope == EVERYWHERE}
    plugins = {name: plugin for name, plugin, _ in rows_by_kind["plugin"]}

    def collect_grants(name: str) -> frozenset[Grant] | None:
        # The loop also visits the roles that it appends, so it finds the roles of roles. Each is visited once.
        holders = [name]
        for holder in holders:
            holders.extend([role for role in roles[holder] if role not in holders])
        return frozenset(grant for holder in holders for grant in grants[holder]) if name in visible_accounts else None

    return Profile(
        series,
        "".join("".join(gtid_set.split()) for gtid_set, _, _ in rows_by_kind["position"]),
        {
            name: Account(
                state,
                plugins.get(name, ""),
                digest,
                collect_grants(name),
                digest.startswith(_SALTED),
                default_roles[name],
            )
            for name, state, digest in rows_by_kind["account"]
        },
        frozenset(name for name, _, _ in (*rows_by_kind["session"], *rows_by_kind["history"]) if name),
        bool(rows_by_kind["history"]),
        {name: value for name, value, _ in rows_by_kind["setting"]},
        next((_parse_certificate_time(text) for text, _, _ in rows_by_kind["certificate"]), None),
        frozenset(name for name, _, _ in rows_by_kind["replicator"]),
    )


def _parse_certificate_time(text: str) -> datetime | None:
    try:
        return datetime.strptime(text, "%b %d %H:%M:%S %Y GMT").replace(tzinfo=UTC)
    except ValueError:
        return None
