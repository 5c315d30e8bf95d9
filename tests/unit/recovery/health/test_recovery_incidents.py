"""When the status makes an incident, what the incident records, and which pages follow from it."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.health_pb2 import FleetHealth, Story
from primacy.recovery.v1.incident_pb2 import Incident

from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.health.incidents.status import quote_problem, read_cluster_status, read_group_status
from services.recovery.health.incidents.timeline import MAX_ENTRIES, MAX_PHASES, with_sums
from services.recovery.health.incidents.tracker import Tracker
from services.recovery.health.readiness import NOT_CHECKED_YET
from services.recovery.health.verdict import build_cluster_health, build_problem, find_worst_condition
from services.recovery.integrations.notifications.messages import current_events, of_lost_quorum
from services.recovery.integrations.notifications.targets import Severity, Target
from services.shared.topology.channel import ThreadState
from tests.support.recovery.topologies import CLUSTER, NOW, P, key, primary, replica, uuid

HEALTHY = Condition(type=Condition.TYPE_WRITABLE, status=Condition.STATUS_TRUE)
OFFLINE = build_problem(Condition.TYPE_WRITABLE, "no-writer", "it is offline", "switch it on", P, critical=True)
DOWN = build_problem(Condition.TYPE_MONITORED, "server-down", "a server is down", "start it", P)
EXPIRING = build_problem(Condition.TYPE_FAILOVER_READY, "expires", "a certificate expires", "renew it", key("a"))
OFF = build_problem(Condition.TYPE_FAILOVER_READY, "recoveries-off", "recoveries are off", "switch them on")
BLIND = build_problem(Condition.TYPE_WRITABLE, "no-readings", "nothing is read", "see the log", unknown=True)
NO_QUORUM = build_problem(Condition.TYPE_QUORUM, "no-quorum", "there is no leader", "start nodes", critical=True)


def changed(condition, **fields):
    copy = Condition(**fields)
    copy.MergeFrom(condition)
    return copy


class Scene:
    """A cluster and its group, whose status is tracked each second."""

    def __init__(self):
        self.now, self.history, self.incidents, self.pages = NOW, [], {}, {}
        self._cluster, self._group = Tracker(), Tracker()

    def show(self, seconds, *causes, of_group=(), stopped_s_ago=0):
        health = build_cluster_health(CLUSTER, "shop", [*causes, HEALTHY])
        health.primary, fleet = str(P), FleetHealth(conditions=[*of_group, HEALTHY])
        worst = find_worst_condition(health.conditions)
        health.story.CopyFrom(quote_problem(worst) if causes else Story())
        health.story.writes, health.story.now = Story.WRITES_WORK, "writes work."
        if worst.reason == OFFLINE.reason:
            health.story.writes, health.story.now = Story.WRITES_FAIL, "writes FAIL."
            health.story.outage_begin_time.FromDatetime(self.now - timedelta(seconds=stopped_s_ago))
        elif BLIND in causes:
            health.story.writes = Story.WRITES_UNKNOWN
        status = read_cluster_status(health, [primary(), replica("a", io_state=ThreadState.ON)], fleet)
        for _ in range(seconds):
            updated = self._cluster.update(status, self.history, self.now)
            updated += self._group.update(read_group_status(fleet), (), self.now)
            self.incidents |= {incident.incident_id: incident for incident in updated}
            for page in current_events(self.history, self.incidents.values(), lambda _: timedelta(), self.now):
                self.pages.setdefault(page.event, page)
            self.now += timedelta(seconds=1)
        return self

    def recover(self, kind=RecoveryKind.DEAD_PRIMARY, outage_s=0.8, **fields):
        outage = timedelta(seconds=outage_s)
        recovery = Recovery(uuid(len(self.history) + 1), kind, CLUSTER, P, "shop", successor=key("a"), epoch=2)
        times = {"failure_time": self.now - outage, "start_time": self.now - outage, "end_time": self.now}
        facts = {"state": RecoveryState.SUCCEEDED, "loss": Loss(LossState.PROVEN_NONE), "description": "it is dead"}
        self.history.append(replace(recovery, outage=outage, **times, **facts | fields))
        return self

    @property
    def summaries(self):
        incidents = (with_sums(incident, self.now) for incident in self.incidents.values())
        return [incident.summary + ("" if incident.HasField("end_time") else " (open)") for incident in incidents]

    @property
    def titles(self):
        return [f"{page.severity.name} {page.title}" for page in self.pages.values()]


def test_outage_is_one_critical_page_with_the_advice_and_one_that_resolves_it():
    scene = Scene().show(4, changed(OFFLINE, pending=True), stopped_s_ago=2).show(30, OFFLINE).show(10)
    assert scene.titles == ["CRITICAL shop: Writes FAIL. It is offline", "INFO shop: resolved: no writes for 36 s"]
    (incident,), (page, _) = scene.incidents.values(), scene.pages.values()
    assert page.lines[0] == "To do: switch it on."
    assert (incident.cause, incident.action) == ("It is offline.", "switch it on")


def test_outage_that_ends_before_its_alarm_is_recorded():
    assert Scene().show(3, changed(OFFLINE, pending=True)).show(10).summaries == ["no writes for 3.0 s"]


@pytest.mark.parametrize(
    "cause",
    [changed(DOWN, pending=True), changed(OFFLINE, accepted="downtime"), NOT_CHECKED_YET],
    ids=lambda cause: cause.reason,
)
def test_routine_is_no_incident(cause):
    scene = Scene().show(100, cause).show(10)
    assert (scene.summaries, scene.titles) == ([], [])


def test_routine_that_does_not_end_is_an_incident_from_its_start():
    assert Scene().show(200, NOT_CHECKED_YET).summaries == ["reduced protection for 200 s (open)"]


def test_switchover_is_no_incident_unless_writes_stay_away():
    scene = Scene().recover(RecoveryKind.SWITCHOVER, started_by="ann").show(2, changed(OFFLINE, pending=True))
    assert not scene.incidents
    assert scene.show(10, OFFLINE).summaries == ["no writes for 12 s (open)"]


def test_failover_that_the_status_has_missed_is_an_incident_with_one_page_and_its_resolution():
    scene = Scene().show(1).recover().show(5, changed(DOWN, pending=True)).show(100, DOWN).show(10)
    (incident,) = scene.incidents.values()
    assert scene.summaries == ["no writes for 0.8 s, reduced protection for 105 s"]
    assert (incident.cause, incident.loss) == ("It is dead.", "none")
    assert [(page.severity, page.incident_id) for page in scene.pages.values()] == [
        (Severity.WARNING, incident.incident_id),
        (Severity.INFO, incident.incident_id),
    ]


def test_measured_outage_replaces_the_samples():
    scene = Scene().show(2, changed(OFFLINE, pending=True)).recover(outage_s=2.4)
    assert scene.show(1, changed(OFFLINE, pending=True)).show(10).summaries == ["no writes for 2.4 s"]


def test_alert_about_a_loss_is_not_resolved_with_the_incident():
    scene = Scene().recover(loss=Loss(LossState.UNKNOWN)).show(10)
    (incident,), (page, _) = scene.incidents.values(), scene.pages.values()
    assert (incident.may_have_lost, page.severity, page.incident_id) == (True, Severity.CRITICAL, "")


def test_outage_beside_an_old_warning_is_an_incident_of_its_own():
    scene = Scene().show(300, EXPIRING).show(20, EXPIRING, OFFLINE).show(10, EXPIRING)
    assert scene.summaries == ["reduced protection for 330 s (open)", "no writes for 20 s"]
    assert [title.split()[0] for title in scene.titles] == ["WARNING", "CRITICAL", "INFO"]


def test_consequence_is_no_further_page_but_a_later_problem_is():
    assert len(Scene().show(20, EXPIRING).show(100, EXPIRING, DOWN).pages) == 1
    assert Scene().show(100, EXPIRING).show(20, EXPIRING, DOWN).titles[1] == "WARNING shop: A server is down"


def test_critical_page_is_resolved_when_only_a_warning_remains():
    _, eased = Scene().show(20, OFFLINE, DOWN).show(20, DOWN).pages.values()
    assert (eased.severity, eased.resolves_above) == (Severity.WARNING, Severity.WARNING)
    assert "So far: no writes for 20 s, reduced protection for 10 s." in eased.lines


def test_new_advice_for_an_outage_is_an_update_once_it_has_lasted():
    other = build_problem(Condition.TYPE_WRITABLE, OFFLINE.reason, "it is locked", "kill 7", P, critical=True)
    scene = Scene().show(20, OFFLINE).show(3, other).show(20, OFFLINE)
    assert len(scene.pages) == 1
    assert scene.show(20, other).titles[1:] == ["CRITICAL shop: Writes FAIL. It is locked"]


def test_problem_of_the_group_is_one_incident():
    scene = Scene().show(480, OFF, of_group=[OFF]).show(10)
    assert scene.titles == [
        "WARNING primacy: Recoveries are off",
        "INFO primacy: resolved: no automatic failover for 480 s",
    ]


def test_incident_does_not_end_because_the_node_is_blind():
    scene = Scene().show(20, OFFLINE).show(30, BLIND, of_group=[BLIND])
    assert scene.summaries[0] == "no writes for 20 s, no evidence of writes for 30 s (open)"
    assert not any("shop: resolved" in title for title in scene.titles)


def test_loss_of_quorum_reaches_the_targets_of_every_cluster_from_one_node():
    scene = Scene().show(6, of_group=[NO_QUORUM])
    assert not list(of_lost_quorum(scene.incidents.values(), scene.now, is_sender=False))
    (page,) = of_lost_quorum(scene.incidents.values(), scene.now, is_sender=True)
    assert Target("json://a", Severity.CRITICAL, "shop*").wants(page)
    (resolution,) = of_lost_quorum(scene.show(10).incidents.values(), scene.now, is_sender=False)
    assert (resolution.incident_id, resolution.resolves_above, resolution.leaderless) == (page.incident_id, 0, True)


def test_flapping_incident_stays_small_and_keeps_its_start():
    scene = Scene()
    for _ in range(MAX_PHASES // 2 + 5):
        scene.show(1, OFFLINE).show(2, DOWN)
    (incident,) = scene.incidents.values()
    assert (len(incident.entries), len(scene.pages), incident.effect) == (MAX_ENTRIES, 1, Incident.EFFECT_WRITES_STOP)
    assert len(incident.phases) <= MAX_PHASES
    assert incident.begin_time.ToSeconds() == incident.entries[0].event_time.ToSeconds() == NOW.timestamp()
