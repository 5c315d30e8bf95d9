"""The automatic start of a replica that primacy's own change has left stopped."""

import pytest

from services.recovery.core.model.servers.record import StopCause
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.shared.topology.channel import ThreadState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, running
from tests.support.recovery.topologies import READ, P, mariadb_primary, mariadb_replica, record_of, with_facts


@pytest.mark.parametrize(("has_died", "applied", "starts"), [(False, 90, True), (True, 90, False), (True, 100, True)])
async def test_relay_log_of_mariadb_is_kept_if_its_source_has_died_since_its_last_probe(
    has_died: bool, applied: int, starts: bool
) -> None:
    source = mariadb_primary(reading=READ, read_only=False)
    stopped = mariadb_replica("a", executed=applied, io_state=ThreadState.OFF, sql_state=ThreadState.OFF)
    node = Node(FakeFleet(source, stopped))
    node.publish(with_facts(record_of(source, stopped), stopped, stop_cause=StopCause.FAILED_CHANGE))
    if has_died:
        node.fleet.dead.add(P)  # Discovery has not seen it yet.
    async with running(node):
        closed = await node.closed()
    assert closed.kind is RecoveryKind.STOPPED_REPLICA
    assert (StepKind.CHANGE in node.executor.commands, "would be deleted" in closed.error) == (starts, not starts)
