"""What each operation of recovery does to a server. It does not use `Operation.apply`, which is only a prediction."""

from copy import replace
from typing import Final

from services.recovery.core.model import operations as op
from services.shared.mysql.errors import StatementFailed
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.topology.channel import ThreadState
from services.shared.topology.server import WaitCause
from tests.simulation.model.data import ChannelInfo, Transaction
from tests.simulation.model.rescue import Rescue
from tests.simulation.model.server import Server
from tests.simulation.model.session import UNPRIVILEGED, Session

APPLIER_ID: Final = 0
"""The connection ID of every applier."""
_MUST_STOP, _NOT_CONFIGURED, _NO_SUCH_SESSION, _NO_SUCH_CHANNEL = 3081, 1200, 1094, 3074
_UNKNOWN_LOG, _LOCK_WAIT_TIMEOUT = 1373, 1205


async def apply(session: Session, operation: op.Operation) -> None:
    """Execute an operation in a session, or raise `MysqlError`."""
    server, variables = session.server, session.server.variables
    match operation:
        case op.RefuseAllWrites(replicates=replicates):
            variables.applier_admits |= not replicates
            variables.tx_read_only = True
            server.kill_applications()
            for own in [other for other in server.sessions if other.account is session.account and other.waiting]:
                own.kill()
            if variables.source_enabled and not variables.read_only and server.commit_count:
                raise StatementFailed(str(server.key), _LOCK_WAIT_TIMEOUT, "Lock wait timeout exceeded")
            await server.set_read_only(session, read_only=True)
            if any(other.is_killed and other.waits_for_replica for other in server.sessions):
                raise StatementFailed(str(server.key), _LOCK_WAIT_TIMEOUT, "commits wait for a replica")
        case op.SetReadOnly(read_only=read_only, administrators=administrators):
            await server.set_read_only(session, read_only=read_only, administrators=administrators is not False)
        case op.PersistReadOnly():
            await server.set_read_only(session, read_only=True)
            server.data.persisted["super_read_only"] = "ON"
        case op.ResetPersisted(names=names):
            for name in names:
                server.data.persisted.pop(name, None)
        case op.SetOfflineMode(offline=offline):
            variables.offline_mode = offline
            for client in list(server.sessions) if offline else ():
                if client.account in UNPRIVILEGED:
                    client.kill()
        case op.AllowWriteTransactions() | op.RefuseWriteTransactions():
            variables.tx_read_only = isinstance(operation, op.RefuseWriteTransactions)
        case op.KillSessions():
            server.kill_applications()
        case op.Kill(connection_ids=connection_ids):
            _kill(server, connection_ids)
        case op.KillIdle(sessions=sessions):
            for client in list(server.sessions):
                if (client.id, client.activity) in sessions and not client.is_executing:
                    client.kill()
        case op.SetReplicaPosition(position=position):
            for logged in server.data.logged_position.values():
                if logged.mariadb_gtid in position.split(","):
                    server.data.note_replicated(logged)
        case op.AdmitWrites():
            _admit(session)
        case op.SetReadLock(held=True):
            await server.take_read_lock(session)
        case op.SetReadLock():
            session.lock = None
        case op.KeepReadLock():
            await server.keep_read_lock(session)
        case op.InterruptWait():
            server.interrupt_wait()
        case op.SetSemiSync():
            was_enabled, did_wait = variables.source_enabled, variables.waits_without_replicas
            for name, value in operation.variables(server.release.dialect).items():
                variables.assign(name, value)
            waits_again = variables.waits_without_replicas and not did_wait and server.release.falls_back_at_once
            if variables.source_enabled != was_enabled or waits_again:
                server.semi_sync_on = variables.source_enabled
            server.check_replica_count()
        case op.RelaxFlushing() | op.RestoreFlushing():
            variables.is_relaxed = isinstance(operation, op.RelaxFlushing)
        case op.SetNetTimeout(timeout=timeout):
            variables.net_timeout_s = timeout.total_seconds()
        case op.PersistOptions(options=options):
            server.data.persisted |= options
        case op.PurgeBinaryLogs(oldest_kept=name):
            del server.data.files[: purged_count(server, name)]
        case op.ReleaseCommits():
            await server.write(session, None)
        case op.InjectEmpty(gtid=gtid) if (failed := server.channel.failed_transaction) and failed.mysql_gtid == gtid:
            server.channel.skip_transaction()
        case op.InjectEmpty(gtid=gtid):
            server_uuid, _, number = gtid.partition(":")
            empty = Transaction(server_uuid, server.server_id, int(number), None, server.world.now_s)
            if empty not in server.data.executed:
                await server.write(session, None, given=empty)
        case op.InstallPlugin() | op.InstallSemiSync() | op.AllowDonor():
            pass  # Every plugin is loaded, and every donor allowed.
        case op.StartRescue(host=host):
            server.rescue = Rescue(server, host)
            server.rescue.start()
        case op.StartReplica() | op.StopReplica() | op.ResetReplica() if operation.channel == RESCUE_CHANNEL:
            await _change_rescue(server, operation)
        case _:
            await _change_channel(server, operation)
    server.world.changed()


def purged_count(server: Server, oldest_kept: str) -> int:
    """Return how many files a purge deletes. It ends without an error at a file that a connection reads."""
    names = [file.name for file in server.data.files]
    if oldest_kept not in names:
        raise StatementFailed(str(server.key), _UNKNOWN_LOG, "Target log not found in binlog index")
    read = min((dump.sent for dump in server.replicas), default=len(server.data.history))
    return sum(file.start <= read for file in server.data.files[1 : names.index(oldest_kept) + 1])


def _kill(server: Server, connection_ids: tuple[int, ...]) -> None:
    """Kill sessions, also if only their statements are meant: the model does not tell these apart."""
    sessions = [session for session in server.sessions if session.id in connection_ids]
    for session in sessions:
        session.kill()
    if APPLIER_ID in connection_ids:
        server.channel.kill_waiting_applier()
    if set(connection_ids) - {APPLIER_ID, *(session.id for session in sessions)}:
        raise StatementFailed(str(server.key), _NO_SUCH_SESSION, "Unknown thread id")


def _admit(session: Session) -> None:
    server, variables = session.server, session.server.variables
    session.read_only = False
    if variables.tx_read_only or variables.applier_admits:
        variables.tx_read_only = variables.applier_admits = False
        server.kill_applications()


async def _change_rescue(server: Server, operation: op.Operation) -> None:
    if server.rescue is None:
        raise StatementFailed(str(server.key), _NOT_CONFIGURED, "The channel does not exist")
    if isinstance(operation, op.StartReplica):
        server.rescue.start()
    elif isinstance(operation, op.StopReplica):
        await server.rescue.stop(applier=op.Threads.SQL in operation.threads)
    else:
        server.rescue = None


async def _change_channel(server: Server, operation: op.Operation) -> None:
    if server.stalled is WaitCause.STORAGE:  # Each of these statements writes the state of the channel.
        await server.world.until(lambda: server.stalled is not WaitCause.STORAGE)
    channel, info = server.channel, server.data.channel
    name = operation.config.name if isinstance(operation, op.ChangeSource) else getattr(operation, "channel", None)
    is_other = name is not None and name != (info.name if info else "")
    match operation:
        case op.ChangeSource() if is_other and info is not None:
            raise NotImplementedError(f"the model has no second channel: {name!r} beside {info.name!r}")
        case op.StopReplica() | op.ResetReplica() if is_other and not name:
            pass  # The default channel exists without a configuration.
        case _ if is_other and not isinstance(operation, op.ChangeSource):
            raise StatementFailed(str(server.key), _NO_SUCH_CHANNEL, "The channel does not exist")
        case op.StopReplica(threads=threads):
            await channel.stop(receiver=op.Threads.IO in threads, applier=op.Threads.SQL in threads)
        case op.ChangeSource(config=config):
            is_of_receiver = config.keep_position and config.sql_delay is None and server.release.keeps_relay_log
            if not is_of_receiver or channel.io_state is not ThreadState.OFF:
                _require_stopped(server)
            default_heartbeat_s = server.variables.net_timeout_s / 2
            info = info or ChannelInfo(config.source, default_heartbeat_s, server.release.retry_count)
            retry = config.connect_retry or (config.settings.connect_retry if config.settings else None)
            channel.forget_position()
            channel.source_uuid = channel.source_uuid if config.source == info.source else ""
            channel.configure(
                ChannelInfo(
                    config.source,
                    config.heartbeat_period.total_seconds() if config.heartbeat_period else default_heartbeat_s,
                    (config.settings.retry_count if config.settings else None) or info.retry_count,
                    retry.total_seconds() if retry else info.retry_s,
                    info.delay_s if config.sql_delay is None else config.sql_delay.total_seconds(),
                    info.using_gtid if config.keep_position else config.using_gtid,
                    config.name,
                )
            )
        case op.ResetReplica():
            _require_stopped(server)
            channel.forget_source()
            channel.configure(None)
        case op.StartReplica(channel=None) if info is None and server.release.mariadb:
            pass  # `START ALL SLAVES` starts all that exist.
        case _ if info is None:
            raise StatementFailed(str(server.key), _NOT_CONFIGURED, "The server is not configured as replica")
        case op.StartReplica(threads=threads):
            if name is not None or not server.release.mariadb:  # `START ALL SLAVES` waits for no stop.
                await server.world.until(lambda: not channel.is_stopping)
            channel.start(receiver=op.Threads.IO in threads, applier=op.Threads.SQL in threads)
        case op.SetPassword():
            _change_options(server, info, channel.io_state)
        case op.SetDelay(delay=delay):
            _change_options(server, replace(info, delay_s=delay.total_seconds()), channel.sql_state)
        case op.SetChannelTimers(heartbeat_period=heartbeat, connect_retry=retry, net_timeout=net_timeout):
            timers = replace(info, heartbeat_s=heartbeat.total_seconds(), retry_s=retry.total_seconds())
            timers = timers if server.release.mariadb else replace(timers, retry_count=8_640_000)
            _change_options(server, timers, channel.io_state)
            server.variables.net_timeout_s = net_timeout.total_seconds()
        case _:
            raise NotImplementedError(f"the model has no {operation}")


def _change_options(server: Server, info: ChannelInfo, thread: ThreadState) -> None:
    """Change options of a stopped thread. The relay log stays only while the other runs, which MariaDB forbids."""
    if thread is not ThreadState.OFF or not server.release.keeps_relay_log:
        _require_stopped(server)
    if server.channel.is_stopped:
        server.channel.discard_relay_log()
    server.channel.configure(info)


def _require_stopped(server: Server) -> None:
    if not server.channel.is_stopped:
        raise StatementFailed(str(server.key), _MUST_STOP, "This operation cannot be performed with running threads")
