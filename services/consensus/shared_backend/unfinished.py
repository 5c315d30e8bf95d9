"""Limits the statements that a server of the backend has not finished to one.

A client's timeout does not end the server's work. A commit on a full disk waits for space, and keeps its session even
after a `KILL`. A node that tried again after each timeout would use up `max_connections` within minutes.
"""

from typing import Any, Final

from services.consensus.ports import StoreRefused
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.key import InstanceKey

_PAUSE_S: Final = 0.5
"""Each check needs a connection for a moment."""


class UnfinishedStatements:
    """For each server, the session whose last statement has had no answer."""

    def __init__(self) -> None:
        self._session_ids: dict[InstanceKey, int] = {}
        self._next_check_s: dict[InstanceKey, float] = {}

    def note(self, server: InstanceKey, session_id: int) -> None:
        """Remember a session that was given up. If the check of an earlier one has failed, that one stays."""
        self._session_ids.setdefault(server, session_id)

    def require_no_pause(self, server: InstanceKey) -> None:
        """Raise `StoreRefused` if a check has just found that the server is still busy."""
        if monotonic_s() < self._next_check_s.get(server, 0):
            raise _refusal(server)

    def require_finished(self, server: InstanceKey, connection: Any) -> None:
        """Raise `StoreRefused` if a new connection shows that the remembered session still runs its statement.

        An idle session does not count: after a partition, the server may not know for hours that its client has left.
        """
        session_id = self._session_ids.get(server)
        if session_id is None:
            return
        with connection.cursor() as cursor:
            cursor.execute("SHOW PROCESSLIST")  # It needs no temporary file, and no privilege for the own account.
            busy_ids = {number for number, _, _, _, command, *_ in cursor.fetchall() if command != "Sleep"}
        if session_id in busy_ids - {connection.thread_id()}:  # A restarted server uses the IDs again.
            self._next_check_s[server] = monotonic_s() + _PAUSE_S
            raise _refusal(server)
        del self._session_ids[server]


def _refusal(server: InstanceKey) -> StoreRefused:
    return StoreRefused(f"{server} has not finished an earlier statement: check its disk space and its locks")
