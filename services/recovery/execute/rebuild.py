"""The steps of a rebuild on one server: checks and plugins, the export, the clone. Run in a thread, under the lease."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.commands import AttachCommand, StepResult
from services.recovery.core.model.errors import HoldOver
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import PLUGIN_LIBRARIES, Clone, InstallPlugin, SetReadOnly
from services.recovery.execute.queries import Credentials, ReplicationAccount, read_server
from services.recovery.execute.rejoin import channel_to_copy
from services.recovery.execute.session import FencedSession
from services.recovery.execute.steps import AnyWork, StepFailed, Work, describe
from services.recovery.export.errors import ExportFailed
from services.recovery.export.files import export_to_directory
from services.shared.mysql.dialect import Statement, account, literal
from services.shared.mysql.errors import ConnectionLost, MysqlError, PrivilegeMissing, ServerTimeout, StatementFailed
from services.shared.mysql.extra_transactions import extra_of
from services.shared.mysql.privileges import Task, may_install_plugins, missing_privileges
from services.shared.topology.instance import Instance

_PLUGINS: Final = "SELECT PLUGIN_NAME AS name FROM information_schema.plugins WHERE PLUGIN_STATUS = 'ACTIVE'"
_ANY_TABLE: Final = (
    "SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables"
    " WHERE table_schema NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema') LIMIT 1"
)
_PROGRESS: Final = "SELECT SUM(DATA) AS copied, SUM(ESTIMATE) AS total FROM performance_schema.clone_progress"
_COMPLETED: Final = "SELECT BEGIN_TIME FROM performance_schema.clone_status WHERE STATE = 'Completed'"
_DROPPED: Final = (
    "SELECT BEGIN_TIME FROM performance_schema.clone_progress WHERE STAGE = 'DROP DATA' AND STATE <> 'Not Started'"
)
_RECORDS_STAGES: Final = "SELECT 1 AS enabled FROM DUAL WHERE @@performance_schema"
_MAY_DONATE: Final = "SELECT 1 AS granted FROM mysql.global_grants WHERE USER = {} AND PRIV = 'BACKUP_ADMIN'"
_HAS_ROLE: Final = "SELECT 1 AS granted FROM mysql.role_edges WHERE TO_USER = {}"
"""An account with a role is assumed to have the privilege."""
_CLONE: Final = frozenset({"clone"})
_NOT_RESTARTED: Final = 3707
"""The clone is complete, but the server has no supervisor to restart it, so it stops."""
_LONGEST_CLONE: Final = timedelta(days=2)
_LONGEST_SILENCE_S: Final = 30.0
_LONGEST_RESTART_S: Final = 600.0
"""The first start applies the redo log that the donor has written during the copy."""
_POLL_S: Final = 0.5


def prepare(work: Work[AttachCommand]) -> StepResult:
    """Check both servers before either is changed, and load the plugins for a clone; also runs on the donor."""
    step, state = work.command.step, work.read()
    plugins = {install.name for install in step.operations_of(InstallPlugin)}
    if step.source is not None:
        _require_member_or_blank(work, state)
        channel_to_copy(work, state, work.command.successor)
    if step.source is not None and plugins:
        with work.reader(step.source) as donor:
            plugins |= _active_plugins(donor) & PLUGIN_LIBRARIES.keys()  # A clone requires every plugin of the donor.
            obstacles = why_cannot_receive(work.session, plugins), why_cannot_donate(donor, work.credentials)
        if any(obstacles):
            return work.failed(f"{'; '.join(filter(None, obstacles))}; nothing was changed")
    if absent := sorted(plugins - _active_plugins(work.session)):
        _install(work, state, absent)
    return work.done(f"plugins installed: {', '.join(absent)}" if absent else "ready")


def why_cannot_receive(session: FencedSession, plugins: Set[str] = _CLONE) -> str:
    """Return the privileges that are missing to make a MySQL server a clone, with the remedy; empty if none are."""
    grants = _grants(session)
    if missing := missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, ", ".join(missing))
    return _why_no_plugins(session, grants, plugins)


def why_cannot_donate(session: FencedSession, credentials: Credentials) -> str:
    """Return the privileges that are missing to clone from a MySQL server, with the remedy; empty if none are.

    The recipient logs in from its own host, so any account with the right name counts.
    """
    grants = _grants(session)
    if credentials.cloning is not None:
        user = literal(credentials.cloning.user)
        if not any(session.query(_MAY_DONATE.format(user), _HAS_ROLE.format(user))):
            return f"account {credentials.cloning.user} lacks BACKUP_ADMIN on {session.key}: create it, and grant that"
    elif "BACKUP_ADMIN" in missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, "BACKUP_ADMIN")
    return _why_no_plugins(session, grants, _CLONE)


def _why_no_plugins(session: FencedSession, grants: Sequence[str], plugins: Set[str]) -> str:
    if may_install_plugins(grants) or plugins <= _active_plugins(session):
        return ""
    return _lacks(session, "INSERT", table="mysql.plugin")


def _grants(session: FencedSession) -> list[str]:
    return [str(grant) for row in session.query("SHOW GRANTS")[0] for grant in row.values()]


def _lacks(session: FencedSession, privileges: str, table: str = "") -> str:
    grantee = account(str(session.query("SELECT CURRENT_USER() AS account")[0][0]["account"]))
    missing = f"{privileges} on {table}" if table else privileges
    return (
        f"recovery's account lacks {missing} on {session.key}:"
        f" run `GRANT {privileges} ON {table or '*.*'} TO {grantee}`"
    )


def _require_member_or_blank(work: AnyWork, state: Instance) -> None:
    if state.cluster_id == work.command.recovery.cluster_id:
        return
    with work.reader(work.command.successor) as session:
        extra = extra_of(state, read_server(session, Instance(session.key)))
    is_earlier_copy = bool(state.executed_gtid_set) and extra is not None and not extra
    if not is_earlier_copy and (tables := work.session.query(_ANY_TABLE, within=work.limits.statement)[0]):
        raise StepFailed(f"it is neither a member of the cluster nor blank: it has the table {tables[0]['name']}")


def _active_plugins(session: FencedSession) -> set[str]:
    return {str(row["name"]) for row in session.query(_PLUGINS)[0]}


def _install(work: AnyWork, state: Instance, plugins: Iterable[str]) -> None:
    """Install plugins. That writes to `mysql.plugin`, which `super_read_only` forbids, but not to the binary log."""
    if state.super_read_only:
        work.send(SetReadOnly(True, administrators=False))
    try:
        work.send_all([InstallPlugin(name) for name in plugins])
    finally:
        if state.super_read_only:
            work.send(SetReadOnly(True))


def export(work: AnyWork) -> StepResult:
    """Write the errant transactions of a server to files on this node."""

    def show(progress: str) -> None:
        work.guard.wait_on()
        work.session.progress = progress

    server, settings = work.instance.key, work.settings
    connection = replace(settings.connection, connect_timeout=work.limits.replica)
    try:
        result = export_to_directory(server, work.command.successor, connection, settings.export_dir, show)
    except ExportFailed as error:
        return work.failed(f"{error}; its data is kept")
    return work.done(f"{result} (on {work.command.recovery.node})" if result.path else str(result))


def clone(work: AnyWork) -> StepResult:
    """Replace all data of a server with that of the donor, and wait for its restart.

    This is the only statement that may outlast its hold: it affects only the server whose data is discarded, and a new
    leader kills it first.
    """
    step, own, state = work.command.step, work.settings.connection, work.read()
    assert step.source is not None
    if not state.read_only or state.executed_gtid_set != work.instance.executed_gtid_set:
        return _not_begun(work, "it has been writable since its export")
    login = work.credentials.cloning or ReplicationAccount(own.user, own.current_password())
    allow_donor, text = work.sql(Clone(work.endpoint_of(step.source), login.user))
    earlier_clone, earlier_drops = work.session.query(_COMPLETED, _DROPPED)
    try:
        work.session.change(allow_donor, work.guard, work.limits.statement)
        for operation in step.operations:
            if not isinstance(operation, Clone):
                work.send(operation)
    except (StatementFailed, PrivilegeMissing) as refused:
        return _not_begun(work, describe(refused))

    began_s, is_confirmed = time.monotonic(), True
    try:
        _copy(work, Statement(text, login.password))
    except (ConnectionLost, ServerTimeout):
        is_confirmed = False
    except (StatementFailed, PrivilegeMissing) as refused:
        if refused.number != _NOT_RESTARTED:
            with suppress(MysqlError, HoldOver):  # `read_only` is on in any case.
                work.send(SetReadOnly(True), work.limits.lock_out)
            with suppress(MysqlError):
                recording, drops = work.session.query(_RECORDS_STAGES, _DROPPED)
                if recording and all(drop in earlier_drops for drop in drops):
                    return _not_begun(work, describe(refused))
            return work.failed(describe(refused))
    finally:
        work.session.close()

    work.session.progress = "waiting for its restart"
    deadline_s = time.monotonic() + (_LONGEST_RESTART_S if is_confirmed else _LONGEST_SILENCE_S)
    problem = "it has not stopped"
    while time.monotonic() < deadline_s:
        work.guard.wait_on()
        try:
            with work.settings.session(state.key) as session:
                copy = read_server(session, state)
                if copy.uptime is not None and copy.uptime.total_seconds() < time.monotonic() - began_s:
                    if is_confirmed or any(row not in earlier_clone for row in session.query(_COMPLETED)[0]):
                        return work.done(f"it is a copy of {step.source}", reading=copy)
                    return work.failed("it has restarted before the copy was complete")
        except MysqlError as error:
            problem = describe(error)
        time.sleep(_POLL_S)
    what = (
        "it was cloned, but no supervisor has restarted it" if is_confirmed else "the connection ended during the copy"
    )
    return work.failed(f"{what}: {problem}")


def _not_begun(work: AnyWork, reason: str) -> StepResult:
    """Return the result of a copy that has deleted nothing; see `Recovery.begun_copy`."""
    return StepResult(work.number, StepState.SKIPPED, error=f"{reason}; its data is unchanged")


def _copy(work: AnyWork, statement: Statement) -> None:
    """Run the statement in another thread, so that its progress is shown, and a silent server is not waited for."""
    with ThreadPoolExecutor(1, thread_name_prefix="clone") as pool:
        copying = pool.submit(work.session.change, statement, work.guard, work.limits.statement, _LONGEST_CLONE)
        try:
            _show_progress(work, copying)
        finally:
            if not wait([copying], _POLL_S).done:  # After a cancellation, the runner kills the statement.
                work.session.abort()
        copying.result()


def _show_progress(work: AnyWork, copying: Future[None]) -> None:
    seen_s = time.monotonic()
    while not wait([copying], _POLL_S).done:
        work.guard.wait_on()
        with suppress(MysqlError), work.settings.session(work.session.key) as session:
            (row,), seen_s = session.query(_PROGRESS)[0], time.monotonic()
            if total := int(row["total"] or 0):
                work.session.progress = f"copied {int(row['copied']) / total:.0%} of {total >> 20} MiB"
        if time.monotonic() > seen_s + _LONGEST_SILENCE_S:
            raise StepFailed(f"it has not responded for {_LONGEST_SILENCE_S:g} s")
