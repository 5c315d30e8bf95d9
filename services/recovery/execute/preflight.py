"""Checks the requirements of a switchover on a server. Runs in a thread."""

from typing import Final

from services.recovery.core.model.step import RecoveryKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.preflight import PreflightResult
from services.recovery.core.safety.loss import describe_read_only_bypass
from services.recovery.execute.privileged_clients import note_privileged_clients
from services.recovery.execute.work import AnyWork
from services.shared.mysql.auth_plugins import missing_plugins, plugin_remedy
from services.shared.topology.instance import Instance

_REOPENINGS: Final = (RecoveryKind.RESTARTED_PRIMARY, RecoveryKind.READ_ONLY_PRIMARY)


def preflight(work: AnyWork) -> StepResult:
    """Check the requirements of a switchover on a server, or read its configuration; changes nothing."""
    if (kind := work.command.recovery.kind).reconciles or kind in _REOPENINGS:
        return work.done("read", reading=work.session.read_configuration(work.read()))
    state = work.session.read_semi_sync(work.session.read_settings(work.read()))
    if lacking := work.session.missing_privileges():
        return work.failed(f"primacy's account lacks {', '.join(lacking)} there: grant it", reading=state)
    if state.key == work.command.recovery.failed:
        return _preflight_primary(work, state)
    channel = state.channel_from(work.command.recovery.failed)
    has_account = channel is not None and work.session.replication_account(channel.name) is not None
    refused = _refused_logins(work, state)
    outcome = refused or "ready"
    return PreflightResult(
        work.number, StepState.DONE, outcome, reading=state, has_account=has_account, refused_logins=refused
    )


def _refused_logins(work: AnyWork, replica: Instance) -> str:
    """Return the accounts whose plugin a replica lacks. Without their passwords, no login of theirs can be tried."""
    own = work.session.auth_plugins()
    if all(plugin.active for plugin in own):
        return ""
    with work.reader(work.command.recovery.failed) as primary:
        missing = missing_plugins(own, primary.auth_plugins())
    return "; ".join(
        f"{plugin.named_accounts} cannot log in there, because {plugin.name} is not active:"
        f" {plugin_remedy(plugin.name, replica.series)}"
        for plugin in missing
    )


def _preflight_primary(work: AnyWork, state: Instance) -> StepResult:
    note_privileged_clients(work)
    warning = describe_read_only_bypass(state.key, work.session.earlier_clients)
    work.session.earlier_xa_prepares = work.session.count_xa_prepares()
    outcome = "; ".join(filter(None, ("is writable", warning)))
    return work.done(outcome, reading=state)
