"""A roll: drains each member in turn for the work of a client, and returns it. The primary is last.

    for each member: check health -> compare finished servers -> soak -> pause -> drain -> client's work -> undrain

The soak is the time for which a returned server is watched before the next server is drained. The record says which
server is drained, and whether its work has succeeded. After an interruption, only work that was not reported as
successful is repeated. Functions raise `WorkRefused` with the reason and the remedy.
"""

from collections.abc import Iterable, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import timedelta

from primacy.advice.v1.impact_pb2 import Impact
from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.situation import describe_unreachable, instance_of
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.planned_work import Roll
from services.recovery.core.procedures.durability.acknowledgers import describe_lost_acknowledgers
from services.recovery.core.procedures.durability.semi_sync import get_enforced_durability
from services.recovery.core.procedures.durability.startup_options import get_writable_option_file, is_ended_by_restart
from services.recovery.core.procedures.planned_work import upgrades
from services.recovery.core.procedures.planned_work.drains import (
    DrainOptions,
    drain_servers,
    plan_drain,
    undrain_servers,
    wait_for_acknowledgers,
)
from services.recovery.core.procedures.planned_work.moves import JobContext, Move, Store, Waiting
from services.shared.narration import work
from services.shared.registry.items import moment
from services.shared.registry.policy import Durability
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class RollOptions:
    """The options that the client of a roll sends. `RollRequest` explains the fields."""

    drain: DrainOptions
    client_id: str
    begin: bool = False
    task: str = ""
    resume: bool = False
    serviced: InstanceKey | None = None
    site: str = ""
    await_restart: bool = False
    soak: timedelta = timedelta()
    pause_before_primary: bool = False
    ignored_options: frozenset[str] = frozenset()


def advance_roll(context: JobContext, options: RollOptions) -> Move | None:
    """Return the next move, or None if the current server is ready for its work, or the roll is paused or complete."""
    roll = context.work.roll
    if roll is None or roll.client_id != options.client_id:
        if not options.begin:
            fate = "cancelled" if roll is None else f"taken over by {roll.owner}"
            raise WorkRefused(f"the roll was {fate}, and a server may still be drained")
        return begin_roll(context, options)
    current = roll.current

    # A server has its turn. The cases are in reverse order: its work is recorded, is being reported, or is still to
    # come.
    if current is not None and roll.serviced:
        undrain_move = undrain_servers(context, [current], options.drain.owner, await_restart=options.await_restart)
        return undrain_move or wait_for_acknowledgers(context) or _finish_server(context, roll, context.server(current))
    if current is not None and current == options.serviced:
        warnings = () if options.await_restart else _warn_if_not_restarted(context, current)
        return Store(replace(context.work, roll=replace(roll, serviced=True)), warnings)
    if current is not None and context.drain_of(current) is not None:
        return drain_servers(context, [current], options.drain)

    # No server is drained for the roll. Check the cluster, record the next server, and drain it.
    members = _sort_for_roll(context, map(context.server, roll.remaining))
    if not members:
        return _store_current_server(context, replace(roll, remaining=()), None) if roll.remaining else None
    if (
        move := _require_health(context)
        or _wait_for_responses(context, roll)
        or wait_for_acknowledgers(context)
        or _check_finished_servers(context, members, options)
    ):
        return move
    if move := _wait_for_soak(context, roll, options.soak):
        return move
    if options.pause_before_primary and members[0].key == context.primary.key:
        return None if current is None else _store_current_server(context, roll, None)
    if current != members[0].key:
        return _store_current_server(
            context, replace(roll, remaining=tuple(member.key for member in members)), members[0].key
        )
    return drain_servers(context, [members[0].key], options.drain)


def _warn_if_not_restarted(context: JobContext, endpoint: InstanceKey) -> tuple[str, ...]:
    """Warn if the work has ended without a restart. A later restart would overlap the next drain."""
    server, entry = context.server(endpoint), context.drain_of(endpoint)
    if entry is None or not server.responds or server.process != entry.process:
        return ()
    return (f"warning: {endpoint} has not restarted; if your command restarts it later, use --await-restart",)


def _finish_server(context: JobContext, roll: Roll, server: Instance) -> Move:
    """Record that the current server has returned."""
    assert roll.current is not None
    if upgrades.has_older_release(context.primary, server) and (
        move := upgrades.inspect_servers(context, [server, context.primary])
    ):
        return move
    remaining = tuple(endpoint for endpoint in roll.remaining if endpoint != roll.current)
    roll = replace(roll, remaining=remaining, finished=(*roll.finished, roll.current))
    store = _store_current_server(context, replace(roll, return_time=context.now, process=server.process), None)
    return replace(store, effects=tuple(upgrades.warn_of_changed_behavior(context, server)))


def _check_finished_servers(context: JobContext, remaining: Sequence[Instance], options: RollOptions) -> Move | None:
    """Refuse if a finished server lacks a login plugin or an option that the remaining servers use.

    All finished servers are checked each time, because accounts may have changed since they returned.
    """
    assert context.work.roll is not None
    for server in map(context.server, context.work.roll.finished):
        if server.responds and server.cluster_id == context.record.cluster_id:
            move = upgrades.require_logins(context, server, "no further server is drained")
            if move := move or upgrades.require_options(context, server, remaining, options.ignored_options):
                return move
    return None


def _wait_for_soak(context: JobContext, roll: Roll, duration: timedelta) -> Move | None:
    """Wait until the last returned server has soaked. Refuse if it restarted, which is too brief to raise an alarm."""
    if not duration or roll.return_time is None:
        return None
    server, end_time = context.server(roll.finished[-1]), roll.return_time + duration
    if server.responds and server.process != roll.process:
        work = replace(context.work, roll=replace(roll, return_time=context.now, process=server.process))
        refusal = f"{server.key} has restarted during its soak: read its error log, then repeat the roll"
        return Store(work, refusal=refusal)
    return Waiting(f"{server.key} soaks until {moment(end_time)}") if context.now < end_time else None


def _store_current_server(context: JobContext, roll: Roll, current: InstanceKey | None) -> Store:
    return Store(replace(context.work, roll=replace(roll, current=current, serviced=False)))


def begin_roll(context: JobContext, options: RollOptions) -> Store:
    """Return the record of a new roll, or of an unfinished one with its new client."""
    roll, name = context.work.roll, context.record.alias
    if roll is not None and roll.remaining:
        origin = f"the roll that {roll.owner} began at {moment(roll.begin_time)}"
        if roll.task != options.task and not options.resume:
            raise WorkRefused(
                f"{origin} is unfinished, and has another command: continue it with --resume,"
                f" or discard it with --cancel"
            )
        roll = replace(roll, task=options.task, client_id=options.client_id, owner=options.drain.owner)
        effect = f"continuing {origin}; left: {_join_keys(roll.remaining)}"
        return Store(replace(context.work, roll=roll), (effect, *_warn_of_blocked_failover(context)))

    servers_in_scope = [server for server in context.situation.servers if options.site in ("", server.data_center)]
    excused_keys = [server.key for server in servers_in_scope if _is_excused(context, server)]
    keys = tuple(server.key for server in _sort_for_roll(context, servers_in_scope) if server.key not in excused_keys)
    if not keys:
        raise WorkRefused(f"{name} has no server in service" + (f" in the site {options.site}" if options.site else ""))
    _require_health(context)
    for key in keys:  # A roll that cannot end must not begin.
        expected_context = _assume_new_binary_logs(context, keys) if key == context.primary.key else context
        plan_drain(expected_context, [key], options.drain.successor)
    effects = [f"{key} is left out: it is drained, or down in a downtime" for key in excused_keys]
    effects.append(f"order: {_join_keys(keys)}" + (", after a switchover" if context.primary.key in keys else ""))
    roll = Roll(options.task, options.client_id, options.drain.owner, options.drain.reason, context.now, keys)
    return Store(replace(context.work, roll=roll), (*effects, *_warn_of_blocked_failover(context)))


def describe_roll(context: JobContext, roll: Roll | None, options: RollOptions) -> Impact:
    """Return the impact of the drains that a roll has left."""
    cluster, primary, successor = context.cluster, context.primary.key, options.drain.successor
    successor = successor and context.server(successor).key
    returning = _list_returning_acknowledgers(context, roll)
    # At the primary's turn, its successor stops acknowledging. That may be any replica.
    acknowledgers = (replica.key for replica in context.situation.direct_replicas if replica.is_acknowledging)
    promoted = successor or next(acknowledgers, None) or next(iter(returning), primary)
    drains = []
    for key in roll.remaining if roll is not None else ():
        if key != primary or not options.pause_before_primary:
            lost_protection = describe_lost_acknowledgers(cluster, [promoted if key == primary else key], returning)
            drains.append(work.describe_drain([key], cluster.cluster_id, primary, successor, lost_protection))
    return work.describe_roll(context.record.alias, drains)


def _list_returning_acknowledgers(context: JobContext, roll: Roll | None) -> list[InstanceKey]:
    """Return the replica that an interrupted roll has drained, if commits wait for replicas when that is back."""
    if roll is None or roll.current is None or roll.current not in context.cluster.drained - {context.primary.key}:
        return []
    durability = get_enforced_durability(context.situation)
    waits = context.primary.semi_sync.source_enabled or context.cluster.remembered.wait_count
    return [roll.current] if (waits if durability is None else durability is not Durability.ASYNC) else []


def _has_option_files(context: JobContext) -> bool:
    return any(get_writable_option_file(context.cluster, replica) for replica in context.situation.direct_replicas)


def _assume_new_binary_logs(context: JobContext, keys: Sequence[InstanceKey]) -> JobContext:
    """Return the cluster at the primary's turn, when the replicas have restarted with their option files."""
    restarted = [
        replace(server, log_bin=True, log_replica_updates=True)
        for server in map(context.server, keys)
        if server.key != context.primary.key and (file := get_writable_option_file(context.cluster, server)) is not None
        if file.is_pending_restart("log_slave_updates")
        and (server.has_binary_log or file.is_pending_restart("log_bin"))
    ]
    return replace(context, situation=context.situation.with_readings(restarted)) if restarted else context


def _warn_of_blocked_failover(context: JobContext) -> list[str]:
    """Warn if a primary that fails during the roll would not be replaced. Each restart prolongs a failover cooldown."""
    return [
        "; ".join(filter(None, (f"warning: {cause.evidence}", cause.advice.text)))
        if not is_ended_by_restart(cause.reason, context.cluster)
        else f"warning: {cause.evidence}; the restarts of this roll correct that"
        for condition in (context.health.conditions if context.health else ())
        if (condition.type, condition.status) == (Condition.TYPE_FAILOVER_READY, Condition.STATUS_FALSE)
        for cause in (condition, *condition.further_causes)
    ]


def _is_excused(context: JobContext, server: Instance) -> bool:
    """Return whether a roll leaves out a replica: it is drained, or it is in a downtime and does not replicate."""
    is_down = server.downtime is not None and not server.is_replicating
    return server.key != context.primary.key and (is_down or context.drain_of(server.key) is not None)


def _sort_for_roll(context: JobContext, servers: Iterable[Instance]) -> list[Instance]:
    """Return these members, each before its source, because a replica must not have a lower version than its source."""
    members = (server for server in servers if server.cluster_id == context.record.cluster_id)
    return sorted(members, key=lambda server: (server.key == context.primary.key, -(server.depth or 0), server.key))


def _require_health(context: JobContext) -> Waiting | None:
    """Refuse while the cluster has a problem that no operator has accepted. Wait if the problem may be transient."""
    if wait := next(filter(None, map(context.wait_for_injection, context.situation.servers)), None):
        return wait
    problems = [cause for cause in context.conditions if cause.status != Condition.STATUS_TRUE and not cause.accepted]
    if _has_option_files(context):  # The roll may be what gives a replica its binary log. The drains check the rest.
        problems = [cause for cause in problems if cause.reason != FindingKind.NOT_PROTECTED.code]
    responding = {
        str(server.key)
        for server in context.situation.servers
        if server.responds and instance_of(context.discovered, server.key).responds
    }
    for problem in problems:  # Analysis reviews the conditions once a second, so all of them may predate this return.
        if problem.reason == FindingKind.SERVER_DOWN.code and problem.instance in responding:
            return Waiting(f"{problem.instance} has just returned")
    for problem in problems:
        if not problem.pending:
            raise WorkRefused(f"no further server is drained, because {problem.evidence}; {problem.advice.text}")
    for server in context.situation.servers:  # A backup raises no alarm, but a restart would end it.
        if server.responds and not server.downtime and context.situation.is_stopped_for_backup(server):
            evidence = f"the SQL thread of {server.key} is stopped, as for a backup"
            raise WorkRefused(f"no further server is drained, because {evidence}; try again when that thread runs")
    if not context.conditions:
        return Waiting(f"{context.record.alias} has not been analysed yet")
    return Waiting(problems[0].evidence) if problems else None


def _wait_for_responses(context: JobContext, roll: Roll) -> Waiting | None:
    """Wait while a server of the roll does not respond, until it returns or `_require_health` refuses.

    Analysis reviews the conditions once a second, and a crash with its failover fits between two reviews. The work
    must not run on a crashed server: MySQL cannot be upgraded before its crash recovery.
    """
    for server in _sort_for_roll(context, map(context.server, (*roll.finished, *roll.remaining))):
        if not _is_excused(context, server) and (reason := describe_unreachable(server)):
            return Waiting(f"{server.key} {reason}")
    return None


def _join_keys(endpoints: Iterable[InstanceKey]) -> str:
    return ", ".join(map(str, endpoints))
