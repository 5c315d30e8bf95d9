"""Counts the commits that a former MariaDB primary completed without a replica while their clients were connected.

`KILL QUERY`, which drivers send at a timeout, ends a commit's wait for semi-sync, and its client sees success. The
server counts such a commit as unacknowledged. It also counts those that a fence ends after it has disconnected their
clients. So the count is read between the two: an earlier one would miss a `KILL QUERY` that arrives during the fence.
"""

from contextlib import suppress

from services.recovery.core.model.steps.fence import UnacknowledgedCount
from services.recovery.execute.session import Session
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class CountsAtFences:
    """The count of each server from when this executor first disconnected its clients, since it was open for writes.

    A new leader has none, and reads a count that includes the earlier fence. Its commits then count as seen by clients.
    """

    def __init__(self) -> None:
        self._counts: dict[InstanceKey, UnacknowledgedCount] = {}

    def forget_if_open(self, session: Session, server: Instance) -> None:
        """Drop the count of an earlier fence, if a server that is about to be fenced takes writes again."""
        with suppress(PrivilegeMissing, StatementFailed):
            if server.key in self._counts and not server.stalled and not session.refusing_variables():
                self._counts.pop(server.key, None)

    def read(self, session: Session, server: Instance) -> UnacknowledgedCount | None:
        """Return the count of a server whose clients are disconnected; None if it is unknown, or does not apply."""
        if not session.dialect.mariadb or server.semi_sync.source_enabled is False or server.stalled:
            return None
        with suppress(PrivilegeMissing, StatementFailed):
            if server.key not in self._counts:
                count = session.read_semi_sync(server).semi_sync.unacknowledged_count
                self._counts[server.key] = UnacknowledgedCount(count, utc_now())
            return self._counts[server.key]
        return None
