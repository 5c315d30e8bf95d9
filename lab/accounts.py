"""The accounts every server of the lab has, with the rights their users have in production."""

import json
import re
import secrets
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.privileges import READER_TASKS, RECOVERY_TASKS, Task, grant_statements, required_privileges
from services.shared.topology.server import Flavor

_MANAGEMENT_TASKS: Final = (*RECOVERY_TASKS, Task.INSTALL_PLUGINS, Task.CLONE)
_TABLES: Final = (
    "CREATE DATABASE IF NOT EXISTS lab",
    "CREATE TABLE lab.placement (id TINYINT PRIMARY KEY DEFAULT 1, data_center VARCHAR(64) NOT NULL) ENGINE = InnoDB",
    "CREATE DATABASE IF NOT EXISTS app",
    "CREATE TABLE app.writes (id BIGINT PRIMARY KEY, writer VARCHAR(64) NOT NULL DEFAULT '') ENGINE = InnoDB",
)
"""While MySQL 5.7 initialises its data directory, the default engine is MyISAM."""


@dataclass(frozen=True, slots=True)
class Account:
    """A user and the password; the password shows in no text made of it."""

    user: str
    password: str = field(repr=False)

    def password_file(self, directory: Path) -> Path:
        """Return a new private file in a directory that contains the password."""
        path = directory / f"{self.user}.password"
        path.touch(mode=0o600)
        path.write_text(self.password, encoding="utf-8")
        return path


@dataclass(frozen=True, slots=True)
class Credentials:
    """The accounts of a server.

    Attributes:
        root: May do all.
        reader: `primacy_reader`: exactly the documented privileges of discovery.
        management: `primacy`: the documented privileges of recovery, with those that the default durability needs.
        replication: `repl`: what a replica signs in with.
        app: Reads and writes rows of the database `app`, no more; stops at `read_only`.
    """

    root: Account
    reader: Account
    management: Account
    replication: Account
    app: Account

    @classmethod
    def generate(cls) -> Self:
        """Return accounts with new random passwords: a lab server is open to every user of the machine."""
        return cls(
            *(Account(user, secrets.token_urlsafe(12)) for user in ("root", "primacy_reader", "primacy", "repl", "app"))
        )

    @classmethod
    def load(cls, path: Path) -> Self:
        """Read what `save` wrote."""
        stored: dict[str, dict[str, Any]] = json.loads(path.read_text(encoding="utf-8"))
        return cls(**{name: Account(**account) for name, account in stored.items()})

    def save(self, path: Path) -> None:
        """Write the accounts to `path`, for the owner's eyes only."""
        path.touch(mode=0o600)
        path.write_text(json.dumps(asdict(self)), encoding="utf-8")


def account_statements(flavor: Flavor, version: tuple[int, int, int], credentials: Credentials) -> tuple[str, ...]:
    """Return the statements that make the accounts and the lab's tables on an empty server."""
    dialect = Dialect.for_server(flavor, version)
    reader, management = (required_privileges(tasks, dialect) for tasks in (READER_TASKS, _MANAGEMENT_TASKS))
    grants = (
        (credentials.root, "ALL ON *.*", " WITH GRANT OPTION"),
        (credentials.reader, f"{', '.join(reader)} ON *.*", ""),
        (credentials.management, "USAGE ON *.*", ""),
        (credentials.replication, "REPLICATION SLAVE ON *.*", ""),
        (credentials.app, "SELECT, INSERT, UPDATE, DELETE ON app.*", ""),
    )
    accounts = tuple(
        statement
        for account, rights, suffix in grants
        for statement in (
            f"CREATE USER '{account.user}'@'%' IDENTIFIED BY '{account.password}'",
            f"GRANT {rights} TO '{account.user}'@'%'{suffix}",
        )
    )
    return (*_TABLES, *accounts, *grant_statements(management, f"{credentials.management.user}@%"))


def statements_of(script: str) -> list[str]:
    """Return the statements that the `mysql` client would send for a script of `primacy`."""
    statements: list[str] = []
    for number, part in enumerate(re.split(r"^DELIMITER ;;?\n", script, flags=re.MULTILINE)):
        statements += part.split(";;\n" if number % 2 else ";\n")[:-1]
    return statements
