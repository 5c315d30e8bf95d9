"""Gives a server the settings back that it had before primacy set up a durability, and lists what stays. Pure.

`durability/earlier_settings.py` has the recorded values. Without a record, only the settings that rely on primacy are
undone: those that need it to open a restarted primary, and to keep an acknowledging replica attached.
"""

from collections.abc import Iterator
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import (
    Operation,
    PersistOptions,
    ResetPersisted,
    RestoreChannelTimers,
    SetSemiSync,
    SetVariables,
    WriteOptionFile,
    dialect_of,
    render_sql,
)
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.durability.earlier_settings import Earlier, find_earlier, is_restored
from services.recovery.core.procedures.durability.reconcile import WRITE_OPTION_FILE, change_timers_step
from services.recovery.core.procedures.durability.semi_sync import STOCK_TIMEOUT
from services.recovery.core.procedures.durability.startup_options import get_writable_option_file
from services.recovery.core.procedures.durability.variables import persisted_variables_of, variables_of
from services.shared.mysql.durable_settings import DURABLE_SETTINGS
from services.shared.mysql.option_file import unmanaged
from services.shared.registry.durability import is_endless, never_falls_back
from services.shared.registry.policy import Durability, stored_policy
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync

_READ_ONLY_VARIABLES: Final = ("read_only", "super_read_only")
_DURABILITY_VARIABLES: Final = frozenset(
    name
    for source, replica in (("source", "replica"), ("master", "slave"))
    for name in (
        f"rpl_semi_sync_{source}_enabled",
        f"rpl_semi_sync_{source}_timeout",
        f"rpl_semi_sync_{source}_wait_point",
        f"rpl_semi_sync_{source}_wait_no_{replica}",
        f"rpl_semi_sync_{source}_wait_for_{replica}_count",
        f"rpl_semi_sync_{replica}_enabled",
        f"{replica}_net_timeout",
    )
)


@dataclass(slots=True)
class Undo:
    """How a server gets its settings back. Nothing in it makes the server writable now.

    Attributes:
        operations: The changes of its variables.
        timers: The step that restores its channel's timers.
        option_file: The new content of its agent's option file.
        kept: What stays, each as the words after "keeps".
    """

    operations: list[Operation] = field(default_factory=list)
    timers: Step | None = None
    option_file: WriteOptionFile | None = None
    kept: list[str] = field(default_factory=list)

    @property
    def changes_server(self) -> bool:
        return bool(self.operations or self.timers or self.option_file)


def plan_release(context: ChangeContext) -> ChangePlan:
    server = context.instance
    undo = plan_undo(context.cluster, server, stays_read_only=context.request.read_only)
    if not undo.changes_server:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{server.key} has no settings of primacy")
    steps = []
    if undo.operations:
        steps.append(change_step(server, "undo the settings of primacy", *undo.operations, reversible=False))
    if undo.option_file:
        steps.append(change_step(server, WRITE_OPTION_FILE, undo.option_file, reversible=False))
    if undo.timers:
        steps.append(replace(undo.timers, kind=StepKind.CHANGE, lane=1))
    return context.plan(steps)


def plan_undo(cluster: Cluster, server: Instance, *, stays_read_only: bool) -> Undo:
    """Plan the undo on a server whose configuration was read.

    Args:
        stays_read_only: The server must still start read-only, as a replica does.
    """
    undo, earlier = Undo(), find_earlier(cluster, server)
    if not server.responds:
        return undo
    resettable = set() if stays_read_only else set(_READ_ONLY_VARIABLES)
    if earlier is not None and earlier.semi_sync is not None:
        _restore_wait(undo, server, earlier.semi_sync)
        _restore_replica_side(undo, cluster, server, earlier, earlier.semi_sync)
        resettable |= _DURABILITY_VARIABLES
    elif not is_restored(cluster, server):
        _end_endless_wait(undo, cluster, server)
        resettable |= _DURABILITY_VARIABLES
    unsafe_before = _find_unsafe_before(earlier)
    present = variables_of(server)
    if values := {name: value for name, value in unsafe_before.items() if present.get(name, value) != value}:
        undo.operations.append(SetVariables(values))
    _restore_persisted(undo, server, earlier, resettable | unsafe_before.keys())
    if (file := get_writable_option_file(cluster, server)) is not None:
        options = {name: value for name, value in unmanaged(file.options).items() if name not in unsafe_before}
        if stays_read_only and "read_only" in file.options:
            options["read_only"] = file.options["read_only"]
        undo.option_file = None if options == file.options else WriteOptionFile(options)
        if options:
            undo.kept.append(f"{', '.join(sorted(options))} in the option file of its agent")
    if earlier is not None and (plugins := _list_installed_plugins(server, earlier)):
        undo.kept.append(f"the plugins {' and '.join(plugins)}")
    return undo


def _find_unsafe_before(earlier: Earlier | None) -> dict[str, str]:
    """Return the earlier values of those `DURABLE_SETTINGS` that primacy had reason to change."""
    known = {} if earlier is None else earlier.variables
    listed = (name for name in known if name in DURABLE_SETTINGS)
    return {name: known[name] for name in listed if not DURABLE_SETTINGS[name].accepts(known[name])}


def _restore_wait(undo: Undo, server: Instance, earlier: SemiSync) -> None:
    present = server.semi_sync
    if present.source_enabled is None:
        return
    settings = SetSemiSync(
        replica_count=earlier.wait_for_replica_count,
        timeout=earlier.timeout,
        wait_point=earlier.wait_point or None,
        waits_without_replicas=earlier.waits_without_replicas,
    )
    has_changed = settings.apply(server) != server
    would_hang = is_endless(earlier.timeout) and (present.clients or 0) < earlier.wait_count
    should_wait = bool(earlier.source_enabled) and not would_hang
    if present.source_enabled and not server.writable:  # Its waiting commits must never be acknowledged.
        undo.operations += [SetSemiSync(timeout=earlier.timeout)] if present.timeout != earlier.timeout else []
        undo.kept += [] if earlier.source_enabled else ["semi-sync switched on, because it is read-only"]
        return
    # Commits that already wait would keep the old timeout.
    is_interrupted = present.source_enabled and (has_changed or not should_wait)
    if is_interrupted:
        undo.operations.append(SetSemiSync(source=False))
    if has_changed:
        undo.operations.append(settings)
    if should_wait and (is_interrupted or not present.source_enabled):
        undo.operations.append(SetSemiSync(source=True))
    if earlier.source_enabled and would_hang:
        undo.kept.append("semi-sync switched off, because its commits would wait without end")


def _restore_replica_side(
    undo: Undo, cluster: Cluster, server: Instance, earlier: Earlier, semi_sync: SemiSync
) -> None:
    """Restore the acknowledgements and the timers, unless the commits of a source that stays strict depend on them."""
    sources = filter(None, map(cluster.snapshot.at, server.sources))
    strict = next((source for source in sources if never_falls_back(source.semi_sync)), None)
    is_needed = strict is not None and (strict.semi_sync.clients or 0) <= strict.semi_sync.wait_count
    if is_needed and server.is_acknowledging and not semi_sync.replica_enabled:
        undo.kept.append("its semi-sync acknowledgements and short timeouts, because its source waits for them")
        return
    if server.semi_sync.replica_enabled is (not semi_sync.replica_enabled):
        undo.operations.append(SetSemiSync(replica=semi_sync.replica_enabled))
    present = variables_of(server)
    timeouts = {name: value for name, value in earlier.variables.items() if name not in DURABLE_SETTINGS}
    if values := {name: value for name, value in timeouts.items() if present.get(name, value) != value}:
        undo.operations.append(SetVariables(values))
    if (timers := _find_changed_timers(server, earlier)) is None:
        return
    step = change_timers_step(server, "restore the replication timeouts", timers)
    if step.operations:
        undo.timers = step
    else:
        undo.kept.append("the short heartbeat and retry interval of its channel, which is stopped or has a backlog")


def _find_changed_timers(server: Instance, earlier: Earlier) -> RestoreChannelTimers | None:
    """Return the operation that restores the timers of a server's channel; None if they are unchanged or unknown."""
    old, net_timeout = earlier.channel, earlier.variables.get(dialect_of(server).net_timeout_variable)
    if old is None or old.settings is None or net_timeout is None or len(server.channels) != 1:
        return None
    channel = server.channels[0]
    if old.heartbeat_period is None or old.settings.connect_retry is None or channel.settings is None:
        return None
    retries = old.settings.connect_retry, old.settings.retry_count
    has_same_retries = retries == (channel.settings.connect_retry, channel.settings.retry_count)
    if has_same_retries and old.heartbeat_period == channel.heartbeat_period:
        return None
    return RestoreChannelTimers(
        channel.name,
        old.heartbeat_period,
        old.settings.connect_retry,
        timedelta(seconds=int(net_timeout)),
        old.settings.retry_count,
    )


def _end_endless_wait(undo: Undo, cluster: Cluster, server: Instance) -> None:
    """Give a server without recorded semi-sync settings the stock timeout."""
    semi_sync = server.semi_sync
    was_asynchronous = cluster.remembered.replaced_durability == stored_policy(durability=Durability.ASYNC).durability
    if is_endless(semi_sync.timeout):
        undo.operations.append(SetSemiSync(timeout=STOCK_TIMEOUT))
        # Commits that already wait would keep the old timeout, and a dead replica may still count as connected. The
        # waiting commits of a read-only server must never be acknowledged.
        if server.writable and semi_sync.source_enabled:
            undo.operations.append(SetSemiSync(source=False))
            undo.operations += () if semi_sync.lacks_replicas or was_asynchronous else (SetSemiSync(source=True),)
    if cluster.remembered.wait_count or undo.operations:
        undo.kept.append("its other semi-sync settings and its replication timeouts, whose earlier values are unknown")


def _restore_persisted(undo: Undo, server: Instance, earlier: Earlier | None, names: set[str]) -> None:
    """Give the persisted variables among `names` their earlier values. No primary keeps a read-only start."""
    present = persisted_variables_of(server)
    before = {} if earlier is None else earlier.persisted
    wanted = {name: before[name] for name in sorted(names.difference(_READ_ONLY_VARIABLES) & before.keys())}
    if added := (names & present.keys()) - wanted.keys():
        undo.operations.append(ResetPersisted(tuple(sorted(added))))
    if changed := {name: value for name, value in wanted.items() if present.get(name) != value}:
        undo.operations.append(PersistOptions(changed))


def _list_installed_plugins(server: Instance, earlier: Earlier) -> list[str]:
    """Return the semi-sync plugins that primacy has installed. Its account may not remove them."""
    source, replica = dialect_of(server).semi_sync_words
    sides = {True: (source, server.semi_sync.source_enabled), False: (replica, server.semi_sync.replica_enabled)}
    missing = (sides[side] for side in earlier.missing_sides)
    return sorted(f"rpl_semi_sync_{word}" for word, enabled in missing if enabled is not None)


def describe_undo(undo: Undo, server: Instance, *, stays_read_only: bool, is_done: bool) -> Iterator[str]:
    """Yield messages about what an undo changes and leaves. `server` was read before it.

    Args:
        is_done: primacy runs it; otherwise the messages have the statements for an operator.
    """
    key, dialect = server.key, dialect_of(server)
    if not server.responds:
        yield f"{key} was not read, and may keep settings of primacy: see docs/how-to/nodes.md before you use it again"
        return
    if undo.option_file:
        yield _describe_option_file(server, is_undone=is_done)
    starts_read_only = any(persisted_variables_of(server).get(name) == "ON" for name in _READ_ONLY_VARIABLES)
    operations = (*undo.operations, *(undo.timers.operations if undo.timers else ()))
    if statements := "; ".join(render_sql(operations, dialect)):
        if is_done:
            yield f"the settings of primacy are undone on {key}: `{statements}`"
        else:
            if starts_read_only and not stays_read_only:
                yield f"warning: {key} starts read-only, and nothing will make it writable"
            if is_endless(server.semi_sync.timeout) and server.semi_sync.source_enabled:
                yield f"warning: commits on {key} wait without a timeout whenever no replica acknowledges"
            yield f"{key} keeps settings of primacy; without --undo-settings, this undoes them there: `{statements}`"
    yield from (f"{key} keeps {kept}" for kept in undo.kept)
    if not stays_read_only:
        timeout = f"rpl_semi_sync_{dialect.semi_sync_words[0]}_timeout"
        yield f"if {key} is to take writes after a restart, check its option file for read_only and {timeout}"
    elif starts_read_only:
        yield f"{key} still starts read-only; if you promote it, reset its persisted read_only and super_read_only"


def _describe_option_file(server: Instance, *, is_undone: bool) -> str:
    if is_undone:
        return f"the settings that depend on primacy leave the option file of {server.key} at its next start"
    return (
        f"warning: {server.key} starts with primacy's option file, and so read-only; without --undo-settings, the"
        " removal of the package on its host deletes that file"
    )
