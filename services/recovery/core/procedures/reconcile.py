"""The reconciliation: gives the servers of a cluster their desired settings, and keeps the primary. Pure.

Each step is planned from the readings after the one before, so a failure on one server stops only what depends on it.
Every state in between is safe, and a failover cancels it without waiting for a server that hangs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.cluster.situation import Situation, instance_of
from services.recovery.core.model.operations import (
    EndDegradation,
    InstallSemiSync,
    Operation,
    Operations,
    PersistOptions,
    SetChannelTimers,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    dialect_of,
)
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState, step_on
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.safety.degradation import is_still_degraded, nearly_in_sync, why_interrupted
from services.recovery.core.safety.durability import (
    acknowledges,
    desired,
    enforced,
    imports_asynchronously,
    is_disturbed,
    why_unattainable,
)
from services.recovery.core.safety.startup_options import (
    NET_TIMEOUT,
    durability_options,
    file_update,
    option_file_of,
    options_for_every_role,
    required_options,
    unsaved,
)
from services.recovery.core.steps.configure import record_degradation_step, release_step, restore_flushing_step
from services.shared.mysql.option_file import option_lines
from services.shared.registry.durability import NO_FALLBACK, may_acknowledge, never_falls_back, why_not_in_force
from services.shared.registry.policy import MIN_LENIENT_TIMEOUT, Durability, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

_TIMERS: Final = SetChannelTimers("", timedelta(seconds=1), timedelta(seconds=1), NET_TIMEOUT)
"""Heartbeats show a silent source within the default failure timeout. The net timeout ends after a failover has begun:
an IO thread that is connecting to a silent host needs 2 s to stop, and under strict durability commits wait for it."""
WRITE_OPTION_FILE: Final = "let its agent write the option file for the next start"
_FAST_TIMERS: Final = altered(_TIMERS, heartbeat_period=timedelta(milliseconds=250))
"""For a failure timeout below 2 s, in which a replica could not miss two of the usual heartbeats."""


def reconcile(run: Run) -> Procedure[None]:
    """Remove every difference that can be removed now."""
    yield from _clean_up(run, (step for step in run.recovery.steps if step.state is StepState.UNKNOWN))
    keys = [member.key for member in run.situation().servers if not member.reading.has_failed]
    if run.cluster.remembered.strict and run.recovery.failed in keys:  # The replicas are compared with this reading.
        keys.remove(run.recovery.failed)
        yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
    yield Together([Step(0, StepKind.PREFLIGHT, key) for key in keys])
    plan = run.accept(plan_reconcile(run.situation()))
    run.update(successor=plan.successor, loss=plan.loss)
    if why_interrupted(run.situation()):  # Before a repair removes the evidence.
        yield from execute(record_degradation_step(run.subject))
        plan = plan_reconcile(run.situation())

    tried: set[object] = set()
    errors = []
    while step := next((step for step in plan.steps if (step.instance, step.purpose) not in tried), None):
        tried.add((step.instance, step.purpose))
        try:
            result = yield from execute(step)
        except Abort:  # The failover may be refused, and would then leave stopped threads as they are.
            if step.instance and not instance_of(run.snapshot, step.instance).reading.has_failed:
                yield from _clean_up(run, [step])
            raise
        if not result.done:
            errors.append(f"{step.instance} ({step.purpose}): {result.error}")
            yield from _clean_up(run, run.recovery.steps[result.number - 1 : result.number])
        plan = plan_reconcile(run.situation())

    for server, options in _option_files(situation := run.situation()):
        if option_file_of(situation.cluster, server) is None and unsaved(server, options):
            outcome = "needs these lines in its option file, unless it has them"
            skipped = step_on(server, StepKind.CONFIGURE, state=StepState.SKIPPED, outcome=outcome)
            run.record(replace(skipped, remaining_statements=option_lines(options)))
    error = "; ".join(errors) or plan.refusal_reason
    run.end(RecoveryState.FAILED if error else RecoveryState.SUCCEEDED, error)


def _clean_up(run: Run, interrupted: Iterable[Step]) -> Procedure[None]:
    """Start the threads that steps may have left stopped, and restore `super_read_only`."""
    yield Together(
        [
            step_on(run.server(step.instance), StepKind.UNDO, step.undo)
            for step in interrupted
            if step.instance and step.undo
        ]
    )


def plan_reconcile(situation: Situation) -> Plan:
    """Plan the steps that are possible now; each may make further ones possible."""
    primary = situation.primary
    if not situation.cluster.is_serving(primary):
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} is not a writable primary")
    restores = list(_flushing_steps(situation))
    if not situation.cluster.remembered.strict and (refusal := why_unattainable(situation)):
        if restores:
            return situation.plan(primary.key, restores, NO_PROMOTION)
        return refused(situation, (), PlanRefusal.NOT_SUPPORTED, refusal)
    steps = (step for step in _steps(situation) if step.operations)
    return situation.plan(primary.key, (*steps, *restores), NO_PROMOTION)


def _flushing_steps(situation: Situation) -> Iterator[Step]:
    """Yield the steps for the servers that a failover has left relaxed, because they did not respond."""
    for server in situation.servers:
        if server.reading.last_check_valid and (saved := situation.cluster.saved_flushing(server.key)):
            yield restore_flushing_step(server, saved)


def outranks_copy(situation: Situation, copied: InstanceKey) -> bool:
    """Return whether commits depend on a reconciliation that is possible while a server is detached for a copy.

    A copy may take hours. So it does not begin before that reconciliation, and is cancelled for it.
    """
    primary, durability = situation.primary, situation.policy.durability
    if durability is None or primary.downtime or not why_not_in_force(durability, primary, situation.servers):
        return False
    detached = situation.with_readings([replace(instance_of(situation.snapshot, copied), channels=())])
    return any(step.operations_of(SetSemiSync) for step in plan_reconcile(detached).steps)


def _goals(situation: Situation) -> Iterator[tuple[Instance, SetSemiSync]]:
    """Yield the servers that may be changed, with their desired settings. A former primary is left to its rejoin."""
    primary, is_enforced = situation.primary, enforced(situation) is not None
    for server in situation.servers:
        is_excluded = server.key in situation.cluster.hands_off or (server.downtime and not server.downtime.is_drain)
        has_role = server.key == primary.key or (server.sources and not server.leads)
        if server.reading.last_check_valid and has_role and not is_excluded:
            goal = desired(situation, primary, server, direct=primary.key in server.sources)
            if goal and (is_enforced or is_disturbed(situation, server)):
                yield server, goal
            elif server.key != primary.key and _waits_in_vain(situation, server):
                yield server, SetSemiSync(source=False, replica=server.semi_sync.replica_enabled)


def _waits_in_vain(situation: Situation, replica: Instance) -> bool:
    """Return whether an applier waits for ever for replicas of its own, as after a start with a shared option file."""
    return never_falls_back(replica.semi_sync) and not situation.snapshot.direct_replicas(replica.key)


def _steps(situation: Situation) -> Iterator[Step]:
    primary, durability, goals = situation.primary, enforced(situation), list(_goals(situation))
    own = next((goal for server, goal in goals if server.key == primary.key), SetSemiSync())
    replicas = [(server, goal) for server, goal in goals if server.key != primary.key]
    surplus = {server.key for server, goal in replicas if goal.replica is False and may_acknowledge(server)}
    staying = sum(acknowledges(replica) for replica in situation.direct_replicas if replica.key not in surplus)
    has_enough = staying >= (own.replica_count or primary.semi_sync.wait_for_replica_count or 1)

    # Commits start to wait only if they can complete, unless strict durability was in force before.
    must_wait = situation.policy.is_strict and situation.cluster.remembered.strict
    is_relaxed = durability is not None and not durability.is_strict and primary.semi_sync.source_enabled
    is_degraded = is_still_degraded(situation)
    stays_released = is_degraded and situation.policy.may_degrade
    if primary.semi_sync.source_enabled is not None and (has_enough or must_wait or is_relaxed) and not stays_released:
        yield _wait_step(primary, own)
    if durability not in (None, Durability.ASYNC):
        yield from (_plugin_step(server) for server, _ in goals)
    # One replica at a time, and those that stop acknowledging last, so that commits continue.
    for server, goal in sorted(replicas, key=lambda entry: entry[0].key in surplus):
        if server.key not in surplus or has_enough or must_wait or not primary.semi_sync.source_enabled:
            yield _replica_step(server, goal)
    if durability is not None:
        yield from (timers_step(server, situation.policy) for server, _ in replicas)
    if is_degraded:
        yield from _end_of_degradation(situation, own)
    has_reconnected = any(step.operations_of(StopReplica) for step in situation.steps)
    if has_enough and primary.semi_sync.source_enabled and has_reconnected and primary.writable:
        yield release_step(primary)
    for server, goal in goals if durability is not None else ():
        is_reached = goal.source == bool(server.semi_sync.source_enabled)
        imports = server.key == primary.key and imports_asynchronously(situation.cluster)
        at_start = altered(goal, replica=False) if imports else goal
        options = unsaved(server, durability_options(situation, server, at_start))
        if is_reached and dialect_of(server).persists_variables and options:
            yield _step(server, "keep these settings after a restart", PersistOptions(options))
    for server, required in _option_files(situation):
        if (file := option_file_of(situation.cluster, server)) is not None:
            yield _step(server, WRITE_OPTION_FILE, *file_update(file, required))


def _step(server: Instance, purpose: str, *operations: Operation, undo: Operations = ()) -> Step:
    return step_on(server, StepKind.CONFIGURE, operations, purpose=purpose, undo=undo)


def _wait_step(primary: Instance, goal: SetSemiSync) -> Step:
    state, operations = primary.semi_sync, []
    if goal.apply(primary) != primary or (goal.waits_without_replicas and state.source_status is False):
        operations = [goal]
    if state.source_enabled and goal.timeout and state.timeout and goal.timeout < NO_FALLBACK <= state.timeout:
        operations.insert(0, SetSemiSync(source=False))  # Commits that already wait would keep the old timeout.
    return _step(primary, "wait for acknowledgements" if goal.source else "do not wait for replicas", *operations)


def _end_of_degradation(situation: Situation, wait: SetSemiSync) -> Iterator[Step]:
    """Yield the step that makes commits wait again, once enough replicas have nearly caught up.

    It sends the settings even if the primary has them, because that kills a session that could still end the wait.
    """
    primary, count = situation.primary, wait.replica_count or 1
    if not situation.policy.is_strict:
        yield _step(primary, "end the degradation, because durability is not strict", EndDegradation())
    elif wait.source and len(replicas := nearly_in_sync(situation)) >= count:
        ending = EndDegradation(tuple(replica.key for replica in replicas[:count]))
        yield _step(primary, "wait for acknowledgements again, which ends the degradation", wait, ending)


def _plugin_step(server: Instance) -> Step:
    """Return the step that installs both sides: every server may become the primary, or a replica."""
    sides = {True: server.semi_sync.source_enabled, False: server.semi_sync.replica_enabled}
    installs = [InstallSemiSync(source) for source, enabled in sides.items() if enabled is None]
    purpose, protect = "install the semi-sync plugins", SetReadOnly(True)
    if installs and server.super_read_only:
        return _step(server, purpose, SetReadOnly(True, administrators=False), *installs, protect, undo=(protect,))
    return _step(server, purpose, *installs)


def _replica_step(replica: Instance, goal: SetSemiSync) -> Step:
    state, purpose = replica.semi_sync, "acknowledge commits" if goal.replica else "do not acknowledge commits"
    operations = [SetSemiSync(source=False)] if state.source_enabled and goal.source is False else []
    # On MariaDB, a restart of the IO thread deletes the relay log unless the applier runs.
    restarts = replica.replicating or (
        not dialect_of(replica).mariadb and all(channel.io_state is ThreadState.ON for channel in replica.channels)
    )
    if state.replica_enabled is (not goal.replica) or (restarts and not goal.replica and state.replica_status):
        operations.append(SetSemiSync(replica=goal.replica))
        if restarts:
            start = StartReplica(Threads.IO)
            return _step(replica, purpose, *operations, StopReplica(Threads.IO), start, undo=(start,))
    return _step(replica, purpose, *operations)


def timers_step(replica: Instance, policy: Policy, *, always: bool = False) -> Step:
    """Return the step that shortens the timers of a channel; it has no operations if that is needless or unsafe now.

    Args:
        always: Also if they are short, for the number of attempts.
    """
    purpose, channel, mariadb = "shorten the replication timeouts", replica.channels[0], dialect_of(replica).mariadb
    wanted = _FAST_TIMERS if policy.failure_timeout < MIN_LENIENT_TIMEOUT else _TIMERS
    current = {
        "heartbeat_period": channel.heartbeat_period,
        "connect_retry": channel.settings.connect_retry if channel.settings else None,
        "net_timeout": replica.settings.replica_net_timeout if replica.settings else None,
    }
    short = {name: value for name, value in current.items() if value and value <= getattr(wanted, name)}
    is_done = not always and all(value is None or name in short for name, value in current.items())
    has_backlog = mariadb and (channel.sql_delay or (channel.lag or timedelta()) > _TIMERS.heartbeat_period)
    if is_done or has_backlog or len(replica.channels) > 1 or not channel.replicating or channel.runs_until:
        return _step(replica, purpose)
    start = StartReplica(Threads.BOTH if mariadb else Threads.IO)
    stops = (StopReplica(Threads.IO), *([StopReplica()] if mariadb else []))
    return _step(replica, purpose, *stops, altered(wanted, channel=channel.name, **short), start, undo=(start,))


def _option_files(situation: Situation) -> Iterator[tuple[Instance, Mapping[str, str]]]:
    """Yield the servers without `SET PERSIST`, each with the options that the policy's durability requires.

    An asynchronous cluster promises nothing about its writes, so only its semi-sync settings are required.
    """
    if (durability := enforced(situation)) is not None:
        options_of = options_for_every_role if durability is Durability.ASYNC else required_options
        for server, _ in _goals(situation):
            if not dialect_of(server).persists_variables:
                yield server, options_of(situation, server)
