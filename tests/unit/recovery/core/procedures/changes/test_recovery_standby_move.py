"""The dry run of a move within a standby, on readings in the arbitrary order of discovery."""

from datetime import timedelta
from functools import partial

import pytest

from services.recovery.core.model.cluster.situation import Situation, as_read_bottom_up
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.standby import plan_standby_move
from services.shared.topology.channel import ThreadState
from tests.support.recovery.topologies import NOW, READ, cluster_of, gtids, primary, replica

live = partial(replica, io_state=ThreadState.ON, lag=timedelta(), heartbeat_period=timedelta(seconds=1))


@pytest.mark.parametrize("errant", ["", gtids(1, of=9)])
def test_only_errant_transactions_prevent_it(errant: str) -> None:
    top = live("a", 101, errant_gtid_set=errant, executed_gtid_set=f"{gtids(101)},{errant}".rstrip(","))
    cluster = cluster_of(primary(reading=READ), top, moved := live("b", 102))
    situation = partial(Situation, failed=moved.key, now=NOW, kind=RecoveryKind.STANDBY, target=top.key)
    assert "errant" in plan_standby_move(situation(cluster)).refusal_reason
    plan = plan_standby_move(situation(as_read_bottom_up(cluster, moved.key, top.key)))
    assert plan.successor == (None if errant else top.key), plan.refusal_reason
