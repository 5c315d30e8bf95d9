"""Detects that clients write to a read-only server, from two readings and its binary log. Pure.

`read_only` does not apply to privileged accounts. Their writes advance the server's own position: the GTIDs with its
server UUID or server id, which replication does not change. So does a backup's `FLUSH`; the events show the difference.
"""

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final

from services.shared.topology.instance import Instance

STANDSTILL: Final = timedelta(seconds=2)
"""Writes have ended when the position is unchanged for this long: two readings may be only milliseconds apart."""
_OF_THE_LOG: Final = frozenset(
    {
        "Format_desc", "Rotate", "Stop", "Previous_gtids", "Gtid_list", "Binlog_checkpoint", "Start_encryption",
        "Anonymous_Gtid", "Gtid",
    }
)  # fmt: skip
"""Events about the log itself, or events that only announce another one."""
_HARMLESS: Final = re.compile(r"(use `[^`]*`; )?(FLUSH|ANALYZE\s+TABLES?)\s", re.IGNORECASE)
"""Logged statements that change no application data. MariaDB's `ANALYZE UPDATE` does."""


def is_harmless(event: Mapping[str, Any]) -> bool:
    """Return whether a row of `SHOW BINLOG EVENTS` changes no application data."""
    kind = str(event["Event_type"])
    return kind in _OF_THE_LOG or (kind == "Query" and _HARMLESS.match(str(event["Info"])) is not None)


def stays_partly_read_only(before: Instance, after: Instance) -> bool:
    """Return whether two readings show the same read-only settings, under which privileged accounts can write.

    If the settings differ, the server was demoted or fenced in between, and its writes may be older than that.
    """
    partly = all(reading.read_only and not reading.super_read_only for reading in (before, after))
    return partly and before.tx_read_only == after.tx_read_only


def own_position(instance: Instance) -> object:
    """Return a value that changes whenever the server logs a transaction of its own; None = there is no such value."""
    if instance.group is not None:
        return None  # The members of a group share their GTIDs.
    if instance.mariadb_gtid_state is not None:
        return {
            gtid for gtid in instance.mariadb_gtid_state.binlog_state.split(",") if f"-{instance.server_id}-" in gtid
        }
    if instance.gtid_mode.startswith("ON"):
        return [gtids for gtids in instance.executed_gtid_set.split(",") if gtids.startswith(instance.server_uuid)]
    return None if instance.channels else instance.binlog_position


def continued_write_time(before: Instance, after: Instance, now: datetime) -> datetime | None:
    """Return `read_only_write_time` for a newer reading; None if no writes were known, or they have ended."""
    if before.read_only_write_time is None or not stays_partly_read_only(before, after):
        return None
    if own_position(before) != own_position(after):
        return now
    return before.read_only_write_time if now - before.read_only_write_time < STANDSTILL else None
