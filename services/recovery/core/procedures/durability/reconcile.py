"""The reconciliation: gives the servers of a cluster their desired settings, and keeps the primary. Pure.

Each step is planned from the readings after the previous step, so a failure on one server stops only the steps that
depend on it. Every intermediate state is safe, so a failover can cancel a reconciliation without waiting for a server
that hangs.

A goal is the semi-sync setting that a server should have.
"""

from collections.abc import Iterable, Iterator, Mapping
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.operations import (
    EndDegradation,
    InstallSemiSync,
    Operation,
    Operations,
    PersistOptions,
    SetChannelTimers,
    SetReadOnly,
    SetSemiSync,
    SetVariables,
    StartReplica,
    StopReplica,
    Threads,
    dialect_of,
)
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import (
    record_degradation_step,
    release_commits_step,
    restore_flushing_step,
)
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.durability.default import (
    has_failed_trial,
    is_on_trial,
    trial_step,
    with_default_on_trial,
)
from services.recovery.core.procedures.durability.degradation import (
    are_received_commits_waiting,
    find_replicas_nearly_in_sync,
    is_on_probation,
)
from services.recovery.core.procedures.durability.earlier_settings import find_earlier
from services.recovery.core.procedures.durability.semi_sync import (
    applier_waits_forever,
    choose_semi_sync,
    drain_suspends_stored_wait,
    get_enforced_durability,
    imports_asynchronously,
    why_unattainable,
)
from services.recovery.core.procedures.durability.startup_options import (
    NET_TIMEOUT,
    build_durability_options,
    build_options_for_every_role,
    build_required_options,
    find_unsaved_options,
    get_writable_option_file,
    plan_file_update,
)
from services.recovery.core.procedures.durability.variables import find_missing_values
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.safety.in_sync import has_restarted_or_changed_role, is_still_degraded, why_interrupted
from services.shared.mysql.option_file import option_lines
from services.shared.registry.durability import are_commits_waiting, is_endless, may_acknowledge, why_not_in_force
from services.shared.registry.policy import MIN_LENIENT_TIMEOUT, Durability, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

_TIMERS: Final = SetChannelTimers("", timedelta(seconds=1), timedelta(seconds=1), NET_TIMEOUT)
"""With these heartbeats, a replica notices a silent source within the default failure timeout. The net timeout expires
only after a failover has begun: an IO thread that is reconnecting to a silent host needs 2 s to stop, and under strict
durability commits would wait for that."""
_QUEUEING_FAILED: Final = (1595, 13122)
WRITE_OPTION_FILE: Final = "let its agent write the option file for the next start"
_FAST_TIMERS: Final = altered(_TIMERS, heartbeat_period=timedelta(milliseconds=250))
"""For a failure timeout below 2 s, in which a replica could not miss two of the usual heartbeats."""


def reconcile_settings(run: Run) -> Procedure[None]:
    """Remove every difference that can be removed now."""
    yield from undo_interrupted_steps(run, (step for step in run.recovery.steps if step.state is StepState.UNKNOWN))
    keys = [member.key for member in run.situation().servers if not member.reading.has_failed]
    if run.cluster.remembered.strict and run.recovery.failed in keys:  # The replicas are compared with this reading.
        keys.remove(run.recovery.failed)
        yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
    yield Together([Step(0, StepKind.PREFLIGHT, key) for key in keys])
    plan = run.accept(plan_reconcile(run.situation()))
    run.update(successor=plan.successor, loss=plan.loss)
    if why_interrupted(run.situation()):  # Record it before a repair removes the evidence.
        yield from execute(record_degradation_step(run.subject))
        plan = plan_reconcile(run.situation())

    tried_steps: set[object] = set()
    errors = []
    # Each step is tried once. A new plan renumbers the steps, so the server and the purpose identify a step.
    while step := next((step for step in plan.steps if (step.instance, step.purpose) not in tried_steps), None):
        tried_steps.add((step.instance, step.purpose))
        try:
            result = yield from execute(step)
        except Abort:  # The failover that cancels this may be refused, and would then leave the threads stopped.
            if step.instance and not instance_of(run.snapshot, step.instance).reading.has_failed:
                yield from undo_interrupted_steps(run, [step])
            raise
        if not result.done:
            errors.append(f"{step.instance} ({step.purpose}): {result.error}")
            # The slice has the failed step as it was recorded. Step numbers start at 1.
            yield from undo_interrupted_steps(run, run.recovery.steps[result.number - 1 : result.number])
        plan = plan_reconcile(run.situation())

    for server, options in _list_required_options(situation := with_default_on_trial(run.situation())):
        if get_writable_option_file(situation.cluster, server) is None and find_unsaved_options(server, options):
            outcome = "needs these lines in its option file, unless it has them"
            skipped = make_step(server, StepKind.CONFIGURE, state=StepState.SKIPPED, outcome=outcome)
            run.record(replace(skipped, remaining_statements=option_lines(options)))
    error = "; ".join(errors) or plan.refusal_reason
    run.end(RecoveryState.FAILED if error else RecoveryState.SUCCEEDED, error)


def undo_interrupted_steps(run: Run, interrupted_steps: Iterable[Step]) -> Procedure[None]:
    """Start the threads that steps may have left stopped, and restore `super_read_only`."""
    yield Together(
        [
            make_step(run.server(step.instance), StepKind.UNDO, step.undo)
            for step in interrupted_steps
            if step.instance and step.undo
        ]
    )


def plan_reconcile(situation: Situation) -> Plan:
    """Plan the steps that are possible now. Each of them may make further steps possible."""
    situation = with_default_on_trial(situation)
    primary = situation.primary
    if not situation.cluster.is_serving(primary):
        return refuse_plan(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} is not a writable primary")
    restores = list(_restore_flushing_steps(situation))
    if not situation.cluster.remembered.strict and (refusal := why_unattainable(situation)):
        if restores:
            return situation.plan(primary.key, restores, NO_PROMOTION)
        return refuse_plan(situation, (), PlanRefusal.NOT_SUPPORTED, refusal)
    steps = (step for step in _plan_steps(situation) if step.operations)
    return situation.plan(primary.key, (*steps, *restores), NO_PROMOTION)


def _restore_flushing_steps(situation: Situation) -> Iterator[Step]:
    """Yield the steps that restore flush settings which a failover left relaxed because the server did not respond."""
    for server in situation.servers:
        if server.responds and (saved_flushing := situation.cluster.saved_flushing(server.key)):
            yield restore_flushing_step(server, saved_flushing)


def must_reconcile_before_copy(situation: Situation, copied_key: InstanceKey) -> bool:
    """Return whether commits depend on a reconciliation that is possible while a server is detached for a copy.

    A copy may take hours. So such a reconciliation runs first, and cancels a copy that is already running.
    """
    primary, durability = situation.primary, situation.policy.durability
    if durability is None or primary.downtime or not why_not_in_force(durability, primary, situation.servers):
        return False
    detached_situation = situation.with_readings([replace(instance_of(situation.snapshot, copied_key), channels=())])
    return any(step.get_operations(SetSemiSync) for step in plan_reconcile(detached_situation).steps)


def must_reconcile_in_maintenance(situation: Situation) -> bool:
    """Return whether a degradation or a wait of commits must end, which no downtime, pause or off switch prevents.

    After an interruption of semi-sync that is not recorded yet, an operator is at work on those settings.
    """
    if not situation.policy.is_strict:
        return False
    return is_still_degraded(situation) or (are_commits_waiting(situation.primary) and not why_interrupted(situation))


def _list_goals(situation: Situation) -> Iterator[tuple[Instance, SetSemiSync]]:
    """Yield each server that may be changed, with its goal. A former primary gets its settings when it rejoins."""
    primary, is_enforced = situation.primary, get_enforced_durability(situation) is not None
    respects_downtimes = not must_reconcile_in_maintenance(situation)
    for server in situation.servers:
        is_left_alone = respects_downtimes and server.downtime is not None and not server.downtime.is_drain
        is_excluded = server.key in situation.cluster.hands_off or is_left_alone
        has_role = server.key == primary.key or (server.sources and not server.leads)
        if server.responds and has_role and not is_excluded:
            goal = choose_semi_sync(situation, primary, server, direct=primary.key in server.sources)
            is_suspended = server.key == primary.key and drain_suspends_stored_wait(situation, primary)
            if goal and (is_enforced or is_suspended or has_restarted_or_changed_role(situation, server)):
                yield server, goal
            elif server.key != primary.key and applier_waits_forever(situation.snapshot, server):
                yield server, SetSemiSync(source=False, replica=server.semi_sync.replica_enabled)


def _plan_steps(situation: Situation) -> Iterator[Step]:
    """Yield the steps in a safe order. A step has no operations if its server needs no change.

    1. The primary's wait for acknowledgements.
    2. The semi-sync plugins, then the acknowledgements of each replica, then the replicas' timers.
    3. The end of a degradation, and the release of the commits that waited while a replica reconnected.
    4. The other variables of strict durability, such as `sync_binlog`.
    5. The settings for the next start: persisted variables, or the agent's option file.

    The default durability begins with the second item and its trial. The others follow only if that has passed.
    Otherwise the replicas get their earlier settings back.

    A surplus replica may acknowledge now, and should not. It keeps acknowledging while too few others do, unless the
    primary does not wait, or must wait in any case.
    """
    primary, durability, goals = situation.primary, get_enforced_durability(situation), list(_list_goals(situation))
    primary_goal = next((goal for server, goal in goals if server.key == primary.key), SetSemiSync())
    replicas = [(server, goal) for server, goal in goals if server.key != primary.key]
    surplus_keys = {server.key for server, goal in replicas if goal.replica is False and may_acknowledge(server)}
    staying_count = sum(
        replica.is_acknowledging for replica in situation.direct_replicas if replica.key not in surplus_keys
    )
    has_enough = staying_count >= (primary_goal.replica_count or primary.semi_sync.wait_count)

    # Commits start to wait only if they can complete, unless strict durability was in force before.
    must_wait = situation.policy.is_strict and situation.cluster.remembered.strict
    may_fall_back = not durability.is_strict if durability else drain_suspends_stored_wait(situation, primary)
    has_non_strict_wait = may_fall_back and primary.semi_sync.source_enabled
    is_degraded = is_still_degraded(situation)
    stays_released = is_degraded and situation.policy.may_degrade
    if (
        primary.semi_sync.source_enabled is not None
        and (has_enough or must_wait or has_non_strict_wait)
        and not (stays_released or is_on_trial(situation))
    ):
        yield _primary_wait_step(primary, primary_goal)
    if durability not in (None, Durability.ASYNC):
        yield from (_install_plugins_step(server) for server, _ in goals)
    if is_on_trial(situation) and has_failed_trial(situation):
        yield from (_restore_replica_step(situation.cluster, server) for server, _ in replicas)
        return
    # Change one replica at a time. Replicas that stop acknowledging come last, so that commits continue.
    for server, goal in sorted(replicas, key=lambda entry: entry[0].key in surplus_keys):
        if server.key not in surplus_keys or has_enough or must_wait or not primary.semi_sync.source_enabled:
            yield _replica_semi_sync_step(server, goal)
    if is_on_trial(situation):
        if has_enough and primary.semi_sync.source_enabled is not None:
            yield trial_step(situation.cluster, primary)
        return
    if must_wait and primary.co_primary and primary.replicating:  # A switchover keeps this IO thread as it is.
        yield _replica_semi_sync_step(primary, SetSemiSync(replica=True))
    if durability is not None:
        yield from (timers_step(server, situation.policy) for server, _ in replicas)
    if is_degraded:
        yield from _end_degradation_steps(situation, primary_goal)
    has_reconnected = any(step.get_operations(StopReplica) for step in situation.steps)
    may_be_stuck = has_reconnected or (durability is not None and are_received_commits_waiting(situation))
    if has_enough and primary.semi_sync.source_enabled and may_be_stuck and primary.writable:
        yield release_commits_step(primary)
    if situation.policy.is_strict:
        yield from (_durable_values_step(situation.cluster, server) for server, _ in goals)
    for server, goal in goals if durability is not None else ():
        is_reached = goal.source == bool(server.semi_sync.source_enabled)
        is_importing = server.key == primary.key and imports_asynchronously(situation.cluster)
        startup_goal = altered(goal, replica=False) if is_importing else goal
        options = find_unsaved_options(server, build_durability_options(situation, server, startup_goal))
        if is_reached and dialect_of(server).persists_variables and options:
            yield _configure_step(server, "keep these settings after a restart", PersistOptions(options))
    for server, wanted_options in _list_required_options(situation):
        if (file := get_writable_option_file(situation.cluster, server)) is not None:
            yield _configure_step(server, WRITE_OPTION_FILE, *plan_file_update(file, wanted_options))


def _configure_step(server: Instance, purpose: str, *operations: Operation, undo: Operations = ()) -> Step:
    return make_step(server, StepKind.CONFIGURE, operations, purpose=purpose, undo=undo)


def _durable_values_step(cluster: Cluster, server: Instance) -> Step:
    purpose, values = "set the variables that keep commits safe", find_missing_values(cluster, server)
    if not values:
        return _configure_step(server, purpose)
    persist = [PersistOptions(values)] if dialect_of(server).persists_variables else []
    return _configure_step(server, purpose, *persist, SetVariables(values))


def _restore_replica_step(cluster: Cluster, replica: Instance) -> Step:
    """Return the step that gives a replica the semi-sync settings that it had before a trial."""
    purpose, earlier = "restore its semi-sync settings", find_earlier(cluster, replica)
    if earlier is None or earlier.semi_sync is None:
        return _configure_step(replica, purpose)
    step = _replica_semi_sync_step(replica, SetSemiSync(replica=earlier.semi_sync.replica_enabled))
    if earlier.semi_sync.source_enabled and replica.semi_sync.source_enabled is False:
        timeout = earlier.semi_sync.timeout
        is_harmless = bool(timeout) and not is_endless(timeout)  # Its applier waits that long, once.
        operations = (*step.operations, *([SetSemiSync(source=True)] if is_harmless else []))
        return _configure_step(replica, purpose, *operations, undo=step.undo)
    return replace(step, purpose=purpose)


def _primary_wait_step(primary: Instance, goal: SetSemiSync) -> Step:
    """Return the step that gives the primary its goal. It has no operations if the primary already has that goal.

    The goal is also sent again if the primary has fallen back to asynchronous replication and must not.
    """
    semi_sync, operations = primary.semi_sync, []
    if goal.apply(primary) != primary or (goal.waits_without_replicas and semi_sync.source_status is False):
        operations = [goal]
    if semi_sync.source_enabled and is_endless(semi_sync.timeout) and goal.timeout and not is_endless(goal.timeout):
        operations.insert(0, SetSemiSync(source=False))  # Commits that already wait would keep the old timeout.
    return _configure_step(
        primary, "wait for acknowledgements" if goal.source else "do not wait for replicas", *operations
    )


def _end_degradation_steps(situation: Situation, wait: SetSemiSync) -> Iterator[Step]:
    """Yield the step that makes commits wait again, once enough replicas have nearly caught up.

    The step sends the settings even if the primary already has them. That kills any older session which could still
    disable the wait.
    """
    primary, wait_count = situation.primary, wait.replica_count or 1
    if not situation.policy.is_strict:
        yield _configure_step(primary, "end the degradation, because durability is not strict", EndDegradation())
        return
    replicas = find_replicas_nearly_in_sync(situation)
    if wait.source and len(replicas) >= wait_count and not is_on_probation(situation):
        ending = EndDegradation(tuple(replica.key for replica in replicas[:wait_count]))
        yield _configure_step(primary, "wait for acknowledgements again, which ends the degradation", wait, ending)


def _install_plugins_step(server: Instance) -> Step:
    """Return the step that installs both semi-sync plugins, because any server may become a primary or a replica."""
    # The key is `InstallSemiSync.source`. A value of None means that the plugin of that side is missing.
    sides = {True: server.semi_sync.source_enabled, False: server.semi_sync.replica_enabled}
    installs = [InstallSemiSync(source) for source, enabled in sides.items() if enabled is None]
    purpose, protect = "install the semi-sync plugins", SetReadOnly(True)
    if installs and server.super_read_only:
        return _configure_step(
            server, purpose, SetReadOnly(True, administrators=False), *installs, protect, undo=(protect,)
        )
    return _configure_step(server, purpose, *installs)


def _replica_semi_sync_step(replica: Instance, goal: SetSemiSync) -> Step:
    """Return the step that gives a replica its goal, with a restart of its IO thread if that is safe now.

    The IO thread reads the setting only when it starts. So a replica may still acknowledge although the setting is off,
    or not yet although it is on, and then needs the restart too.
    """
    semi_sync, purpose = replica.semi_sync, "acknowledge commits" if goal.replica else "do not acknowledge commits"
    operations = [SetSemiSync(source=False)] if semi_sync.source_enabled and goal.source is False else []
    # On MariaDB, a restart of the IO thread deletes the relay log unless the applier runs.
    # On MySQL, all channels share one semi-sync state. So a second source without semi-sync breaks the first channel.
    curable_errors = _QUEUEING_FAILED if len(replica.channels) > 1 and not goal.replica else ()
    can_restart_io = replica.replicating or (
        not replica.traits.discards_relay_log
        and all(channel.is_receiving or channel.io_errno in curable_errors for channel in replica.channels)
    )
    if goal.replica:
        needs_restart = semi_sync.replica_enabled and not replica.is_acknowledging
    else:
        needs_restart = semi_sync.replica_status
    # `is` excludes None, which means that the plugin is missing or was not read.
    if semi_sync.replica_enabled is (not goal.replica) or (can_restart_io and needs_restart):
        operations.append(SetSemiSync(replica=goal.replica))
        if can_restart_io:
            start = StartReplica(Threads.IO)
            return _configure_step(replica, purpose, *operations, StopReplica(Threads.IO), start, undo=(start,))
    return _configure_step(replica, purpose, *operations)


def timers_step(replica: Instance, policy: Policy, *, always: bool = False) -> Step:
    """Return the step that shortens a channel's timers. It has no operations if that is needless or unsafe now.

    Args:
        always: Change the channel even if its timers are short, in order to set its retry count.
    """
    purpose, channel = "shorten the replication timeouts", replica.channels[0]
    wanted_timers = _FAST_TIMERS if policy.failure_timeout < MIN_LENIENT_TIMEOUT else _TIMERS
    current_timers = {
        "heartbeat_period": channel.heartbeat_period,
        "connect_retry": channel.settings.connect_retry if channel.settings else None,
        "net_timeout": replica.settings.replica_net_timeout if replica.settings else None,
    }
    # A timer that is already short enough keeps its value.
    short_timers = {
        name: value for name, value in current_timers.items() if value and value <= getattr(wanted_timers, name)
    }
    is_done = not always and all(value is None or name in short_timers for name, value in current_timers.items())
    if is_done:
        return _configure_step(replica, purpose)
    return change_timers_step(replica, purpose, altered(wanted_timers, channel=channel.name, **short_timers))


def change_timers_step(replica: Instance, purpose: str, timers: SetChannelTimers) -> Step:
    """Return the step that stops a channel, sets its timers, and starts it. It has no operations if that is unsafe."""
    channel, discards_relay_log = replica.channels[0], replica.traits.discards_relay_log
    backlog = channel.applier_backlog or timedelta()
    has_backlog = discards_relay_log and (channel.sql_delay or backlog > _TIMERS.heartbeat_period)
    if has_backlog or len(replica.channels) > 1 or not channel.replicating or channel.runs_until:
        return _configure_step(replica, purpose)
    start = StartReplica(Threads.BOTH if discards_relay_log else Threads.IO)
    stops = (StopReplica(Threads.IO), *([StopReplica()] if discards_relay_log else []))
    return _configure_step(replica, purpose, *stops, timers, start, undo=(start,))


def _list_required_options(situation: Situation) -> Iterator[tuple[Instance, Mapping[str, str]]]:
    """Yield the servers without `SET PERSIST`, each with the options that the policy's durability requires.

    An asynchronous cluster promises nothing about its writes, so only its semi-sync settings are required.
    """
    if (durability := get_enforced_durability(situation)) is not None and not is_on_trial(situation):
        options_of = build_options_for_every_role if durability is Durability.ASYNC else build_required_options
        for server, _ in _list_goals(situation):
            if not dialect_of(server).persists_variables:
                yield server, options_of(situation, server)
