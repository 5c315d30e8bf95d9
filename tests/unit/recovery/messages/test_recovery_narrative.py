"""Messages, the command line, the console, metrics and the API say the same about a recovery from the journal."""

from copy import replace
from datetime import UTC, datetime, timedelta

import pytest
from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from services.ctl.text import plain
from services.ctl.views.cluster import last_promotion_lines
from services.ctl.views.recoveries import recoveries_lines, result_lines, summary_lines
from services.gateway.console.rows import recovery_row
from services.recovery.controller.state import NodeState
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.integrations.notifications.messages import of_recovery
from services.recovery.integrations.notifications.targets import Severity
from services.recovery.integrations.reporter import Reporter
from services.recovery.messages import convert
from services.shared.runtime.telemetry.metrics import Metrics
from services.shared.topology.gtid import abbreviated
from services.shared.topology.key import InstanceKey

NOW = datetime(2026, 12, 24, 3, tzinfo=UTC)
OLD, NEW = InstanceKey("db1", 3306), InstanceKey("db2", 3306)
UUID = "0b8e4d3a-0000-4000-8000-00000000000a"
THREE_LOST = Loss(LossState.BOUNDED, f"{UUID}:7-9", transaction_count=3)
FAILOVER = Recovery(
    UUID,
    RecoveryKind.DEAD_PRIMARY,
    "shop",
    OLD,
    successor=NEW,
    state=RecoveryState.SUCCEEDED,
    loss=Loss(LossState.PROVEN_NONE),
    start_time=NOW,
    end_time=NOW,
    epoch=2,
    node="node1",
)


class Screens:
    """What each reader shows of `FAILOVER` with other values, once it has been through the journal."""

    def __init__(self, **values):
        recovery = replace(FAILOVER, **values)
        stored = journal_pb2.RecoveryRecord(
            data=convert.recovery_to_proto(recovery, with_steps=False).SerializeToString(),
            steps=map(convert.step_record_to_proto, recovery.steps),
        )
        self.record = convert.record_from_proto(stored)
        self.api = convert.recovery_to_proto(self.record.recovery)
        self.message = of_recovery(self.record.recovery, timedelta(hours=1))
        self.row = recovery_row(stored)
        self.list, self.summary, self.result = map(
            text, (recoveries_lines([self.api]), summary_lines(self.api), result_lines(self.api))
        )


def text(lines):
    return " ".join(" ".join(map(plain, lines)).split())


@pytest.mark.parametrize(
    ("seconds", "words"), [(0.004, "0.1 s"), (0.412, "0.4 s"), (12.7, "13 s"), (179, "179 s"), (1500, "25 min")]
)
def test_an_outage_has_one_duration(seconds, words):
    shown = Screens(outage=timedelta(seconds=seconds))
    primary = ClusterRecord("shop", "shop", NEW, UUID, epoch=2, recovery_id=UUID, publish_time=NOW)
    health = health_pb2.ClusterHealth(last_promotion=convert.promotion_to_proto(primary, shown.record))

    assert f"outage {words} in which" in shown.summary
    assert f"Writes: refused for about {words}." in shown.message.lines
    assert text(last_promotion_lines(health, NOW)).endswith(f"a failover; no writes for {words}")
    assert shown.row["outageText"] == shown.api.narrative.outage == health.last_promotion.outage_text == words


@pytest.mark.parametrize(
    ("loss", "words", "lost", "unknown"),
    [
        (THREE_LOST, "up to 3 transactions,", 3, 0),
        (Loss(LossState.BOUNDED, "0-1-7-7"), "up to 1 transaction,", 1, 0),
        (Loss(LossState.BOUNDED, abbreviated(f"{UUID}:1:3:5:7", 40)), "some transactions,", 0, 1),
        (
            Loss(LossState.UNKNOWN, f"{UUID}:7", "it was not read"),
            f"1 transaction ({UUID}:7), and possibly more: it was not read",
            0,
            1,
        ),
        (Loss(LossState.UNKNOWN, "", "it was not read"), "not known: it was not read", 0, 1),
        (Loss(LossState.PROVEN_NONE), "none", 0, 0),
    ],
)
def test_lost_transactions_are_counted(loss, words, lost, unknown):
    shown, metrics, state = Screens(loss=loss), Metrics(), NodeState()

    Reporter("node1", state, metrics.meter("recovery"), None).ended(shown.record)

    assert f"primacy_recovery_transactions_lost_total {lost}.0" in metrics.text().decode()
    assert f"primacy_recovery_losses_unknown_total {unknown}.0" in metrics.text().decode()
    assert any(line.startswith(f"Loss: {words}") for line in shown.message.lines)


@pytest.mark.parametrize(
    "values",
    [
        {"kind": RecoveryKind.SWITCHOVER, "started_by": "ann", "loss": THREE_LOST},
        {"kind": RecoveryKind.RESTARTED_PRIMARY, "successor": None, "epoch": 0, "loss": THREE_LOST.with_doubt("why")},
    ],
    ids=["switchover", "restart"],
)
def test_a_possible_loss_is_shown_everywhere(values):
    shown = Screens(**values)

    assert shown.message.severity is Severity.CRITICAL
    assert shown.message.title.endswith("TRANSACTIONS MAY BE LOST")
    assert " loss " in shown.list
    assert shown.row["loss"]


@pytest.mark.parametrize(
    ("kind", "state", "warns"),
    [(RecoveryKind.SWITCHOVER, RecoveryState.FAILED, False), (RecoveryKind.FENCE, RecoveryState.SUCCEEDED, True)],
)
def test_console_warns_of_a_loss_that_was_found_and_not_of_one_that_was_avoided(kind, state, warns):
    assert ("loss" in Screens(kind=kind, state=state, epoch=0, loss=THREE_LOST).row) is warns


def test_unconfirmed_writes_are_not_blamed_on_other_servers():
    shown = Screens(state=RecoveryState.SUCCEEDED_WITH_LOSSES, outage_open=True)

    assert shown.result.startswith("The failover has ended, but writes are not confirmed: db2:3306 is now the primary")


def test_a_router_that_followed_at_the_second_attempt_is_not_blamed():
    routes = Step(1, StepKind.ROUTE, state=StepState.FAILED), Step(2, StepKind.ROUTE, state=StepState.DONE)
    state = RecoveryState.SUCCEEDED_WITH_LOSSES

    assert "a router has not switched" in Screens(state=state, steps=routes[:1]).result
    assert "a router has not switched" not in Screens(state=state, steps=routes).result


def test_a_failed_recovery_is_not_named_by_its_result():
    shown = Screens(kind=RecoveryKind.FENCE, state=RecoveryState.FAILED)

    assert shown.row["summary"] == "fence db1:3306 (make it read-only)"


def test_the_basic_view_has_the_whole_narrative_and_the_journal_none():
    recovery = replace(FAILOVER, kind=RecoveryKind.FENCE, steps=(Step(1, StepKind.KILL, OLD, state=StepState.DONE),))
    basic = convert.recovery_in_view(recovery, recovery_pb2.RECOVERY_VIEW_BASIC)

    assert "killed for a rewind" in basic.narrative.headline
    assert not basic.steps
    assert not convert.recovery_to_proto(recovery, with_steps=False).HasField("narrative")


@pytest.mark.parametrize("kind", RecoveryKind)
def test_each_kind_has_words(kind):
    assert not Screens(kind=kind).api.narrative.summary.startswith("db1")


def test_loss_without_a_bound_keeps_the_transactions_that_are_known():
    shown = Screens(loss=Loss(LossState.UNKNOWN, f"{UUID}:1-274", "it waited for no replica"))

    assert shown.api.narrative.loss.startswith("274 transactions")
    assert shown.row["loss"]["title"] == "Loss: 274 transactions, and possibly more"
    assert "loss 274 or more" in shown.list


def test_transactions_that_a_rebuild_finds_are_not_called_lost():
    shown = Screens(kind=RecoveryKind.REBUILD, epoch=0, loss=Loss(LossState.BOUNDED, f"{UUID}:7"))

    assert shown.row["loss"]["title"] == "Found 1 transaction that the primary lacks"
