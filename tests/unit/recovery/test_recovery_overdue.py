"""Replicas that have not reported the end of the primary's process: the others wait for them only briefly."""

from __future__ import annotations

import errno
from dataclasses import replace
from typing import Any, Final

import pytest

from services.recovery.core.commands import FreezeCommand
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.policy import DEFAULT_POLICY, PlanningPolicy
from services.recovery.core.workflows.machine import RecoveryMachine
from services.shared.registry.policy import LossRule
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import PromotionRule
from services.shared.topology.reading import Evidence, EvidenceKind, Suspicion
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    SEMI_SYNC,
    P,
    mariadb_primary,
    mariadb_replica,
    primary,
    replica,
    snapshot,
)

REFUSED: Final = Suspicion(NOW, evidence=(Evidence(None, EvidenceKind.REFUSED, NOW, errno.ECONNREFUSED),))
LOSSLESS: Final = replace(DEFAULT_POLICY, loss_rule=LossRule.LOSSLESS)
BY_POSITION: Final[dict[str, Any]] = {"gtid_positioning": False, "read_position": BinlogPosition("binlog.1", 700)}


def overdue(*servers: Any, policy: PlanningPolicy = DEFAULT_POLICY) -> set[str]:
    recovery = Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW, fencing_token=7)
    commands = RecoveryMachine(recovery, policy=policy).start(snapshot(*servers), NOW).commands
    return {each.instance.key.host for each in commands
            if isinstance(each, FreezeCommand) and each.overdue and each.instance}  # fmt: skip


def connected(name: str, **facts: Any) -> Any:
    return replica(name, io_state=ThreadState.ON, **facts)


@pytest.mark.parametrize(
    "servers",
    [
        pytest.param((primary(suspicion=REFUSED), replica("a"), connected("b")), id="gtid"),
        pytest.param((primary(suspicion=REFUSED), replica("a"), connected("b", received=900)), id="claims more"),
        pytest.param(
            (mariadb_primary(suspicion=REFUSED), mariadb_replica("a"), mariadb_replica("b", io_state=ThreadState.ON)),
            id="mariadb",
        ),
        pytest.param(
            (
                primary(suspicion=REFUSED, binlog_position=BinlogPosition("binlog.1", 700)),
                replica("a", **BY_POSITION),
                connected("b", **BY_POSITION),
            ),
            id="positions",
        ),
    ],
)
def test_replica_that_still_reports_a_connection_to_an_ended_process_is_overdue(servers: tuple[Any, ...]) -> None:
    assert overdue(*servers) == {"b"}
    assert overdue(*servers, policy=LOSSLESS) == set()


@pytest.mark.parametrize(
    "servers",
    [
        pytest.param((primary(), replica("a"), connected("b")), id="the primary may be alive"),
        pytest.param((primary(suspicion=REFUSED), connected("a"), connected("b")), id="no other replica has lost it"),
        pytest.param(
            (primary(suspicion=REFUSED), replica("a", 99), connected("b")), id="the others lack a transaction"
        ),
        pytest.param(
            (primary(suspicion=REFUSED), replica("a", promotion_rule=PromotionRule.MUST_NOT), connected("b")),
            id="none is left",
        ),
        pytest.param(
            (
                primary(suspicion=REFUSED, semi_sync=SEMI_SYNC),
                replica("a", semi_sync=ACKER),
                connected("b", semi_sync=ACKER),
            ),
            id="it may have acknowledged what no other has",
        ),
    ],
)
def test_replica_that_may_have_what_no_other_has_is_waited_for_as_usual(servers: tuple[Any, ...]) -> None:
    assert overdue(*servers) == set()
