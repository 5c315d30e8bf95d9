"""In the mode `advise`, a blocker states in plain words what primacy would do."""

import pytest

from services.recovery.core.model.plan import Loss, LossState, Plan
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice.refusal import describe_planned_recovery
from tests.support.recovery.topologies import key

NO_LOSS = Loss(LossState.PROVEN_NONE)


def describe(kind: RecoveryKind, loss: Loss = NO_LOSS) -> str:
    return describe_planned_recovery(Plan("c", key("p"), key("a"), (), (), loss, kind=kind))


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (NO_LOSS, "lose nothing"),
        (Loss(LossState.BOUNDED, transaction_count=1), "may lose up to 1 transaction"),
        (Loss(LossState.BOUNDED, transaction_count=3), "may lose up to 3 transactions"),
        (Loss(LossState.BOUNDED), "may lose the last writes"),
        (Loss(LossState.UNKNOWN), "may lose the last writes"),
    ],
)
def test_failover_names_its_successor_and_its_loss(loss: Loss, expected: str) -> None:
    text = describe(RecoveryKind.DEAD_PRIMARY, loss)
    assert text == f"in the mode `act`, primacy would promote a:3306, and {expected}"


def test_other_recovery_names_its_effect_and_no_promotion() -> None:
    assert describe(RecoveryKind.REJOIN).endswith("primacy would make p:3306 a replica of a:3306")
    assert describe(RecoveryKind.UPSTREAM).endswith("primacy would repair p:3306")
