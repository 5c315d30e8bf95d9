"""The authentication plugins that the accounts of a server use. Pure.

Accounts are replicated, and plugins are not. An upgrade can also remove one: MySQL 8.4 disables
`mysql_native_password` by default, and 9.0 does not have it. Open connections continue, so only the next login fails.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from services.shared.mysql.dialect import Dialect
from services.shared.wording import and_more

NATIVE_PASSWORD: Final = "mysql_native_password"  # noqa: S105
PLUGIN_NOT_LOADED: Final = 1524
"""The error of a login whose account uses a plugin that is not active."""
_NAMED: Final = 10
_LOCAL: Final = frozenset({"auth_socket", "unix_socket"})
"""Packages install these for the administrator of one host; no other host can use them."""


@dataclass(frozen=True, slots=True)
class AuthPlugin:
    """A plugin that unlocked accounts of a server use.

    Attributes:
        accounts: The first ten as `user@host, user@host`; those that may replicate come first.
    """

    name: str
    active: bool
    account_count: int
    accounts: str

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> Self:
        return cls(str(row["name"]), bool(int(row["active"])), int(row["account_count"]), str(row["accounts"]))

    @property
    def named_accounts(self) -> str:
        return self.accounts + and_more(self.account_count - _NAMED)


HAS_ACTIVE_PLUGIN: Final = (
    "HEX(LOWER(plugin)) IN"
    " (SELECT HEX(LOWER(PLUGIN_NAME)) FROM information_schema.plugins WHERE PLUGIN_STATUS = 'ACTIVE')"
)
"""A condition on a row of `mysql.user`. It compares bytes: MariaDB's view keeps the collation of its installation."""


def select_auth_plugins(dialect: Dialect) -> str:
    """Return the statement for `AuthPlugin.of`."""
    table, is_unlocked = "mysql.user", "account_locked = 'N'"
    if dialect.mariadb:
        table = "mysql.user JOIN mysql.global_priv USING (User, Host)"
        is_unlocked = "Priv NOT REGEXP '\"(account_locked|is_role)\": ?true'"
    return (
        f"SELECT CONVERT(plugin USING utf8mb4) AS name, COUNT(*) AS account_count, MAX({HAS_ACTIVE_PLUGIN}) AS active,"  # noqa: S608
        " SUBSTRING_INDEX(GROUP_CONCAT(CONVERT(User USING utf8mb4), '@', CONVERT(Host USING utf8mb4)"
        f" ORDER BY ASCII(Repl_slave_priv) DESC, User, Host SEPARATOR ', '), ', ', {_NAMED}) AS accounts"
        f" FROM {table} WHERE LENGTH(plugin) > 0 AND {is_unlocked} GROUP BY 1 ORDER BY 1"
    )


def missing_plugins(own: Iterable[AuthPlugin], of_primary: Iterable[AuthPlugin]) -> list[AuthPlugin]:
    """Return the plugins of a server's accounts that are active on the primary, but not on that server."""
    needed = {plugin.name for plugin in of_primary if plugin.active} - _LOCAL
    return [plugin for plugin in own if plugin.name in needed and not plugin.active]


TO_CACHING_SHA2: Final = (
    "first give every channel TLS or GET_SOURCE_PUBLIC_KEY = 1, and every client the same, or their next login fails"
    " (error 2061); then run ALTER USER ... IDENTIFIED WITH caching_sha2_password BY ..., with the same password"
)
"""How accounts leave `mysql_native_password` without an outage."""


def plugin_remedy(name: str, series: tuple[int, ...]) -> str:
    """Return how accounts can log in to a server, of a series such as (8, 4), on which their plugin is not active."""
    if name != NATIVE_PASSWORD:
        return f"install {name} there, or lock these accounts on the primary"
    change = f"change them on the primary: {TO_CACHING_SHA2}"
    return f"restart it with {NATIVE_PASSWORD} = ON in its option file, or {change}" if series < (9, 0) else change
