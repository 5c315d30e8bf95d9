"""Reads and corrects the replication channel of a server, for several steps. Runs in a thread."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import ChangeSource, SetNetTimeout, StartReplica
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.servers.replicate_from import choose_source_endpoint, has_lost_address
from services.recovery.execute.work import AnyWork
from services.shared.advice.login import refused_login_remedy
from services.shared.mysql.errors import MysqlError
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_FATAL: Final = 13117
"""The IO thread stops permanently: it has no account, or the GTID modes do not match."""
_NO_RESPONSE: Final = 2013
_LOGGING_IN: Final = "unauthenticated user"


def has_reached_gtids(replica: Instance, position: str) -> bool:
    return replica.executed_gtids.has_reached(replica.gtids_in(position))


def why_not_applying(state: Instance, source: InstanceKey) -> str:
    channel = state.channel_from(source)
    if channel is None:
        return "its channel no longer exists"
    if channel.is_applying:
        return ""
    return f"its applier stopped with error {channel.sql_errno}: {channel.sql_error}" if channel.sql_errno else ""


def thread_errors(channel: ReplicationChannel | None) -> str:
    """Return why a channel does not replicate, from the state of its threads."""
    if channel is None:
        return "the channel no longer exists"
    errors = [f"{errno} {text}" for errno, text in
              ((channel.io_errno, channel.io_error), (channel.sql_errno, channel.sql_error)) if errno]  # fmt: skip
    # MySQL has no number of its own for a missing account. The text only adds a hint, so a reworded one is harmless.
    if channel.io_errno == _FATAL and "username" in channel.io_error:
        errors.append(
            "the replica has no stored replication account, and recovery has none configured: "
            "set mysql.replication_user"
        )
    return "; ".join(errors) or "IO thread {}, SQL thread {}".format(*channel.thread_words)


def rejoin_remedy(server: InstanceKey, channel: ReplicationChannel | None) -> str:
    """Return what may help a server whose rejoin has failed."""
    if channel is not None and channel.has_account_error:
        return refused_login_remedy(channel)
    return f"if its data is the cause, {server} needs a rebuild"


def when_applied(
    work: AnyWork, source: InstanceKey, is_enough: Callable[[Instance], bool] = lambda _: False
) -> Instance:
    """Return a replica that no longer receives, once it has applied all, or enough, or its applier has stopped."""
    state = work.instance
    for _ in work.polls(work.limits.freeze):
        state = work.read()
        if has_applied_relay_log(state, source) or not state.applies_from(source) or is_enough(state):
            break
    return state


def do_commits_wait_for_login(work: AnyWork, source: InstanceKey, channel: ReplicationChannel) -> bool:
    """Return whether a channel is still connecting to a source that has an unfinished login and waiting commits.

    A channel whose applier is stopped does not count, because a restart of its IO thread could delete its relay log.
    """
    is_connecting = channel.is_connecting and channel.io_errno in (0, _NO_RESPONSE)
    if not is_connecting or not channel.is_applying:
        return False
    try:
        with work.reader(source) as session:
            semi_sync = session.read_semi_sync(Instance(source)).semi_sync
            if not semi_sync.blocks_commits:
                return False
            # `stalled` selects SHOW PROCESSLIST: the Performance Schema omits a session until it has sent a user name.
            return any(client.user == _LOGGING_IN for client in session.clients(stalled=True))
    except MysqlError:
        return False


@contextmanager
def temporary_net_timeout(work: AnyWork, choose: Callable[[timedelta], timedelta]) -> Iterator[bool]:
    """Change the net timeout of a replica for the IO threads that begin to connect in the block.

    Yields whether it was changed. If the session is lost meanwhile, the value stays until the server restarts or a
    durability sets it again.

    Args:
        choose: Returns the timeout to use, given the usual one.
    """
    settings = work.session.read_configuration(work.read()).settings
    usual = settings and settings.replica_net_timeout
    if not usual or choose(usual) == usual:
        yield False
        return
    work.send_all((SetNetTimeout(choose(usual)),))
    try:
        yield True
    finally:
        if work.session.is_open:
            work.send_all((SetNetTimeout(usual),))


def change_to_address(work: AnyWork, state: Instance, source: InstanceKey) -> StartReplica | None:
    """Give the address of its source to a channel whose name or address fails; return the start that must follow.

    Returns:
        None if nothing was changed: the channel has another problem, its relay log is needed, or no address would help.
    """
    channel, server = state.channel_from(source), work.session.servers().at(source)
    if channel is None or not has_applied_relay_log(state, source):
        return None
    if not (channel.cannot_resolve_source or (server is not None and has_lost_address(channel, server))):
        return None
    state = work.session.read_settings(state)
    channel, address = state.channel_from(source), choose_source_endpoint(state, source, work.session.servers())
    if channel is None or address in (source, channel.endpoint):
        return None
    stop, start = sequences.stop_and_start(state, channel)
    position = None if channel.gtid_positioning else channel.executed_position
    work.send_all((stop, ChangeSource.of(channel, address, position)), (start,))
    return start
