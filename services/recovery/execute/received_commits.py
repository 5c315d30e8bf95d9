"""Completes the commits of a MariaDB primary that wait although a replica has them. Runs in a thread, under the lease.

A replica acknowledges only what it receives with a request for that, so `ReleaseCommits` logs a further event. On
MariaDB that event can itself wait for the commits that it is meant to release:

1. db2 restarts without semi-sync, and receives GTIDs 101 and 102 without acknowledging them.
2. The commit of 101 waits. The commit of 102 waits for it, and keeps the binary log locked meanwhile.
3. db2 begins to acknowledge, but db1 can log nothing more, so db2 never gets anything to acknowledge.

`KILL QUERY ID` ends the first wait, and the clients of its group commit see success. That is true once a semi-sync
replica has received their transactions. The ID names one statement, so a later commit of the session still waits.
"""

from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import KillStatement
from services.recovery.core.model.servers.positions import has_received_all
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork
from services.shared.mysql.errors import MysqlError, StatementFailed
from services.shared.topology.instance import Instance

_USUAL_WAIT: Final = timedelta(milliseconds=250)
"""A commit that waits for less time probably gets its acknowledgement."""
_NO_SUCH_QUERY: Final = 1957


def end_waits_of_received_commits(work: AnyWork) -> None:
    """End the semi-sync wait of the statements that are stuck, if a semi-sync replica has the whole binary log."""
    if not (stuck := work.session.waiting_statements()):
        return
    primary = work.read()  # Its position includes the commits of those statements.
    for _ in polls(_USUAL_WAIT):
        if not (stuck := stuck & work.session.waiting_statements()):
            return
    replicas = (
        replica for replica in work.session.servers().direct_replicas(primary.key) if not replica.reading.has_failed
    )
    if not any(_has_whole_log(work, replica, primary) for replica in replicas):
        return
    for query_id in sorted(stuck):
        try:
            work.session.send(KillStatement(query_id), work.guard, work.limits.statement)
        except StatementFailed as error:
            if error.number != _NO_SUCH_QUERY:
                raise


def _has_whole_log(work: AnyWork, replica: Instance, primary: Instance) -> bool:
    with suppress(MysqlError), work.reader(replica.key) as session:
        replica = session.read_semi_sync(session.read_server(replica))
        return primary.key in replica.sources and replica.is_acknowledging and has_received_all(replica, primary)
    return False
