"""Undoes the settings that a server must not keep once primacy no longer manages it. Pure.

These settings rely on primacy to open a restarted primary, and to keep an acknowledging replica attached. Settings that
work without primacy stay, such as `gtid_mode` and `sync_binlog`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import (
    Operation,
    ResetPersisted,
    SetSemiSync,
    WriteOptionFile,
    dialect_of,
    render_sql,
)
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.reconcile import WRITE_OPTION_FILE
from services.recovery.core.procedures.safety.durability import STOCK_TIMEOUT
from services.recovery.core.procedures.safety.startup_options import get_writable_option_file
from services.shared.mysql.option_file import unmanaged
from services.shared.registry.durability import NO_FALLBACK
from services.shared.topology.instance import Instance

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


def plan_release(context: ChangeContext) -> ChangePlan:
    server, stays_read_only = context.instance, context.request.read_only
    changes = {
        "undo the settings of primacy": undo_settings_operations(server, stays_read_only=stays_read_only),
        WRITE_OPTION_FILE: undo_option_file_operations(context.cluster, server, stays_read_only=stays_read_only),
    }
    steps = [
        change_step(server, purpose, *operations, reversible=False)
        for purpose, operations in changes.items()
        if operations
    ]
    if not steps:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{server.key} has no settings that depend on primacy")
    return context.plan(steps)


def undo_settings_operations(server: Instance, *, stays_read_only: bool) -> list[Operation]:
    """Return the operations that undo these settings on a server. None of them makes the server writable now.

    Args:
        stays_read_only: The server must still start read-only, as a replica does.
    """
    operations, semi_sync = list[Operation](), server.semi_sync
    if not server.responds:
        return operations
    if _has_no_timeout(server):
        operations.append(SetSemiSync(timeout=STOCK_TIMEOUT))
        # Commits that already wait would keep the old timeout, and a dead replica may still count as connected. The
        # waiting commits of a read-only server must never be acknowledged.
        if server.writable and semi_sync.source_enabled:
            operations.append(SetSemiSync(source=False))
            operations += () if semi_sync.lacks_replicas else (SetSemiSync(source=True),)
    if names := _get_persisted_options(server).keys() & _DURABILITY_VARIABLES.union(
        () if stays_read_only else _READ_ONLY_VARIABLES
    ):
        operations.append(ResetPersisted(tuple(sorted(names))))
    return operations


def undo_option_file_operations(cluster: Cluster, server: Instance, *, stays_read_only: bool) -> list[Operation]:
    """Return the operation that removes the same settings from the option file of a server's agent, if it has any."""
    if not server.responds or (file := get_writable_option_file(cluster, server)) is None:
        return []
    kept_options = unmanaged(file.options)
    if stays_read_only and "read_only" in file.options:
        kept_options["read_only"] = file.options["read_only"]
    return [] if kept_options == file.options else [WriteOptionFile(kept_options)]


def describe_option_file(server: Instance, *, is_undone: bool) -> str:
    """Return the message about a server whose option file has settings that depend on primacy."""
    if is_undone:
        return f"the settings that depend on primacy leave the option file of {server.key} at its next start"
    return (
        f"warning: {server.key} starts with primacy's option file, and so read-only; without --undo-settings, the"
        " removal of the package on its host deletes that file"
    )


def describe_remaining_settings(server: Instance, *, stays_read_only: bool, is_undone: bool) -> Iterator[str]:
    """Yield messages about the settings that a server keeps. `server` was read before any setting was undone."""
    key, dialect = server.key, dialect_of(server)
    if not server.responds:
        yield f"{key} was not read, and may keep settings of primacy: see docs/how-to/nodes.md before you use it again"
        return
    starts_read_only = any(_get_persisted_options(server).get(name) == "ON" for name in _READ_ONLY_VARIABLES)
    if statements := "; ".join(render_sql(undo_settings_operations(server, stays_read_only=stays_read_only), dialect)):
        if is_undone:
            yield f"the settings of primacy are undone on {key}: `{statements}`"
        else:
            if starts_read_only and not stays_read_only:
                yield f"warning: {key} starts read-only, and nothing will make it writable"
            if _has_no_timeout(server) and server.semi_sync.source_enabled:
                yield f"warning: commits on {key} wait without a timeout whenever no replica acknowledges"
            yield f"{key} keeps settings of primacy; without --undo-settings, this undoes them there: `{statements}`"
    if not stays_read_only:
        timeout = f"rpl_semi_sync_{dialect.semi_sync_words[0]}_timeout"
        yield f"if {key} is to take writes after a restart, check its option file for read_only and {timeout}"
    elif starts_read_only:
        yield f"{key} still starts read-only; if you promote it, reset its persisted read_only and super_read_only"


def _has_no_timeout(server: Instance) -> bool:
    return server.semi_sync.timeout is not None and server.semi_sync.timeout >= NO_FALLBACK


def _get_persisted_options(server: Instance) -> dict[str, str]:
    options = server.settings.startup_options if server.settings and dialect_of(server).persists_variables else ()
    return {name: value for name, _, value in (option.partition("=") for option in options)}
