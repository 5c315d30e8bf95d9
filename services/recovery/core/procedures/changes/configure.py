"""Plans the changes that a preflight asks for. Pure.

All steps are in one lane, so only one replica at a time reconnects, and the others still acknowledge commits.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, LeftOut, Refused
from services.recovery.core.model.operations import Operation, PersistOptions, PersistVariable, SetReadOnly, dialect_of
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.reconcile import timers_step
from services.recovery.core.steps.change import change_step
from services.shared.mysql.settable import SETTABLE
from services.shared.topology.instance import Instance


def plan_configure(context: ChangeContext) -> ChangePlan:
    steps, left_out = list[Step](), list[LeftOut]()
    for key, fix in sorted(context.request.fixes.items()):
        server, variables = context.answering(key), dict(fix.variables)
        if server.cluster_id != context.instance.cluster_id:  # The caller may have rights for only one.
            raise Refused(ChangeRefusal.UNSUPPORTED, f"{key} is not in the cluster of {context.instance.key}")
        if fix.channel_timers and server.sources:
            if (step := timers_step(server, always=True)).operations:
                steps.append(replace(step, kind=StepKind.CHANGE, lane=1))
            else:
                reason = "its channel keeps its timers, because it is stopped, has a backlog, or is one of several"
                left_out.append(LeftOut(key, ChangeRefusal.RELAY_LOG_NEEDED, reason))
                # With a timeout below its heartbeat period, an idle replica would reconnect again and again.
                variables.pop(dialect_of(server).net_timeout_variable, None)
        if fix.super_read_only and server.read_only and key != context.primary:
            steps.append(change_step(server, "refuse writes of administrators", SetReadOnly(True), reversible=False))
        if variables:
            steps.append(change_step(server, "persist settings", *_assignments(server, variables)))
    if not steps:
        return context.refused(ChangeRefusal.NOTHING_TO_DO, "no server can be changed now", left_out)
    return context.plan(steps, left_out)


def _assignments(server: Instance, variables: Mapping[str, str]) -> Iterator[Operation]:
    if not dialect_of(server).persists_variables:
        raise Refused(ChangeRefusal.UNSUPPORTED, f"{server.key} cannot persist settings")
    for name, value in sorted(variables.items()):
        if name not in SETTABLE or not re.fullmatch(SETTABLE[name].values, value):
            raise Refused(ChangeRefusal.UNSUPPORTED, f"no preflight asks for {name!r} = {value!r}")
        yield PersistOptions({name: value}) if SETTABLE[name].at_start else PersistVariable(name, value)
