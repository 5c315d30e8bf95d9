"""The checker reports false claims, and only those."""

import math

import pytest

from lab.sites.application import Write
from services.recovery.core.model import advised
from services.shared.advice.advice import NO_ADVICE, Advice, by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Promotion, Violation, judge_loss, remedy_commands, table_differences


def a_to_b(loss_limit: float) -> Promotion:
    return Promotion("a", "b", 10, 11, loss_limit)


def b_to_a(loss_limit: float) -> Promotion:
    return Promotion("b", "a", 20, 21, loss_limit)


@pytest.mark.parametrize(
    ("send_time", "promotions", "expected"),
    [
        pytest.param(9, [a_to_b(0)], [Violation.FALSE_NO_LOSS], id="before the promotion"),
        pytest.param(15, [a_to_b(0)], [Violation.FALSE_NO_LOSS], id="old primary continues"),
        pytest.param(9, [a_to_b(math.inf)], [], id="loss reported as unknown"),
        pytest.param(9, [a_to_b(2)], [], id="within the bound"),
        pytest.param(9, [a_to_b(1)], [Violation.LOSS_ABOVE_BOUND], id="above the bound"),
        pytest.param(9, [a_to_b(0), b_to_a(math.inf)], [], id="a later promotion may have lost it"),
        pytest.param(9, [], [Violation.SILENT_LOSS], id="no promotion"),
        pytest.param(30, [a_to_b(math.inf), b_to_a(math.inf)], [Violation.SILENT_LOSS], id="only earlier promotions"),
    ],
)
def test_lost_writes_are_compared_with_claims(
    send_time: float, promotions: list[Promotion], expected: list[Violation]
) -> None:
    lost = [Write(row, "a", send_time, send_time) for row in (1, 2)]
    assert list(judge_loss(lost, promotions, restarts=())) == expected


@pytest.mark.parametrize("routed", [True, False])
def test_write_to_restarted_former_primary_counts_only_if_it_was_routed_there(routed: bool) -> None:
    assert bool(judge_loss([Write(1, "a", 15, 15, routed)], [a_to_b(0)], restarts=[("a", 14)])) == routed


def test_tables_may_differ_only_by_rows_in_transit() -> None:
    replicas = {"behind": frozenset({1, 2}), "gap": frozenset({2, 3}), "errant": frozenset({1, 2, 9}), "dead": None}
    assert table_differences(frozenset({1, 2, 3}), replicas, up_to=2) == [
        "gap lacks 1 rows and has 0 others",
        "errant lacks 0 rows and has 1 others",
        "dead is not readable",
    ]


SERVER = InstanceKey("1.1", 2)
REJOIN = advised.rejoin(SERVER)


@pytest.mark.parametrize(
    ("advice", "commands"),
    [
        (
            Advice.of(advised.read_only(SERVER, on=True), REJOIN),
            ["server read-only 1.1:2 on", "server rejoin 1.1:2 --no-wait"],
        ),
        (Advice.of(advised.acknowledge(SERVER)), ["acknowledge 1.1:2 --reason WHY"]),
        (Advice.of(advised.reattach(SERVER)) | Advice.of(REJOIN), ["server replication reattach 1.1:2"]),
        (by_hand("remove the cause").then(advised.start_replication(SERVER)), []),
        (Advice.of(advised.adopt(SERVER)), []),
        (NO_ADVICE, []),
    ],
)
def test_only_remedies_that_consist_of_commands_are_run(advice: Advice, commands: list[str]) -> None:
    assert remedy_commands(advice_to_proto(advice)) == commands
