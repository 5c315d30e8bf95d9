"""Names the mysqld process of a server, so that a restart is a fact and not an estimate. Pure.

`Uptime` is the start of the statement minus the start of the process, and `UNIX_TIMESTAMP()` is the start of the
statement. In one statement their difference is therefore exact, whatever the clocks of nodes and the latency are.
"""

from collections.abc import Sequence
from typing import Final

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.results import Row

_LATEST: Final = 2**62
_UPTIME: Final = "CAST(VARIABLE_VALUE AS SIGNED)"


def select_process(dialect: Dialect, *, with_uptime: bool = False) -> str:
    """Return the statement for `process`, the Unix second of the start. It needs no grant.

    Args:
        with_uptime: Add `uptime`, the seconds since the end of that second, which the process has run at least. It is
            negative until then. `Uptime` itself is a difference of whole seconds, so it can be almost one too long.
    """
    schema = "information_schema" if dialect.mariadb else "performance_schema"
    uptime = f", {_UPTIME} - 1 + MICROSECOND(NOW(6)) / 1e6 AS uptime" if with_uptime else ""
    return (
        f"SELECT UNIX_TIMESTAMP() - {_UPTIME} AS process{uptime}"  # noqa: S608  its names are ours
        f" FROM {schema}.global_status WHERE VARIABLE_NAME = 'Uptime'"
    )


def process_of(rows: Sequence[Row]) -> int:
    """Return `Instance.process` from the result of `select_process`; 0 = the server does not report it."""
    process = int(rows[0]["process"] or 0) if rows else 0
    return process if 0 < process < _LATEST else 0


def uptime_of(rows: Sequence[Row]) -> float:
    """Return the seconds that the process has run at least, from the result of `select_process` with its uptime."""
    return float(rows[0].get("uptime") or 0)
