"""Writes the privileges of primacy's accounts into the reference page and into every file that grants them."""

import re
from pathlib import Path
from typing import Final

from docs.reference.pages import WRITTEN_PAGES
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.privileges import (
    INSTALLED_READER_TASKS,
    INSTALLED_TASKS,
    Task,
    grant_statements,
    required_privileges,
)

_ROOT: Final = Path(__file__).parents[2]
GRANTING_FILES: Final = (*WRITTEN_PAGES, *sorted(_ROOT.glob("compose/mysql/*.sql")))

_TASKS: Final = {"primacy_reader": INSTALLED_READER_TASKS, "primacy": INSTALLED_TASKS}
_OTHER_USERS: Final = {
    Task.REPLICATE: "`primacy_replication`",
    Task.DONATE: "`primacy_clone`",
    Task.ADMIT_HOSTS: "`primacy`, without `--account-host`",
}
_MYSQL: Final = Dialect.of_session("8.4.0")
_MARIADB: Final = Dialect.of_session("10.11.0-MariaDB")
_SERVERS: Final = {
    "MySQL 8.4 and later": _MYSQL,
    "MySQL 8.0": Dialect.of_session("8.0.33"),
    "MySQL 5.7": Dialect.of_session("5.7.44"),
    "MariaDB 10.11 and later": _MARIADB,
}
_GRANT: Final = re.compile(
    r"^GRANT .+ ON \*\.\* TO '?(primacy(?:_reader)?)'?@'(.+)';$(\nGRANT INSERT ON mysql\.plugin TO .+;$)?", re.MULTILINE
)


def _grant(user: str, host: str, dialect: Dialect) -> str:
    grants = grant_statements(required_privileges(_TASKS[user], dialect), f"{user}@{host}")
    return "\n".join(f"{grant};" for grant in grants)


def with_current_grants(path: Path) -> str:
    """Return a file's text in which each global `GRANT` to one of the two accounts has the current privileges.

    They are those for MySQL, unless the file is named `mariadb`.
    """
    dialect = _MARIADB if path.stem == "mariadb" else _MYSQL
    return _GRANT.sub(lambda match: _grant(match[1], match[2], dialect), path.read_text(encoding="utf-8"))


def _privilege_rows(dialect: Dialect) -> list[str]:
    rows = []
    for task in Task:
        users = ", ".join(f"`{user}`" for user, tasks in _TASKS.items() if task in tasks)
        if privileges := required_privileges([task], dialect):
            users = users or _OTHER_USERS.get(task, "`primacy`, optional")
            rows.append(f"| `{', '.join(privileges)}` | {users} | {task.value} |")
    return rows


def accounts_page() -> str:
    """Return the page of the two accounts."""
    lines = [
        "# Accounts\n",
        "Discovery uses `primacy_reader`, recovery uses `primacy`. Replace `10.%` with the network of the nodes.",
        "`primacy preflight CLUSTER` lists missing privileges, with the statements that grant them.",
        "\nThe script that `primacy init` writes has the same grants. They leave out the optional privileges, which",
        "`primacy status` or `primacy preflight` names when a cluster needs them. On MySQL, some of these exist only",
        "in one release series, and a replica of another series stops at their `GRANT`. During an upgrade, grant them",
        "on each server with `sql_log_bin = 0`.",
        "\n`primacy init` also creates two accounts with which the database hosts log in. A former primary replicates",
        "with `primacy_replication`; `--replication-user` names another. A rebuild copies with `primacy_clone`.",
        "\nWithout `--account-host`, each account exists only for the addresses that need it. `primacy` adds and drops",
        "them [through stored procedures](threats.md#the-hosts-of-the-accounts), and can change no other account.",
    ]
    for title, dialect in _SERVERS.items():
        lines += [f"\n## {title}\n", "```", *(_grant(user, "10.%", dialect) for user in _TASKS), "```\n"]
        rows = _privilege_rows(dialect)
        if dialect not in (_MYSQL, _MARIADB):
            lines.append("These privileges differ from those of MySQL 8.4:\n")
            rows = [row for row in rows if row not in _privilege_rows(_MYSQL)]
        lines += ["| privileges | account | needed to |\n|---|---|---|", *rows]
    return "\n".join(lines) + "\n"
