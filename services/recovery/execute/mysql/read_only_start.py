"""Reads whether MySQL 5.7 has started read-only. It shows neither its startup options nor the origin of a value.

The present value of `read_only` is that of the start unless a statement has set it, and the Performance Schema keeps a
digest of each kind of statement since the start. That proves nothing if its tables were emptied, full or switched off,
so they are compared with counters.
"""

from typing import Final

from services.recovery.execute.mysql.connection import SqlSession

_COUNT_EVENTS: Final = (
    "SELECT SUM(COUNT_STAR) AS count FROM performance_schema.events_statements_summary_global_by_event_name"
    " WHERE EVENT_NAME = 'statement/sql/{}'"
)
_STATEMENTS: Final = (
    "SELECT @@GLOBAL.read_only AS read_only",
    # `Com_set_option` would not do: it includes `init_connect` and stored programs, which have no digests.
    "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_show_status', 'Threads_running')",
    _COUNT_EVENTS.format("show_status"),
    _COUNT_EVENTS.format("set_option"),
    "SELECT SUM(COUNT_STAR) AS count, SUM(LOWER(DIGEST_TEXT) REGEXP '[ .@`](super_)?read_only') AS changes"
    " FROM performance_schema.events_statements_summary_by_digest WHERE DIGEST_TEXT LIKE 'SET %'",
)
"""Each count is read before the one that must reach it, so that other sessions cannot cause a difference."""


def read_start_options(session: SqlSession) -> tuple[str, ...]:
    """Return `read_only` as an option with the value of the start; nothing if the server no longer shows that."""
    (present,), status, (shown,), (assigned,), (digests,) = session.query(*_STATEMENTS)
    counters = {row["Variable_name"]: int(row["Value"]) for row in status}
    unfinished_count = counters["Threads_running"] - 1  # The counter includes the running statements of other sessions.
    has_all_events = int(shown["count"] or 0) + unfinished_count >= counters["Com_show_status"]
    has_all_digests = 0 < int(assigned["count"] or 0) <= int(digests["count"] or 0)
    if not (has_all_events and has_all_digests) or int(digests["changes"]):
        return ()
    return (f"read_only={'ON' if int(present['read_only']) else 'OFF'}",)
