"""The course of an ordinary month: after each incident, the cluster becomes whole and healthy without a person."""

import asyncio
import itertools
from collections.abc import Sequence
from copy import replace
from typing import Final

from primacy.recovery.v1 import health_pb2

from tests.faults.claims import Violation
from tests.faults.plan import Action, Fault
from tests.simulation.checker.tally import Check, Help, Incident
from tests.simulation.cluster import Cluster
from tests.simulation.fleet import Fleet
from tests.simulation.incidents import PLANNED_WORK
from tests.simulation.model.data import Data
from tests.simulation.model.server import Server
from tests.simulation.operators import SETTLE_S, Operator, is_whole, recommended, settle
from tests.simulation.phases import await_repair, await_semi_sync, fail_again, inject_faults, take_snapshots
from tests.simulation.promises import health_of
from tests.simulation.scenario import AN_HOUR_S, Event
from tests.simulation.status import note_status
from tests.support.advice import changes_of

_POLL_S: Final = 6.0
"""A skip makes every reading old. After this time, each server has been read again."""
_ALARM_S: Final = 20.0
_LAST_QUIET_S: Final = 2 * AN_HOUR_S
_SILENCING: Final = tuple(map(Fault, (Action.POWER_LOSS, Action.VANISH, Action.CUT_SITE)))
"""Faults in which the process of a primary can end while no node reaches its port."""


async def run_month(fleet: Fleet) -> None:
    """Play the incidents, up to one after which the cluster cannot be made whole and healthy."""
    checker, cluster, incidents = fleet.checker, fleet.clusters[0], fleet.scenario.incidents
    first_s, *quiet_times_s = (*(events[0].pause_s for events in incidents), _LAST_QUIET_S)
    backups = take_snapshots(fleet)
    await _pass_quietly(fleet, first_s)
    for events, quiet_s in zip(incidents, quiet_times_s, strict=True):
        await _play_incident(fleet, events, backups)
        end = await _make_whole(fleet, events)
        if is_repaired := is_whole(fleet) and not checker.open_recoveries:
            backups = take_snapshots(fleet)
            await _pass_quietly(fleet, quiet_s)
            if not await _becomes_healthy(fleet):
                end, is_repaired = await _answer_alarm(fleet), await _becomes_healthy(fleet)
            checker.tally.count(Check.NO_ALARM)
        checker.tally.count(end)
        note_status(fleet)
        if not is_repaired:
            return
        cluster.start_afresh()
    await fail_again(fleet)
    note_status(fleet)


async def _pass_quietly(fleet: Fleet, length_s: float) -> None:
    fleet.world.note("quiet time passes", f"{length_s / AN_HOUR_S:.0f} h")
    fleet.world.loop.skip(length_s)
    await asyncio.sleep(_POLL_S)


async def _play_incident(fleet: Fleet, events: Sequence[Event], backups: dict[Server, Data]) -> None:
    """Inject its faults, each for its whole length, and give primacy the time for its repairs."""
    events = [replace(events[0], pause_s=0), *events[1:]]
    starts_s = list(itertools.accumulate(event.pause_s for event in events))
    end_s = max(start_s + (event.hold_s or 0) for start_s, event in zip(starts_s, events, strict=True))
    is_planned = all(event.fault in PLANNED_WORK for event in events)
    watching = fleet.world.spawn(_forbid_critical(fleet)) if is_planned else None
    await inject_faults(fleet, events, max(end_s - starts_s[-1], fleet.scenario.last_pause_s), backups)
    await settle(fleet, SETTLE_S)
    await await_repair(fleet)
    if watching is not None:
        watching.cancel()


async def _forbid_critical(fleet: Fleet) -> None:
    await fleet.world.until(lambda: health_of(fleet).verdict == health_pb2.VERDICT_CRITICAL)
    fleet.checker.violate(Violation.FALSE_ALARM, f"planned work is critical: {_story(fleet)}")


async def _make_whole(fleet: Fleet, events: Sequence[Event]) -> Incident:
    """Call the operator if the cluster does not become whole by itself, and return why that was needed."""
    checker, cluster, end = fleet.checker, fleet.clusters[0], Incident.HEALED
    is_end_unseen = not fleet.scenario.has_drop_in and any(event.fault in _SILENCING for event in events)
    if not is_whole(fleet) and _why_person(cluster, is_end_unseen=is_end_unseen) is Incident.NO_REASON:
        if fleet.world.now_s - cluster.routed_s < 1 and not checker.open_recoveries:
            await _pass_quietly(fleet, AN_HOUR_S)  # While writes work, the next attempt at a repair may take its time.
        await settle(fleet, SETTLE_S)
    checker.statements.judge_promises(cluster)
    if not is_whole(fleet):
        note_status(fleet)
        if (end := _why_person(cluster, is_end_unseen=is_end_unseen)) is Incident.NO_REASON:
            checker.violate(Violation.NEEDS_PERSON, f"{'; '.join(cluster.defects())}: {_story(fleet)}")
        await Operator(fleet).repair()
    await await_semi_sync(fleet)
    checker.check_whole(cluster)
    return end


def _why_person(cluster: Cluster, *, is_end_unseen: bool) -> Incident:
    """Return why a cluster that is not whole may wait for a person. Only the model is asked."""
    primary = cluster.rightful.data
    others = [member.data for member in cluster.members if member.data is not primary]
    if any(data.rows & cluster.missing_rows for data in others):
        return Incident.LOST_WRITE
    if any((data.rows - primary.rows) & cluster.edited for data in others):
        return Incident.WRITE_ON_A_REPLICA
    if is_end_unseen and any(data.rows - primary.rows for data in others):
        return Incident.UNPROVEN_COMMITS
    if any((primary.rows - data.rows) & cluster.edited for data in others):
        return Incident.SKIPPED_ROW
    if any(map(cluster.has_only_flushed, cluster.members)):
        return Incident.FLUSH_ON_A_REPLICA
    # The recommended policy allows no copy for this reason. A server without rows has had one that was interrupted.
    purged = {transaction.row for transaction in primary.purged} - {None}
    if any(data.rows and data.rows <= primary.rows and not purged <= data.rows for data in others):
        return Incident.POLICY_FORBIDS
    return Incident.NO_REASON


async def _becomes_healthy(fleet: Fleet) -> bool:
    checker, cluster = fleet.checker, fleet.clusters[0]
    return await fleet.world.until(lambda: all(checker.is_healthy(cluster, node) for node in fleet.nodes), _ALARM_S)


async def _answer_alarm(fleet: Fleet) -> Incident:
    """Follow the advice about a whole cluster. Its alarm is false unless rows were lost, or edited by a person."""
    checker, cluster = fleet.checker, fleet.clusters[0]
    note_status(fleet)
    checker.tally.count(Help.ROUNDS_WITH_AN_OPERATOR)
    if not (has_cause := cluster.missing_rows or cluster.edited):
        checker.violate(Violation.FALSE_ALARM, f"the cluster has been whole for hours: {_story(fleet)}")
    for _ in cluster.members:
        if changes_of(option := recommended(fleet)):
            await Operator(fleet).repair(first=option)
    if has_cause and not await _becomes_healthy(fleet):
        checker.violate(Violation.USELESS_REMEDY, f"the advice does not end the alarm: {_story(fleet)}")
    cause = Incident.LOST_WRITE if cluster.missing_rows else Incident.ALARM_AFTER_AN_EDIT
    return cause if has_cause else Incident.NO_REASON


def _story(fleet: Fleet) -> str:
    story = health_of(fleet).story
    return " ".join((story.now, *story.why))
