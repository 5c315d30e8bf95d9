"""Waits until a replica has the transactions of another server, or keeps up with it. Runs in a thread.

Writes are blocked only while the replica keeps up with the primary: the block is then short. The measure is the time
that the replica needs to apply everything the primary has at one moment. The check is repeated with new positions until
this time is short enough.
"""

from contextlib import suppress
from copy import replace
from datetime import timedelta

from services.recovery.core.model.operations import StartReplica
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.applier import ApplierResult
from services.recovery.core.model.steps.catch_up import CatchUpCommand
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.applier import (
    ApplierWatch,
    at_promotion_position,
    await_applied,
    await_file_position,
    await_position,
    is_exactly_at,
    promotion_position_of,
    with_gtid_set,
)
from services.recovery.execute.channels import has_reached_gtids
from services.recovery.execute.commits import release_read_lock
from services.recovery.execute.session import Ahead, Session
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, Work, describe
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def catch_up(work: Work[CatchUpCommand]) -> StepResult:
    """Wait until a replica has applied its target set and, if its source is writable, keeps up with the source."""
    source = work.command.step.source
    positions = source == work.command.source and work.instance.uses_file_position(source)
    if source == work.command.source and not work.command.keeps_up and not positions:
        return _catch_up_with_blocked(work, source)
    result = _catch_up_by_position(work) if positions else _catch_up_by_gtid(work)
    if result.state is not StepState.DONE or not work.command.keeps_up or source is None:
        return result
    problem = why_behind(work, work.reader(source), work.session, work.command.timeout)
    return work.failed(problem) if problem else replace(result, outcome=f"keeps up with {source}")


def _catch_up_with_blocked(work: Work[CatchUpCommand], key: InstanceKey) -> StepResult:
    """Wait until a replica has everything of a blocked primary, and the primary's position no longer changes.

    MySQL logs the end of prepared XA transactions and FLUSH statements even with `super_read_only`, and an
    administrator may have disabled that.
    """
    deadline = monotonic_s() + work.limits.write_block.total_seconds()
    try:
        with work.reader(key) as source:
            while True:
                result = _catch_up_by_gtid(work)
                if result.state is not StepState.DONE or not isinstance(result, ApplierResult):
                    return result
                is_mariadb = source.dialect.mariadb
                if is_mariadb:
                    source.read_ahead(Ahead.SERVER, Ahead.END_OF_LOG)
                state = source.read_server(Instance(key))
                if state.read_only is not True:
                    return work.failed(f"{key} is writable again")
                result = _with_whole_log(_while_writes_wait(work), result, source.end_of_log() if is_mariadb else None)
                if result.state is not StepState.DONE or not isinstance(result, ApplierResult):
                    return result
                position = state.executed_gtid_set
                if has_reached_gtids(replace(state, executed_gtid_set=result.gtid_set or ""), position):
                    return replace(result, source_gtid_set=position)
                if monotonic_s() >= deadline:
                    return work.failed(f"{key} is read-only but still writes to its binary log")
                work = replace(work, command=replace(work.command, target=position))
    except MysqlError as error:
        if error.endpoint != str(key):
            raise
        # The connection failed after the block: the position at that time is known.
        return _with_whole_log(_while_writes_wait(work), _catch_up_by_gtid(work), work.command.end_of_log)


def _fetches_from_mariadb_donor(work: Work[CatchUpCommand]) -> bool:
    command = work.command
    return work.session.dialect.mariadb and command.step.source != command.source and not command.keeps_up


def _end_of_donor(work: Work[CatchUpCommand], donor: InstanceKey) -> BinlogPosition | None:
    """Return the end of the binary log of a MariaDB replica that the candidate fetches from; None = not known."""
    if _fetches_from_mariadb_donor(work):
        with suppress(MysqlError), work.adapter.session(donor) as session:
            return session.end_of_log()
    return None


def _with_log_of_donor(work: Work[CatchUpCommand], result: StepResult, end: BinlogPosition | None) -> StepResult:
    """Return the result of a fetch by GTID; a failure if the end of a MariaDB donor's log is still not known."""
    donor = work.command.step.source
    if not (result.done and donor and _fetches_from_mariadb_donor(work)):
        return result
    if (end := end or _end_of_donor(work, donor)) is None:
        return work.failed(f"the end of the binary log of {donor} could not be read")
    return _with_whole_log(work, result, end)


def _with_whole_log(work: Work[CatchUpCommand], result: StepResult, end: BinlogPosition | None) -> StepResult:
    """Return the result of a catch-up by GTID, once a MariaDB replica has also reached `end` in its source's log."""
    source = work.command.step.source
    if not (isinstance(result, ApplierResult) and result.done and source and end):
        return result
    if result.position is not None and not end.follows(result.position):
        return result
    state, problem = await_file_position(work, work.read(), source, end, watch := ApplierWatch(work))
    return watch.failed(problem) if problem else replace(result, gtid_set=state.executed_gtid_set)


def _catch_up_by_gtid(work: Work[CatchUpCommand]) -> StepResult:
    """Let the candidate fetch and apply the missing transactions from another replica."""
    interim = work.command.step.source
    assert interim is not None
    work = _while_writes_wait(work) if interim == work.command.source and not work.command.keeps_up else work
    state = work.read()
    target = state.gtids_in(work.command.target)
    if not (missing_gtids := target - state.executed_gtids).is_known:
        return work.failed(f"its target, {work.command.target!r}, or its own position is not known")
    channel = state.channel_from(interim)
    if not missing_gtids:
        result = with_gtid_set(work, f"it has all transactions of {interim}", state)
        return _with_log_of_donor(work, result, None) if channel else result
    if channel is None:
        release_read_lock(work)  # A change of the source would wait for a backup that holds it.
        work.send_all(work.planned(work.session.read_settings(state)))
    elif not channel.replicating:
        work.send_all(work.command.step.get_operations(StartReplica))
    end = _end_of_donor(work, interim)  # The login of the replica takes longer than this reading.
    return _with_log_of_donor(work, await_applied(work, work.read(), target, interim), end)


def _while_writes_wait(work: Work[CatchUpCommand]) -> Work[CatchUpCommand]:
    """Return the command with the shorter timeout that applies while no server is writable."""
    timeout = min(work.command.timeout, work.limits.write_block)
    return replace(work, command=replace(work.command, timeout=timeout))


def _catch_up_by_position(work: Work[CatchUpCommand]) -> StepResult:
    """Wait until a replica reaches the current position of its source.

    While the source is writable, the replica may already be past that position. Once it is read-only, both must be at
    the same position, and the result has this position in both binary logs.
    """
    source, blocked = work.command.source, not work.command.keeps_up
    work = _while_writes_wait(work) if blocked else work
    place, problem = _source_position(work, source, blocked=blocked)
    if place is None:
        return work.failed(problem)
    state, problem = await_position(
        work, lambda replica: _is_there(replica, source, place, blocked=blocked), exact=blocked
    )
    at = f"{place.file}:{place.position}"
    if problem:
        return work.failed(f"{problem}; it has changes left to apply up to {at} of {source}")
    if not blocked:
        return work.done(f"it has all transactions of {source}")
    if not is_exactly_at(work, state, source, place):
        beyond = f"it received changes beyond {at}, where {source} became read-only"
        return work.failed(f"{beyond}: a privileged account may still write there")
    promotion_position = promotion_position_of(work, state)
    if promotion_position is None:
        return work.failed("the end of its binary log is not known, or it is writable")
    return at_promotion_position(work, f"has reached {at}, where {source} became read-only", promotion_position)


def _is_there(replica: Instance, source: InstanceKey, place: BinlogPosition, *, blocked: bool) -> bool:
    return replica.has_applied(source, place) and (not blocked or has_applied_relay_log(replica, source) is True)


def _source_position(work: AnyWork, source: InstanceKey, *, blocked: bool) -> tuple[BinlogPosition | None, str]:
    """Return the end position of a source's binary log, or why it cannot be used."""
    try:
        with work.reader(source) as session:
            state = session.read_server(Instance(source))
            place = session.end_of_log()
    except MysqlError as error:
        return None, f"{source} could not be read: {describe(error)}"
    if blocked and state.read_only is not True:
        return None, f"{source} is writable again"
    return place, f"the end of the binary log of {source} is not known"


def why_behind(work: AnyWork, source: Session, replica: Session, timeout: timedelta) -> str:
    """Wait until a replica keeps up with its source; return why it does not, or nothing.

    Args:
        work: The command. One of the sessions belongs to it; the other one is opened and closed here.

    Raises:
        GivenUp, LeaseLost: The wait was interrupted.
        MysqlError: The server of the command did not respond.
    """
    other = replica if source is work.session else source
    try:
        with other:
            return _why_behind(work, source, replica, timeout)
    except MysqlError as error:
        if error.endpoint != str(other.key):
            raise
        return f"{other.key} could not be read: {describe(error)}"


def _why_behind(work: AnyWork, source: Session, replica: Session, timeout: timedelta) -> str:
    short = work.limits.lag_at_block
    deadline = monotonic_s() + timeout.total_seconds()
    while True:
        work.guard.check_wait()
        position = source.read_server(Instance(source.key)).executed_gtid_set
        state = replica.read_server(Instance(replica.key))
        if state.uses_file_position(source.key):
            keeps_up = _reaches(replica, source, short)
        else:
            keeps_up = _soon_has(replica, state, position, short)
        if keeps_up:
            return ""
        if monotonic_s() >= deadline:
            return (
                f"{replica.key} does not keep up with {source.key}: after"
                f" {short.total_seconds() * 1000:g} ms it had still not applied the transactions read there"
            )


def _soon_has(replica: Session, state: Instance, position: str, within: timedelta) -> bool:
    # Read first: MariaDB can wait only for replicated transactions, not for those the server wrote itself.
    return has_reached_gtids(state, position) or replica.wait_for_gtids(position, within)


def _reaches(replica: Session, source: Session, within: timedelta) -> bool:
    """Return whether a replica soon has all changes that its source has now."""
    place = source.end_of_log()
    if place is None:
        return False
    return any(replica.read_server(Instance(replica.key)).has_applied(source.key, place) for _ in polls(within))
