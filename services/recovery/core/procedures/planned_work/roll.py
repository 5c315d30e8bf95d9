"""A roll: drains each member in turn for the work of a client, and returns it. The primary is last.

    for each member: healthy, nothing lacks on those before -> soak -> pause -> drain -> the client's work -> undrain

The record says which server is drained, and whether its work has succeeded. After an interruption, only work that was
not reported as successful is repeated. Functions raise `WorkRefused` with the reason and the remedy.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.planned_work import Roll
from services.recovery.core.procedures.planned_work import upgrades
from services.recovery.core.procedures.planned_work.drains import DrainTerms, drain, plan_drain, undrain, unprotected
from services.recovery.core.procedures.planned_work.moves import JobContext, Move, Store, Waiting
from services.recovery.core.safety.startup_options import is_ended_by_restart, option_file_of
from services.shared.registry.items import moment
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class RollTerms:
    """What the client of a roll sends; fields as in `RollRequest`."""

    drain: DrainTerms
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


def roll(place: JobContext, terms: RollTerms) -> Move | None:
    """Return the next move; None: the current server is ready for its work, or the roll is paused or complete."""
    state = place.work.roll
    if state is None or state.client_id != terms.client_id:
        if not terms.begin:
            fate = "cancelled" if state is None else f"taken over by {state.owner}"
            raise WorkRefused(f"the roll was {fate}, and a server may still be drained")
        return begin(place, terms)
    current = state.current

    if current is not None and state.serviced:
        returning = undrain(place, [current], terms.drain.owner, await_restart=terms.await_restart)
        return returning or unprotected(place) or _finish(place, state, place.server(current))
    if current is not None and current == terms.serviced:
        warnings = () if terms.await_restart else _not_restarted(place, current)
        return Store(replace(place.work, roll=replace(state, serviced=True)), warnings)
    if current is not None and place.drain_of(current) is not None:
        return drain(place, [current], terms.drain)

    members = _in_order(place, map(place.server, state.remaining))
    if not members:
        return _store(place, replace(state, remaining=()), None) if state.remaining else None
    if move := _require_health(place) or unprotected(place) or _compare(place, members, terms):
        return move
    if move := _soak(place, state, terms.soak):
        return move
    if terms.pause_before_primary and members[0].key == place.primary.key:
        return None if current is None else _store(place, state, None)
    if current != members[0].key:
        return _store(place, replace(state, remaining=tuple(member.key for member in members)), members[0].key)
    return drain(place, [members[0].key], terms.drain)


def _not_restarted(place: JobContext, endpoint: InstanceKey) -> tuple[str, ...]:
    """Warn if the work has ended without a restart: one that follows later would overlap the next drain."""
    server, entry = place.server(endpoint), place.drain_of(endpoint)
    if entry is None or not server.reading.last_check_valid or server.process != entry.process:
        return ()
    return (f"warning: {endpoint} has not restarted; if your command restarts it later, use --await-restart",)


def _finish(place: JobContext, state: Roll, server: Instance) -> Move:
    """Record that the current server has returned."""
    assert state.current is not None
    if upgrades.is_older(place.primary, server) and (move := upgrades.inspect(place, [server, place.primary])):
        return move
    remaining = tuple(endpoint for endpoint in state.remaining if endpoint != state.current)
    state = replace(state, remaining=remaining, finished=(*state.finished, state.current))
    store = _store(place, replace(state, return_time=place.now, process=server.process), None)
    return replace(store, effects=tuple(upgrades.changed_behavior(place, server)))


def _compare(place: JobContext, remaining: Sequence[Instance], terms: RollTerms) -> Move | None:
    """Refuse if the finished servers lack what the others need. Accounts may have changed since they returned."""
    assert place.work.roll is not None
    for server in map(place.server, place.work.roll.finished):
        if server.reading.last_check_valid and server.cluster_id == place.record.cluster_id:
            move = upgrades.require_logins(place, server, "no further server is drained")
            if move := move or upgrades.require_options(place, server, remaining, terms.ignored_options):
                return move
    return None


def _soak(place: JobContext, state: Roll, duration: timedelta) -> Move | None:
    """Wait while the last server that has returned is watched. A restart is too short for an alarm, but stops it."""
    if not duration or state.return_time is None:
        return None
    server, end_time = place.server(state.finished[-1]), state.return_time + duration
    if server.reading.last_check_valid and server.process != state.process:
        work = replace(place.work, roll=replace(state, return_time=place.now, process=server.process))
        refusal = f"{server.key} has restarted during its soak: read its error log, then repeat the roll"
        return Store(work, refusal=refusal)
    return Waiting(f"{server.key} soaks until {moment(end_time)}") if place.now < end_time else None


def _store(place: JobContext, state: Roll, current: InstanceKey | None) -> Store:
    return Store(replace(place.work, roll=replace(state, current=current, serviced=False)))


def begin(place: JobContext, terms: RollTerms) -> Store:
    """Return the record of a new roll, or of an unfinished one with its new client."""
    state, name = place.work.roll, place.record.alias
    if state is not None and state.remaining:
        origin = f"the roll that {state.owner} began at {moment(state.begin_time)}"
        if state.task != terms.task and not terms.resume:
            raise WorkRefused(
                f"{origin} is unfinished, and has another command: continue it with --resume,"
                f" or discard it with --cancel"
            )
        state = replace(state, task=terms.task, client_id=terms.client_id, owner=terms.drain.owner)
        continuing = f"continuing {origin}; left: {_names(state.remaining)}"
        return Store(replace(place.work, roll=state), (continuing, *_failover_warnings(place)))

    in_scope = [server for server in place.situation.servers if terms.site in ("", server.data_center)]
    excused = [server.key for server in in_scope if _is_excused(place, server)]
    keys = tuple(server.key for server in _in_order(place, in_scope) if server.key not in excused)
    if not keys:
        raise WorkRefused(f"{name} has no server in service" + (f" in the site {terms.site}" if terms.site else ""))
    _require_health(place)
    for key in keys:  # A roll that cannot end must not begin.
        expected = _with_new_binary_logs(place, keys) if key == place.primary.key else place
        plan_drain(expected, [key], terms.drain.successor)
    effects = [f"{key} is left out: it is drained, or down in a downtime" for key in excused]
    effects.append(f"order: {_names(keys)}" + (", after a switchover" if place.primary.key in keys else ""))
    state = Roll(terms.task, terms.client_id, terms.drain.owner, terms.drain.reason, place.now, keys)
    return Store(replace(place.work, roll=state), (*effects, *_failover_warnings(place)))


def _has_option_files(place: JobContext) -> bool:
    return any(option_file_of(place.cluster, replica) for replica in place.situation.direct_replicas)


def _with_new_binary_logs(place: JobContext, keys: Sequence[InstanceKey]) -> JobContext:
    """Return a cluster as the roll finds it at the primary: the replicas have restarted with their option files."""
    restarted = [
        replace(server, log_bin=True, log_replica_updates=True)
        for server in map(place.server, keys)
        if server.key != place.primary.key and (file := option_file_of(place.cluster, server)) is not None
        if file.awaits_start("log_slave_updates") and (server.log_bin or file.awaits_start("log_bin"))
    ]
    return replace(place, situation=place.situation.with_readings(restarted)) if restarted else place


def _failover_warnings(place: JobContext) -> list[str]:
    """Warn if a primary that fails during the roll would not be replaced. Each restart prolongs a hold."""
    return [
        "; ".join(filter(None, (f"warning: {cause.evidence}", cause.advice.text)))
        if not is_ended_by_restart(cause.reason, cause.instance, place.cluster)
        else f"warning: {cause.evidence}; the restarts of this roll correct that"
        for condition in (place.health.conditions if place.health else ())
        if (condition.type, condition.status) == (Condition.TYPE_FAILOVER_READY, Condition.STATUS_FALSE)
        for cause in (condition, *condition.further_causes)
    ]


def _is_excused(place: JobContext, server: Instance) -> bool:
    is_down = server.downtime is not None and not (server.reading.last_check_valid and server.replicating)
    return server.key != place.primary.key and (is_down or place.drain_of(server.key) is not None)


def _in_order(place: JobContext, servers: Iterable[Instance]) -> list[Instance]:
    """Return the members among servers, each before its source: a replica must not have a lower version."""
    members = (server for server in servers if server.cluster_id == place.record.cluster_id)
    return sorted(members, key=lambda server: (server.key == place.primary.key, -(server.depth or 0), server.key))


def _require_health(place: JobContext) -> Waiting | None:
    """Refuse while the cluster has a problem that no operator has accepted; wait for one that may still pass."""
    if wait := next(filter(None, map(place.injection_wait, place.situation.servers)), None):
        return wait
    problems = [cause for cause in place.conditions if cause.status != Condition.STATUS_TRUE and not cause.accepted]
    if _has_option_files(place):  # The roll may be what gives a replica its binary log. The drains check the rest.
        problems = [cause for cause in problems if cause.reason != FindingKind.NOT_PROTECTED.code]
    for problem in problems:
        if not problem.pending:
            raise WorkRefused(f"no further server is drained, because {problem.evidence}; {problem.advice.text}")
    for server in place.situation.servers:  # A backup raises no alarm, but a restart would end it.
        if server.reading.last_check_valid and not server.downtime and place.situation.is_stopped_for_backup(server):
            evidence = f"the SQL thread of {server.key} is stopped, as for a backup"
            raise WorkRefused(f"no further server is drained, because {evidence}; try again when that thread runs")
    if not place.conditions:
        return Waiting(f"{place.record.alias} has not been analysed yet")
    return Waiting(problems[0].evidence) if problems else None


def _names(endpoints: Iterable[InstanceKey]) -> str:
    return ", ".join(map(str, endpoints))
