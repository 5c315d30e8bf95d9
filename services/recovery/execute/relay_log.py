"""Replaces a relay log that the server cannot open, as after a power cut or a clone. Runs in a thread."""

from typing import Final

from services.recovery.core.model.operations import ChangeSource, ResetRelayLog, StopReplica
from services.recovery.core.safety.relay_logs import why_only_copy
from services.recovery.execute.work import AnyWork, StepFailed, describe
from services.shared.mysql.errors import MysqlError
from services.shared.topology.channel import ReplicationChannel

_DAMAGED: Final = (29, 1201, 1371, 1380, 1871, 1872)
"""The relay log, its index or the metadata of a channel cannot be opened."""


def is_damaged(failed: StepFailed) -> bool:
    """Return whether a statement was refused because the files of a channel are damaged."""
    return failed.refusal is not None and failed.refusal.number in _DAMAGED


def renew_relay_log(work: AnyWork, channel: ReplicationChannel) -> None:
    """Leave a damaged channel stopped, with an empty relay log and ready to fetch from its source by GTID.

    Its account and its settings stay.

    Raises:
        StepFailed: The damaged files may be the only copy of some transactions. The server may not report what they
            contain, so the source must respond in any case.
    """
    source, replica = channel.source, work.read()
    try:
        only_copy = why_only_copy(replica, source, [work.read_other(source)])
    except MysqlError as error:
        raise StepFailed(
            f"its relay log is damaged, and is kept while {source} cannot be read: {describe(error)}"
        ) from None
    if only_copy:
        raise StepFailed(only_copy)
    stop = StopReplica(channel=channel.name)
    # MariaDB resets the delay and the heartbeat period, too.
    work.send_all((stop, ResetRelayLog(channel.name), ChangeSource.of(channel, source, sql_delay=channel.sql_delay)))
