"""Names the mysqld process of a server, so that a restart is a fact and not an estimate. Pure.

`Uptime` is the start of the statement minus the start of the process, and `UNIX_TIMESTAMP()` is the start of the
statement. In one statement their difference is therefore exact, whatever the clocks of nodes and the latency are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.results import Row

_LATEST: Final = 2**62


def select_process(dialect: Dialect) -> str:
    """Return the statement for `process`, the Unix second of the start, and `uptime` in seconds. It needs no grant."""
    schema = "information_schema" if dialect.mariadb else "performance_schema"
    return (
        "SELECT UNIX_TIMESTAMP() - CAST(VARIABLE_VALUE AS SIGNED) AS process,"  # noqa: S608  its names are ours
        f" CAST(VARIABLE_VALUE AS SIGNED) AS uptime FROM {schema}.global_status WHERE VARIABLE_NAME = 'Uptime'"
    )


def process_of(rows: Sequence[Row]) -> int:
    """Return `Instance.process` from the result of `select_process`; 0 = the server does not report it."""
    process = int(rows[0]["process"] or 0) if rows else 0
    return process if 0 < process < _LATEST else 0
