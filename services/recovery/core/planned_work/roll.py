"""A roll: drains each member in turn for the work of a client, and returns it. The primary is last.

The record says which server is drained, and whether its work has succeeded. After an interruption, only work that was
not reported as successful is repeated. Functions raise `WorkRefused` with the reason and the remedy.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.cluster.registry_gates import moment
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.planned_work import Roll
from services.recovery.core.planned_work.drains import DrainTerms, drain, plan_drain, undrain, unprotected
from services.recovery.core.planned_work.moves import Move, Store, Waiting, Workplace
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


def roll(place: Workplace, terms: RollTerms) -> Move | None:
    """Return the next move; None: the current server is ready for its work, or the roll is complete."""
    state = place.work.roll
    if state is None or state.client_id != terms.client_id:
        if not terms.begin:
            fate = "cancelled" if state is None else f"taken over by {state.owner}"
            raise WorkRefused(f"the roll was {fate}; `primacy status {place.record.alias}` shows what is drained")
        return begin(place, terms)
    current = state.current

    if current is not None and state.serviced:
        if move := undrain(place, [current], terms.drain.owner, await_restart=terms.await_restart) or unprotected(
            place
        ):
            return move
        remaining = tuple(endpoint for endpoint in state.remaining if endpoint != current)
        return _store(place, replace(state, remaining=remaining, finished=(*state.finished, current)), None)
    if current is not None and current == terms.serviced:
        return Store(replace(place.work, roll=replace(state, serviced=True)))
    if current is not None and place.drain_of(current) is not None:
        return drain(place, [current], terms.drain)

    members = _in_order(place, map(place.server, state.remaining))
    if not members:
        return _store(place, replace(state, remaining=()), None) if state.remaining else None
    if wait := _require_health(place) or unprotected(place):
        return wait
    if current != members[0].key:
        return _store(place, replace(state, remaining=tuple(member.key for member in members)), members[0].key)
    return drain(place, [members[0].key], terms.drain)


def _store(place: Workplace, state: Roll, current: InstanceKey | None) -> Store:
    return Store(replace(place.work, roll=replace(state, current=current, serviced=False)))


def begin(place: Workplace, terms: RollTerms) -> Store:
    """Return the record of a new roll, or of an unfinished one with its new client."""
    state, name = place.work.roll, place.record.alias
    if state is not None and state.remaining:
        origin = f"the roll that {state.owner} began at {moment(state.begin_time)}"
        if state.task != terms.task and not terms.resume:
            raise WorkRefused(
                f"{origin} is unfinished, and has another command: continue it with --resume,"
                f" or discard it with `primacy roll {name} --cancel`"
            )
        state = replace(state, task=terms.task, client_id=terms.client_id, owner=terms.drain.owner)
        return Store(replace(place.work, roll=state), (f"continuing {origin}; left: {_names(state.remaining)}",))

    in_scope = [server for server in place.situation.cluster if terms.site in ("", server.data_center)]
    excused = [server.key for server in in_scope if _is_excused(place, server)]
    keys = tuple(server.key for server in _in_order(place, in_scope) if server.key not in excused)
    if not keys:
        raise WorkRefused(f"{name} has no server in service" + (f" in the site {terms.site}" if terms.site else ""))
    _require_health(place)
    for key in keys:  # A roll that cannot end must not begin.
        plan_drain(place, [key], terms.drain.successor)
    effects = [f"{key} is left out: it is drained, or down in a downtime" for key in excused]
    effects.append(f"order: {_names(keys)}" + (", after a switchover" if place.primary.key in keys else ""))
    state = Roll(terms.task, terms.client_id, terms.drain.owner, terms.drain.reason, place.now, keys)
    return Store(replace(place.work, roll=state), tuple(effects))


def _is_excused(place: Workplace, server: Instance) -> bool:
    is_down = server.downtime is not None and not (server.reading.last_check_valid and server.replicating)
    return server.key != place.primary.key and (is_down or place.drain_of(server.key) is not None)


def _in_order(place: Workplace, servers: Iterable[Instance]) -> list[Instance]:
    """Return the members among servers, each before its source: a replica must not have a lower version."""
    members = (server for server in servers if server.cluster_id == place.record.cluster_id)
    return sorted(members, key=lambda server: (server.key == place.primary.key, -(server.depth or 0), server.key))


def _require_health(place: Workplace) -> Waiting | None:
    """Refuse while the cluster has a problem that no operator has accepted; wait for one that may still pass."""
    problems = [cause for cause in place.conditions if cause.status != Condition.STATUS_TRUE and not cause.accepted]
    for problem in problems:
        if not problem.pending:
            raise WorkRefused(f"no further server is drained, because {problem.evidence}; {problem.remedy}")
    if not place.conditions:
        return Waiting(f"{place.record.alias} has not been analysed yet")
    return Waiting(problems[0].evidence) if problems else None


def _names(endpoints: Iterable[InstanceKey]) -> str:
    return ", ".join(map(str, endpoints))
