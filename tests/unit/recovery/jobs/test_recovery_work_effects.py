"""A request of planned work reports its effects, even if an error follows them."""

from collections.abc import Callable
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model.cluster.situation import as_unreachable
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.planned_work import DrainedServer, PlannedWork, Roll
from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
from services.recovery.core.procedures.planned_work.drains import DrainOptions
from services.recovery.core.procedures.planned_work.roll import RollOptions
from services.recovery.jobs.planned_work import PlannedWorkRequests, Scope
from services.shared.runtime.errors import NoLeader
from services.shared.topology.findings import FindingKind
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import CLUSTER, NOW, READ, primary, record_of, replica

UP, A, B = primary(reading=READ), replica("a"), replica("b")
NO_WAIT = timedelta()


@dataclass
class Store:
    """Stores planned work, and calls a function after each write."""

    after_write: Callable[[], None]

    async def update_cluster(self, _: int, entry: ClusterRecord, update: RecordUpdate) -> ClusterRecord:
        assert update.planned_work is not None
        self.after_write()
        return replace(entry, planned_work=update.planned_work, version=entry.version + 1)


def requests_of(node: Node, after_write: Callable[[], None]) -> PlannedWorkRequests:
    """Return the requests of a cluster in which `a` and `b` are drained, and `a` is the current server of a roll."""
    drained = (DrainedServer(server.key, "ann", "", NOW, NOW + timedelta(days=1), server.process) for server in (A, B))
    roll = Roll("", "client", "ann", "", NOW, (A.key,), current=A.key)
    node.publish(replace(record_of(UP, A, B), planned_work=PlannedWork(tuple(drained), roll)))
    store: Any = Store(after_write)
    unused: Any = None
    return PlannedWorkRequests(node.app, store, unused, unused, unused, {})


async def test_roll_reports_its_effects_although_the_lease_ends() -> None:
    node = Node(FakeFleet(UP, A, B))
    requests, terms = requests_of(node, node.lease.lose), RollOptions(DrainOptions("ann", ""), "client", serviced=A.key)

    progress, roll = await requests.roll(CLUSTER, terms, NO_WAIT)

    assert [effect.partition(";")[0] for effect in progress.effects] == [f"warning: {A.key} has not restarted"]
    assert (progress.waits_for, roll and roll.serviced) == (str(NoLeader()), True)
    with pytest.raises(NoLeader):
        await requests.roll(CLUSTER, terms, NO_WAIT)


async def test_refusal_names_the_earlier_effects() -> None:
    outcomes = [None, WorkRefused("no")]

    def refuse_second_write() -> None:
        if refusal := outcomes.pop(0):
            raise refusal

    requests = requests_of(Node(FakeFleet(UP, A, B)), refuse_second_write)

    with pytest.raises(WorkRefused) as refusal:
        await requests.undrain(Scope(site=A.data_center), "ann", NO_WAIT, await_restart=False, force=True)
    assert refusal.value.reason == f"no (before that: {A.key} is no longer drained)"


@pytest.mark.parametrize(("binlog_format", "warns"), [("ROW", False), ("MIXED", False), ("STATEMENT", True)])
async def test_drain_warns_if_mysql_replicates_temporary_tables(binlog_format: str, warns: bool) -> None:
    servers = [replace(server, binlog_format=binlog_format) for server in (UP, A, B)]
    node = Node(FakeFleet(*servers))
    requests = requests_of(node, lambda: None)
    node.publish(record_of(*servers))

    progress = await requests.drain(Scope(host=A.key.host), DrainOptions("ann", ""), NO_WAIT, dry_run=True)

    assert any("Slave_open_temp_tables" in effect for effect in progress.effects) is warns


@pytest.mark.parametrize("is_back", [True, False])
async def test_roll_is_refused_for_a_down_server_only_while_that_is_down(is_back: bool) -> None:
    node = Node(FakeFleet(UP, A, B if is_back else as_unreachable(B, "refused")))
    requests = requests_of(node, lambda: None)
    node.publish(
        replace(record_of(UP, A, B), planned_work=PlannedWork((), Roll("", "client", "ann", "", NOW, (A.key,))))
    )
    down = Condition(status=Condition.STATUS_FALSE, reason=FindingKind.SERVER_DOWN.code, instance=str(B.key))
    node.app.node.state.conditions[CLUSTER] = (down,)

    roll = requests.roll(CLUSTER, RollOptions(DrainOptions("ann", ""), "client"), NO_WAIT)

    if is_back:
        progress, _ = await roll
        assert progress.waits_for == f"{B.key} has just returned"
    else:
        with pytest.raises(WorkRefused, match="no further server is drained"):
            await roll
