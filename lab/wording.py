"""Tests say everything in the words of today's MySQL; older servers get their own.

MySQL renamed its statements, variables and options in steps. The lab translates backwards, so that a test runs on each
version as it stands. It does so apart from `services.shared.mysql.dialect`, whose mistakes the tests are to find.
"""

import re
from functools import cache
from typing import Any, Final

Version = tuple[int, int, int]

_RENAMED: Final[tuple[tuple[Version, str, str], ...]] = (
    ((8, 2, 0), r"\bSHOW BINARY LOG STATUS\b", "SHOW MASTER STATUS"),
    ((8, 2, 0), r"\bRESET BINARY LOGS AND GTIDS\b", "RESET MASTER"),
    ((8, 0, 30), r"--innodb-redo-log-capacity=", "--innodb-log-file-size="),
    ((8, 0, 26), r"\bsemisync_source\b", "semisync_master"),
    ((8, 0, 26), r"\bsemisync_replica\b", "semisync_slave"),
    ((8, 0, 26), r"\b(rpl[-_]semi[-_]sync)([-_])source", r"\1\2master"),
    ((8, 0, 26), r"\b(rpl[-_]semi[-_]sync)([-_])replica", r"\1\2slave"),
    ((8, 0, 26), r"\breplica([-_](?:net|parallel|preserve|max|transaction)[-_])", r"slave\1"),
    ((8, 0, 26), r"\blog([-_])replica([-_])updates", r"log\1slave\2updates"),
    ((8, 0, 23), r"\bCHANGE REPLICATION SOURCE\b", "CHANGE MASTER"),
    ((8, 0, 23), r"\b(GET_)?SOURCE_(?=[A-Z_]+ ?=)", r"\1MASTER_"),
    ((8, 0, 4), r",\s*GET_MASTER_PUBLIC_KEY ?= ?[01]", ""),
    ((8, 0, 22), r"\bperformance_schema\.processlist\b", "information_schema.processlist"),
    ((8, 0, 22), r"\b(SHOW|START|STOP|RESET) REPLICA\b", r"\1 SLAVE"),
)
"""From which version on a name exists, how it is found in a text, and what was there before."""

_COLUMNS: Final = ((8, 0, 22), (("Source", "Master"), ("Replica", "Slave")))


def worded(text: str, version: Version) -> str:
    """Return a statement or an option in the words of MySQL `version`."""
    return _translate(text, version) if version < _RENAMED[0][0] else text


def row_of_today(row: dict[str, Any], version: Version) -> dict[str, Any]:
    """Return a row of `SHOW REPLICA STATUS` with the names that its columns have today."""
    since, names = _COLUMNS
    if version >= since:
        return row
    return {_replace_all(column, names): value for column, value in row.items()}


@cache
def _translate(text: str, version: Version) -> str:
    for since, now, before in _RENAMED:
        if version < since:
            text = re.sub(now, before, text)
    return text


def _replace_all(column: str, names: tuple[tuple[str, str], ...]) -> str:
    for now, before in names:
        column = column.replace(before, now)
    return column
