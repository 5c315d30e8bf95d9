"""Whether a MariaDB primary may have acknowledged a statement that has filled its binary log file. Pure.

MariaDB logs DDL and `GRANT` outside its commit groups. If such a statement fills the file, the server starts the next
one, and then waits for the statement's offset in that new file. No commit ends there, so it skips the wait.

Example, with `max_binlog_size = 1G`:
1. db2 has received the file up to 100 bytes before that size, and db1 is cut off.
2. A client creates a table on db1, and sees success at once.
3. db2 lacks that table, although semi-sync was active.

The statement still queues behind all earlier commits, which do wait. So it can be missing only if a replica has
received everything up to its beginning, and stands just before the end of the file.
"""

from collections.abc import Iterable
from typing import Final

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.positions import get_received_position
from services.shared.topology.instance import Instance

_MAX_STATEMENT_BYTES: Final = 64 * 1024
"""An assumption. With files of the default size, it makes one failover in 16,000 doubtful."""
_DEFAULT_FILE_BYTES: Final = 2**30


def why_filled_log_may_lose(primary: Instance, replicas: Iterable[Instance]) -> str:
    """Return why the semi-sync `replicas` may all lack such a statement; empty if they cannot."""
    # The probes of a primary that still responds show such a statement, like any commit that has completed.
    if not dialect_of(primary).mariadb or primary.reading.first_missed_time is None:
        return ""
    furthest = None
    for replica in replicas:
        position = get_received_position(replica, primary.key)
        if position is not None and (furthest is None or position.follows(furthest)):
            furthest = position
    if furthest is None:
        return ""
    file_bytes = (primary.settings and primary.settings.max_binlog_size) or _DEFAULT_FILE_BYTES
    # A replica that has received a full file stands at the beginning of the next one.
    free_bytes = file_bytes - furthest.position if furthest.position < file_bytes else file_bytes
    if free_bytes > _MAX_STATEMENT_BYTES:
        return ""
    return f"{furthest.file} was nearly full, and MariaDB acknowledges a DDL statement that fills it without a replica"
