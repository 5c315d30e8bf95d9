"""Lets MySQL replicas with `binlog_format = STATEMENT` apply the row events of a donor in a failover. Pure.

Example:
1. db1, db2 and db3 log statements, and db4 logs rows. db1 dies, and only db4 has its last transactions.
2. db2 and db3 could not follow db4, so db2 is chosen, and fetches those transactions from db4 as row events.
3. db2 and db3 would both stop at these events with error 1666, so both change to `MIXED` first.
4. db2 returns to `STATEMENT` before its promotion, so that db1 can rejoin. db3 stays `MIXED` until its next restart.
"""

from services.recovery.core.model.operations import SetBinlogFormat, StartReplica, StopReplica, Threads
from services.recovery.core.model.sequences import find_channel_name
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.procedures.promotion.followers import list_direct_followers
from services.recovery.core.procedures.run import Procedure, Run, Together, execute
from services.shared.topology.instance import Instance


def accept_row_events(run: Run, donor: Instance) -> Procedure[bool]:
    """Prepare the chosen replica and its followers for a donor's row events. Return whether the replica can fetch."""
    successor = run.successor
    if donor.binlog_format.upper() == "STATEMENT" or donor.key in successor.sources:
        return True
    if successor.rejects_row_events and not (yield from execute(_set_binlog_format_step(run, successor, "MIXED"))).done:
        return False
    followers = (server for server in run.servers(list_direct_followers(run)) if server.rejects_row_events)
    if steps := [_set_binlog_format_step(run, follower, "MIXED") for follower in followers]:
        yield Together(steps)
    return True


def restore_binlog_format(run: Run) -> Procedure[None]:
    """Undo `accept_row_events` on the chosen replica. After a failure it stays `MIXED`, like its followers."""
    successor = run.successor
    if any(step.instance == successor.key and step.get_operations(SetBinlogFormat) for step in run.recovery.steps):
        yield from execute(_set_binlog_format_step(run, successor, "STATEMENT"))


def _set_binlog_format_step(run: Run, replica: Instance, binlog_format: str) -> Step:
    channel = find_channel_name(replica, run.recovery.get_old_source(replica.key))
    stays_stopped = Threads.SQL in run.situation().get_threads_to_keep_stopped(replica)
    start = () if stays_stopped else (StartReplica(Threads.SQL, channel),)
    operations = (StopReplica(Threads.SQL, channel), SetBinlogFormat(binlog_format), *start)
    return make_step(
        replica, StepKind.CONFIGURE, operations, purpose=f"set binlog_format to {binlog_format}", undo=start
    )
