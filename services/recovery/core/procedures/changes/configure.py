"""Plans the changes that a preflight asks for. Pure.

All steps are in one lane, so only one replica at a time reconnects, and the others still acknowledge commits.
"""

import re
from collections.abc import Iterator, Mapping
from copy import replace

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, LeftOut, Refused
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Operation, PersistOptions, PersistVariable, SetReadOnly, dialect_of
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.durability.reconcile import WRITE_OPTION_FILE, timers_step
from services.recovery.core.procedures.durability.startup_options import (
    build_required_options,
    describe_needed_lines,
    get_writable_option_file,
    plan_file_update,
)
from services.shared.mysql.option_file import is_permitted
from services.shared.mysql.settable import SETTABLE
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def plan_configure(context: ChangeContext) -> ChangePlan:
    """Plan the fixes of each server. Variables are persisted by SQL if possible, and otherwise in the option file.

    A fix that cannot be made now is left out with its reason, and does not refuse the others.
    """
    steps, left_out = list[Step](), list[LeftOut]()
    option_file_fixes: dict[InstanceKey, Mapping[str, str]] = {}
    for key, fix in sorted(context.request.fixes.items()):
        server, variables = context.get_responding(key), dict(fix.variables)
        if server.cluster_id != context.instance.cluster_id:  # The caller may have rights for only one.
            raise Refused(ChangeRefusal.UNSUPPORTED, f"{key} is not in the cluster of {context.instance.key}")
        if fix.channel_timers and server.sources:
            if (step := timers_step(server, context.policy, always=True)).operations:
                steps.append(replace(step, kind=StepKind.CHANGE, lane=1))
            else:
                reason = "its channel keeps its timers, because it is stopped, has a backlog, or is one of several"
                left_out.append(LeftOut(key, ChangeRefusal.RELAY_LOG_NEEDED, reason))
                # With a timeout below its heartbeat period, an idle replica would reconnect again and again.
                variables.pop(dialect_of(server).net_timeout_variable, None)
        if fix.super_read_only and server.read_only and key != context.primary:
            steps.append(change_step(server, "refuse writes of administrators", SetReadOnly(True), reversible=False))
        if variables and dialect_of(server).persists_variables:
            steps.append(change_step(server, "persist settings", *_persist_operations(variables)))
        elif variables:
            option_file_fixes[key] = variables
    for server, options in _list_option_file_contents(context, option_file_fixes):
        if (file := get_writable_option_file(context.cluster, server)) is None:
            left_out.append(LeftOut(server.key, ChangeRefusal.UNSUPPORTED, describe_needed_lines(options)))
        elif operations := plan_file_update(file, options):
            steps.append(change_step(server, WRITE_OPTION_FILE, *operations))
    if not steps:
        return context.refuse(ChangeRefusal.NOTHING_TO_DO, "no server can be changed now", left_out)
    return context.plan(steps, left_out)


def _list_option_file_contents(
    context: ChangeContext, fixes: Mapping[InstanceKey, Mapping[str, str]]
) -> Iterator[tuple[Instance, Mapping[str, str]]]:
    """Yield each responding member without `SET PERSIST`, with all its options. Yield nothing if none needs a fix."""
    if not fixes:
        return
    read_time = context.instance.reading.last_seen_time
    assert read_time is not None
    situation = Situation(context.cluster, context.primary or context.instance.key, read_time)
    for server in situation.servers:
        if server.responds and not dialect_of(server).persists_variables:
            variables = fixes.get(server.key, {})
            for name, value in variables.items():
                if not is_permitted(name, value):
                    _require_settable(name, value)
            # Only `build_required_options` may switch on the binary log, because it knows whether the server has one.
            requested_options = {name: value for name, value in variables.items() if name != "log_bin"}
            yield server, requested_options | build_required_options(situation, server)


def _persist_operations(variables: Mapping[str, str]) -> Iterator[Operation]:
    for name, value in sorted(variables.items()):
        _require_settable(name, value)
        yield PersistOptions({name: value}) if SETTABLE[name].at_start else PersistVariable(name, value)


def _require_settable(name: str, value: str) -> None:
    if name not in SETTABLE or not re.fullmatch(SETTABLE[name].values, value):
        raise Refused(ChangeRefusal.UNSUPPORTED, f"no preflight asks for {name!r} = {value!r}")
