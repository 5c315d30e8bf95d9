"""The steps of a rebuild on one server: checks, the export, the clone, the comparison. Run in a thread."""

from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import closing, suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import GivenUp, HoldOver
from services.recovery.core.model.operations import PLUGIN_LIBRARIES, AllowDonor, Clone, InstallPlugin, SetReadOnly
from services.recovery.core.model.servers.agents import format_tail_export_command
from services.recovery.core.model.servers.copies import (
    BY_AGENTS,
    format_copy_progress,
    why_files_unusable,
)
from services.recovery.core.model.servers.inventory import (
    Inventory,
    Table,
    filter_unexplained,
    find_table_differences,
    format_table_names,
    has_persistent_rows,
    list_volatile_tables,
    why_not_cloned,
    with_parents,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.rebuild import (
    MAX_RESTART_S,
    CompareCommand,
    ExportCommand,
    ExportResult,
    InventoryResult,
    PrepareCommand,
    build_skipped_copy_result,
)
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.attach import channel_to_copy
from services.recovery.execute.session import Session
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.work import AnyWork, StepFailed, Work, describe
from services.recovery.export.errors import ExportFailed
from services.shared.mysql.errors import (
    ConnectionLost,
    KeyRefused,
    MysqlError,
    PrivilegeMissing,
    ServerTimeout,
    StatementFailed,
)
from services.shared.mysql.extra_transactions import Same, compare
from services.shared.runtime.clock import monotonic_s, sleep
from services.shared.topology.instance import Instance
from services.shared.topology.process import has_restarted

_NOT_RESTARTED: Final = 3707
"""The clone is complete, but the server has no supervisor to restart it, so it stops."""
_MAX_CLONE: Final = timedelta(days=2)
_MAX_SILENCE_S: Final = 30.0
_POLL_S: Final = 0.5
_TABLES_AT_ONCE: Final = 200
_LOCK_WAIT: Final = timedelta(seconds=1)
"""A table that stays locked for longer is compared only by its name and its engine."""


def take_inventory(work: AnyWork) -> StepResult:
    """List the tables of a donor."""
    inventory = _inventory(work, work.session)
    return InventoryResult(work.number, StepState.DONE, f"tables: {len(inventory.engines)}", inventory=inventory)


def _inventory(work: AnyWork, session: Session) -> Inventory:
    session.limit_lock_waits(_LOCK_WAIT)
    before, engines = session.read_server(Instance(session.key)), session.table_engines()
    has_rows: dict[Table, bool] = {}
    tables = [table for table, engine in engines.items() if has_persistent_rows(engine)]
    for start in range(0, len(tables), _TABLES_AT_ONCE):
        work.guard.check_wait()
        work.session.progress = f"read {start} of {len(tables)} tables on {session.key}"
        has_rows |= session.have_rows(tables[start : start + _TABLES_AT_ONCE])
    return Inventory(engines, has_rows, before, session.read_server(Instance(session.key)))


def compare_copy(work: Work[CompareCommand]) -> StepResult:
    """Fail if the tables of a copy differ from its donor's in a way that no transaction between the two explains."""
    command, donor = work.command, work.command.donor
    assert command.step.source is not None
    if donor is None:
        with work.reader(command.step.source) as session:
            donor = _inventory(work, session)
    copy = _inventory(work, work.session)
    if command.is_clone and (reason := why_not_cloned(copy.engines)):
        return work.failed(reason)  # They were created during the clone.

    faults = [with_parents(fault, work.session.referenced_tables) for fault in find_table_differences(copy, donor)]
    doubt = ""
    work.session.progress = f"reading the binary log of {command.successor}"
    for since, until, are_newer in ((donor.before, copy.after, True), (copy.before, donor.after, False)):
        try:
            with closing(work.adapter.table_changes(command.successor, since, until, work.guard.check_wait)) as changes:
                faults = filter_unexplained(faults, changes, are_newer=are_newer)
        except ExportFailed as unread:
            doubt = f" (the transactions between the two could not be read: {unread})"
    if faults:
        listing = format_table_names([fault.text for fault in faults])
        error = f"the copy differs from {command.step.source}, and stays detached: {listing}{doubt}"
        return work.failed(error)
    volatile = list_volatile_tables(copy.engines)
    note = (
        f"; MEMORY tables were not compared, and a restart empties them: {format_table_names(volatile)}"
        if volatile
        else ""
    )
    return work.done(f"it has the tables of {command.step.source}{note}")


def prepare(work: Work[PrepareCommand]) -> StepResult:
    """Check both servers before either is changed, and load the plugins for a clone; also runs on the donor."""
    step, state = work.command.step, work.read()
    plugins = {install.name for install in step.get_operations(InstallPlugin)}
    if step.source is not None:
        _require_member_or_blank(work, state)
        _, account = channel_to_copy(work, state, work.command.successor)
        if not work.command.replicas:  # No replica shows that the account works.
            _require_account(work, account.user)
    if step.source is not None and step.subject == BY_AGENTS:
        with work.reader(step.source) as donor:
            if reason := why_files_unusable(work.session.read_software().variables, donor.read_software().variables):
                return work.failed(f"{reason}; nothing was changed")
    if step.source is not None and plugins:
        with work.reader(step.source) as donor:
            plugins |= donor.active_plugins() & PLUGIN_LIBRARIES.keys()  # A clone requires every plugin of the donor.
            refusals = work.session.why_cannot_receive(plugins), donor.why_cannot_donate()
        if any(refusals):
            return work.failed(f"{'; '.join(filter(None, refusals))}; nothing was changed")
    if absent := sorted(plugins - work.session.active_plugins()):
        _install(work, state, absent)
    return work.done(f"plugins installed: {', '.join(absent)}" if absent else "ready")


def _require_account(work: AnyWork, user: str) -> None:
    with work.reader(work.command.successor) as primary:
        if not primary.may_replicate(user):
            raise StepFailed(
                f"the replication account {user} is missing, locked, expired or not privileged on {primary.key}: create"
                " it there, with the configured password, and grant it REPLICATION SLAVE; nothing was changed"
            )


def _require_member_or_blank(work: AnyWork, state: Instance) -> None:
    if state.cluster_id == work.command.recovery.cluster_id:
        return
    primary = work.read_other(work.command.successor)
    is_earlier_copy = bool(state.executed_gtid_set) and compare(state, primary) == Same()
    if not is_earlier_copy and (table := work.session.any_table(work.limits.statement)):
        raise StepFailed(f"it is neither a member of the cluster nor blank: it has the table {table}")


def _install(work: AnyWork, state: Instance, plugins: Iterable[str]) -> None:
    """Install plugins. That writes to `mysql.plugin`, which `super_read_only` forbids, but not to the binary log."""
    if state.super_read_only:
        work.send(SetReadOnly(True, administrators=False))
    try:
        work.send_all([InstallPlugin(name) for name in plugins])
    finally:
        if state.super_read_only:
            work.send(SetReadOnly(True))


def export(work: Work[ExportCommand]) -> StepResult:
    """Write the errant transactions of a server to files on this node."""

    def show(progress: str) -> None:
        work.guard.check_wait()
        work.session.progress = progress

    try:
        result = work.adapter.export(
            work.instance.key,
            work.command.successor,
            show,
            work.command.rewound,
            is_comparable=work.command.is_comparable,
        )
    except ExportFailed as error:
        return work.failed(f"{error}; its data is kept")
    outcome = f"{result} (on {work.command.recovery.node})" if result.path else str(result)
    errant = work.command.recovery.extra
    is_unacknowledged = errant is not None and errant.harmless and bool(errant.never_acknowledged)
    if errant is not None and is_unacknowledged:
        outcome += f"; no client saw them committed: {errant.reason}"
    if work.command.rewound:
        outcome += (
            "; what its rewind has cut is exported by"
            f" {format_tail_export_command(result.server, work.command.rewind_id)}"
        )
    if result.path is None:
        return work.done(outcome)
    return ExportResult(
        work.number, StepState.DONE, outcome, name=result.path.name, is_unacknowledged=is_unacknowledged
    )


def clone(work: AnyWork) -> StepResult:
    """Replace all data of a server with that of the donor, and wait for its restart.

    This is the only statement that may outlast its hold: it affects only the server whose data is discarded, and a new
    leader kills it first.
    """
    step, state = work.command.step, work.read()
    assert step.source is not None
    if not state.read_only or state.executed_gtid_set != work.instance.executed_gtid_set:
        return build_skipped_copy_result(work.number, "it has been writable since its export")
    login = donor_account(work.settings)
    endpoint = work.endpoint_of(step.source)
    donor = step.source if ":" in endpoint.host else endpoint  # CLONE accepts no IPv6 address; the plan has a name.
    earlier = work.session.clone_history()
    try:
        for operation in step.operations:
            if not isinstance(operation, Clone):
                work.send(AllowDonor(donor) if isinstance(operation, AllowDonor) else operation)
    except (StatementFailed, PrivilegeMissing) as refused:
        return build_skipped_copy_result(work.number, describe(refused))

    is_confirmed = True
    try:
        _copy(work, Clone(donor, login.user), login.password)
    except ConnectionLost, ServerTimeout:
        is_confirmed = False
    except KeyRefused as refused:
        return build_skipped_copy_result(work.number, describe(refused))
    except (StatementFailed, PrivilegeMissing) as refused:
        if refused.number != _NOT_RESTARTED:
            with suppress(MysqlError, HoldOver):  # `read_only` is on in any case.
                work.send(SetReadOnly(True), work.limits.lock_out)
            with suppress(MysqlError):
                drops = work.session.clone_history().dropped
                if drops is not None and drops <= (earlier.dropped or set()):
                    return build_skipped_copy_result(work.number, describe(refused))
            return work.failed(describe(refused))
    finally:
        work.session.close()

    work.session.progress = "waiting for its restart"
    deadline_s = monotonic_s() + (MAX_RESTART_S if is_confirmed else _MAX_SILENCE_S)
    problem = "it has not stopped"
    while monotonic_s() < deadline_s:
        try:
            work.guard.check_wait()
        except GivenUp:
            if is_confirmed:  # No cancellation undoes it: the server restarts with the copy.
                return work.done(f"it is a copy of {step.source}; its restart was not awaited")
            raise
        try:
            with work.adapter.session(state.key) as session:
                copy = session.read_server(state)
                if has_restarted(state, copy):
                    if is_confirmed or session.clone_history().completed - earlier.completed:
                        return work.done(f"it is a copy of {step.source}", reading=copy)
                    return work.failed("it has restarted before the copy was complete")
        except MysqlError as error:
            problem = describe(error)
        sleep(_POLL_S)
    what = (
        "it was cloned, but no supervisor has restarted it" if is_confirmed else "the connection ended during the copy"
    )
    return work.failed(f"{what}: {problem}")


def donor_account(settings: ExecutorSettings) -> ReplicationAccount:
    """Return the account with which a database host logs in to a donor."""
    own = settings.connection
    return settings.credentials.cloning or ReplicationAccount(own.user, own.current_password())


def _copy(work: AnyWork, copy: Clone, password: str) -> None:
    """Send the clone from another thread, so that its progress is shown, and a silent server is not waited for."""
    # After a cancellation, the runner kills the statement within the grace. Its result then shows what became of the
    # data: the clone may have dropped nothing yet, or may have completed before the kill.
    with work.pending(copy, work.limits.statement, _MAX_CLONE, password, grace_s=_POLL_S) as copying, suppress(GivenUp):
        _show_progress(work, copying)
    copying.result()


def _show_progress(work: AnyWork, copying: Future[None]) -> None:
    began_s = seen_s = monotonic_s()
    while not work.adapter.wait(copying, _POLL_S):
        work.guard.check_wait()
        with suppress(MysqlError), work.adapter.session(work.session.key) as session:
            (copied_bytes, total_bytes), seen_s = session.clone_progress(), monotonic_s()
            if total_bytes:
                work.session.progress = format_copy_progress(copied_bytes, total_bytes, seen_s - began_s)
        if monotonic_s() > seen_s + _MAX_SILENCE_S:
            raise StepFailed(f"it has not responded for {_MAX_SILENCE_S:g} s")
