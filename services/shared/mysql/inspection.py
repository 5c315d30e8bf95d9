"""The queries for the variables and accounts that a preflight and a roll need. Pure."""

from collections.abc import Mapping
from typing import Final

from services.shared.mysql.auth_plugins import select_auth_plugins
from services.shared.mysql.dialect import SYSTEM_DATABASES, Dialect, literal
from services.shared.mysql.durable_settings import DURABLE_SETTINGS
from services.shared.mysql.privileges import show_own_grants
from services.shared.mysql.read_only import exempting_privilege, select_origins
from services.shared.mysql.settable import SETTABLE

CLUSTERS_AT_ONCE: Final = 8
"""How many clusters preflights read at the same time."""

ACCOUNT: Final = "account"
ROLE_GRANTS: Final = "role_grants"
GRANTS: Final = "grants"
VARIABLES: Final = "variables"
ORIGINS: Final = "origins"
PERSISTED: Final = "persisted"
LOG_FILTERS: Final = "filters of the binary log"
AUTH_PLUGINS: Final = "authentication plugins"
EXEMPT: Final = "accounts exempt from read_only"
KEYLESS_TABLES: Final = "tables without a key"
LOCK_INSTRUMENT: Final = "wait/lock/metadata/sql/mdl"
"""The instrument for metadata locks. A preflight lists it among the variables, as `ON` or `OFF`."""

SELECT_KEYLESS_TABLES: Final = (
    "SELECT name FROM (SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) AS name, 0 AS has_key"  # noqa: S608
    f" FROM information_schema.TABLES WHERE TABLE_TYPE = 'BASE TABLE' AND TABLE_SCHEMA NOT IN {SYSTEM_DATABASES}"
    " UNION ALL SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME), 1"
    f" FROM information_schema.STATISTICS WHERE NON_UNIQUE = 0 AND TABLE_SCHEMA NOT IN {SYSTEM_DATABASES}"
    ") AS listed GROUP BY name HAVING MAX(has_key) = 0 ORDER BY name LIMIT 10"
)
"""A union reads each of the two lists once; MariaDB has no index with which it could join them."""

LOG_FILTER_OPTIONS: Final = ("binlog_do_db", "binlog_ignore_db")
"""Most versions show these only in the status of the binary log; a preflight lists them among the variables."""

_VARIABLES: Final = (
    *DURABLE_SETTINGS,
    "binlog_expire_logs_auto_purge",
    "binlog_expire_logs_seconds",
    "binlog_format",
    "binlog_row_image",
    "binlog_row_value_options",
    "binlog_space_limit",
    "binlog_storage_engine",
    "enforce_gtid_consistency",
    "event_scheduler",
    "expire_logs_days",
    "log_replica_updates",
    "max_allowed_packet",
    "max_binlog_total_size",
    "max_connections",
    "offline_mode",
    "performance_schema",
    "relay_log_recovery",
    "relay_log_space_limit",
    "replica_net_timeout",
    "replica_parallel_workers",
    "replica_preserve_commit_order",
    "report_host",
    "skip_name_resolve",
    "slave_net_timeout",
    "slave_parallel_threads",
    "slave_parallel_workers",
    "slave_preserve_commit_order",
)


def queries(dialect: Dialect) -> Mapping[str, str]:
    """Return the queries for a server, by name of the result."""
    names = ", ".join(map(literal, _VARIABLES))
    asked = {
        VARIABLES: f"SHOW GLOBAL VARIABLES WHERE Variable_name IN ({names}) OR Variable_name LIKE 'rpl_semi_sync_%'",
        ACCOUNT: "SELECT CURRENT_USER() AS account",
        **dict(zip((GRANTS, ROLE_GRANTS), show_own_grants(dialect), strict=False)),
        LOG_FILTERS: dialect.show_binary_log_status,
        AUTH_PLUGINS: select_auth_plugins(dialect),
    }
    origins = select_origins(dialect)
    if origins:
        asked[ORIGINS] = origins
    if dialect.persists_variables:
        asked[PERSISTED] = (
            "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS value FROM performance_schema.persisted_variables"  # noqa: S608
            f" WHERE VARIABLE_NAME IN ({', '.join(map(literal, SETTABLE))})"
        )
    if dialect.may_hide_metadata_locks:
        asked[LOCK_INSTRUMENT] = (
            f"SELECT {literal(LOCK_INSTRUMENT)} AS name, IF(COUNT(*), 'ON', 'OFF') AS value"  # noqa: S608
            f" FROM performance_schema.setup_instruments WHERE NAME = {literal(LOCK_INSTRUMENT)} AND ENABLED = 'YES'"
        )
    if dialect.mariadb:
        asked[EXEMPT] = (
            "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges"  # noqa: S608
            f" WHERE PRIVILEGE_TYPE = {literal(exempting_privilege(dialect))} ORDER BY GRANTEE"
        )
    return asked


def select_options(dialect: Dialect) -> str:
    """Return the statement for the variables from option files and the command line; empty: the server has none.

    Persisted ones are left out: MySQL starts although it does not know them.
    """
    if dialect.mariadb:
        condition = "information_schema.SYSTEM_VARIABLES WHERE GLOBAL_VALUE_ORIGIN IN ('CONFIG', 'COMMAND-LINE')"
    elif dialect.persists_variables:
        condition = (
            "performance_schema.variables_info WHERE VARIABLE_SOURCE NOT IN ('COMPILED', 'PERSISTED', 'DYNAMIC')"
        )
    else:
        return ""
    return f"SELECT VARIABLE_NAME AS name FROM {condition}"  # noqa: S608


def select_hosts(user: str) -> str:
    """Return the statement that lists the hosts for which a user name has accounts."""
    return f"SELECT Host AS host FROM mysql.user WHERE User = {literal(user)}"  # noqa: S608
