"""Each condition of a rewind, of the kill before it, and of the check after it."""

from copy import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from primacy.recovery.v1 import export_pb2_grpc
from primacy.recovery.v1.export_pb2 import ExportErrantRequest

from services.recovery.api.export_server import EXPORT_SERVICE_NAME, ExportServicer
from services.recovery.api.recovery_server import ERROR_DOMAIN, ERRORS
from services.recovery.clients.export_copies import ExportCopies
from services.recovery.controller import with_agents
from services.recovery.controller.deposed_watcher import DeposedWatcher
from services.recovery.controller.state import NodeState
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import needs_row_check
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import AgentFailed, AgentRefused
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.model.steps.fence import lock_out_step
from services.recovery.core.model.steps.rewind import CheckRowsCommand
from services.recovery.core.procedures.repair.rewind import check_rewound_rows, kill_for_rewind
from services.recovery.core.procedures.run import Abort, Run
from services.recovery.core.rules.decision.notes import UNTIL_ACKNOWLEDGED
from services.recovery.core.safety.rewind import why_no_rewind, why_tail_stays
from services.shared.mysql.connect import ConnectionSettings
from services.shared.registry.policy import Policy
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.status import parse_error
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState, ServerSettings
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.agents import FailingAgents
from tests.support.recovery.executor import FakeExecutor
from tests.support.recovery.fakes import FakeConsensus, FakeLease, recovery_node
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    PROCESS,
    SEMI_SYNC,
    UNREADABLE,
    P,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    replica,
    snapshot,
    uuid,
)

SILENCE = AgentFailed("it does not respond")
WAITS = replace(SEMI_SYNC, wait_point="AFTER_SYNC")
FLUSHES = ServerSettings(sync_binlog=1, flush_log_at_commit=1)
BOUND = AcknowledgedTransactions(
    AcknowledgedState.BOUNDED, gtids(100), UNTIL_ACKNOWLEDGED, log_position=BinlogPosition("binlog.000001", 4)
)
OLD, NEW, OTHER = (
    primary(semi_sync=WAITS, settings=FLUSHES),
    replica("a", read_only=False, channels=()),
    replica("b", source=key("a")),
)
MARIADB: dict[str, Any] = {
    "old": mariadb_primary(semi_sync=WAITS, settings=FLUSHES),
    "new": mariadb_replica(
        "a",
        read_only=False,
        channels=(),
        executed_gtid_set="0-99-200",
        mariadb_gtid_state=MariadbGtidState(binlog_state="0-1-100,0-99-200"),
    ),
    "other": mariadb_replica("b", source=key("a"), executed_gtid_set="0-99-200", received_gtid_set="0-99-200"),
    "acknowledged": replace(BOUND, gtid_set="0-1-100"),
    "tail": "0-1-101-102",
}


def after_failover(
    old: Instance = OLD, new: Instance = NEW, other: Instance = OTHER, other_role: Role = Role.REPLICA, **facts: Any
) -> Cluster:
    """Return a cluster whose first member is the old primary; further keyword arguments are fields of its record."""
    members = (
        MemberRecord(old.server_uuid, old.key, **{"role": Role.DEPOSED, "acknowledged": BOUND, **facts}),
        MemberRecord(new.server_uuid, new.key, Role.PRIMARY, PROCESS),
        MemberRecord(other.server_uuid, other.key, other_role, PROCESS),
    )
    record = ClusterRecord(CLUSTER, "shop", new.key, new.server_uuid, 2, members=members)
    return Cluster(CLUSTER, record, TopologySnapshot().with_instances((old, new, other)))


def refusal(tail: str = f"{uuid(1)}:101-102", policy: Policy | None = None, **facts: Any) -> str:
    cluster = after_failover(**facts)
    member = cluster.members[0]
    return why_no_rewind(member, policy or Policy(), NOW) or why_tail_stays(member, cluster, tail)


@pytest.mark.parametrize("facts", [{}, MARIADB, {"other": replace(OTHER, reading=UNREADABLE)}])
def test_an_unacknowledged_tail_that_no_member_has_may_be_cut(facts: dict[str, Any]) -> None:
    assert refusal(**facts) == ""


REFUSALS: dict[str, dict[str, Any]] = {
    "has the role `fenced`": {"role": Role.FENCED},
    "switched off": {"policy": Policy(rewind=False)},
    "has not proven": {"acknowledged": None},
    "has not proven by semi-sync": {"acknowledged": replace(BOUND, until_time=None)},
    "not proven by semi-sync": {"acknowledged": replace(BOUND, log_position=None)},
    "may have timed out": {"acknowledged": replace(BOUND, until_time=NOW)},
    "history is not known": {"drift": (Drift(Cause.REUSED_GTIDS),)},
    "not AFTER_SYNC": {"old": replace(OLD, semi_sync=replace(WAITS, wait_point="AFTER_COMMIT"))},
    "encrypted": {"old": replace(OLD, settings=replace(FLUSHES, binlog_encryption=True))},
    "flush each commit": {"old": replace(OLD, settings=replace(FLUSHES, flush_log_at_commit=2))},
    "seen not to wait": {"old": replace(OLD, semi_sync=replace(WAITS, source_enabled=False))},
    "with a fence": {"old": replace(OLD, read_only=True)},
    "a fence that completes": {**MARIADB, "old": replace(MARIADB["old"], tx_read_only=True)},
    "seen to have committed": {"old": replace(OLD, executed_gtid_set=gtids(101))},
    "8.0.17": {"old": replace(OLD, version="8.0.16")},
    "binlog_format": {**MARIADB, "old": replace(MARIADB["old"], binlog_format="MIXED")},
    "no confirmed primary": {"new": replace(NEW, read_only=True)},
    "confirmed primary": {"new": replace(NEW, process=PROCESS + 60)},
    "may have acknowledged": {"acknowledged": replace(BOUND, gtid_set=gtids(101))},
    "all that it may have acknowledged": {**MARIADB, "acknowledged": replace(BOUND, gtid_set="0-1-101")},
    "only it has": {"tail": f"{uuid(1)}:100-102"},
    "that only it has": {**MARIADB, "tail": "0-1-100-102"},
    "has not named": {"tail": "?"},
    "another rewind": {"drift": (Drift(Cause.REWOUND, f"{uuid(1)}:103"),)},
    "does not respond": {"other": replica("b", reading=UNREADABLE), "other_role": Role.LEFT},
    "has received some": {"other": replica("b", 101, executed=100)},
    "received some of 0-1": {**MARIADB, "other": mariadb_replica("b", 101, executed=100)},
}


@pytest.mark.parametrize(("reason", "facts"), REFUSALS.items(), ids=REFUSALS)
def test_in_doubt_the_tail_stays(reason: str, facts: dict[str, Any]) -> None:
    assert reason in refusal(**facts)


def test_only_mariadb_needs_a_check_of_its_rows_and_no_copy_does() -> None:
    record = MemberRecord(uuid(1), P, Role.DEPOSED, drift=(Drift(Cause.REWOUND, "0-1-101"),))
    assert needs_row_check(record, mariadb_primary())
    assert needs_row_check(replace(record, role=Role.DIVERGED), mariadb_primary())
    assert not needs_row_check(record.with_data_of_primary(), mariadb_primary())
    assert not needs_row_check(record, primary())


def fence_in(cluster: Cluster, **facts: Any) -> Run:
    cluster = replace(cluster, means=Means(asks_for_rewinds=lambda _: True))
    run = Run(Recovery("r", RecoveryKind.FENCE, CLUSTER, P, **facts), cluster)
    run.snapshot, run.now = cluster.snapshot, NOW
    return run


def state_of(cluster: Cluster) -> NodeState:
    assert cluster.record is not None
    state = NodeState(primaries={CLUSTER: cluster.record})
    state.replace_topology(snapshot(*cluster.snapshot.instances.values()))
    return state


@pytest.mark.parametrize(
    ("facts", "is_killed"),
    [({}, True), ({"acknowledged": None}, False), ({"acknowledged": replace(BOUND, gtid_set=gtids(101))}, False)],
)
def test_a_server_is_killed_only_if_a_rewind_can_follow(facts: dict[str, Any], is_killed: bool) -> None:
    assert (next(kill_for_rewind(fence_in(after_failover(**facts))), None) is not None) is is_killed


@pytest.mark.parametrize(
    ("has_drop_in", "acknowledged", "kind"),
    [
        (True, MARIADB["acknowledged"], StepKind.KILL),
        (True, None, StepKind.LOCK_OUT),
        (False, MARIADB["acknowledged"], StepKind.LOCK_OUT),
    ],
)
def test_the_lock_out_spares_only_waiting_commits_that_a_rewind_can_cut(
    has_drop_in: bool, acknowledged: AcknowledgedTransactions | None, kind: StepKind
) -> None:
    old = MARIADB["old"]
    state = state_of(after_failover(old, MARIADB["new"], MARIADB["other"], acknowledged=acknowledged))
    node = recovery_node(state, FakeLease(7), FakeConsensus(), FakeExecutor(FakeFleet()))
    watcher = DeposedWatcher(replace(node, agents=FailingAgents(SILENCE, has_drop_in)), lambda _: None)

    planned = watcher._lock_out(CLUSTER, old)

    assert planned is not None
    assert planned[0] == replace(lock_out_step(old), kind=kind)


@pytest.mark.parametrize(("failure", "is_repeated"), [(SILENCE, True), (AgentRefused("no file"), False)])
async def test_a_silent_agent_repeats_the_check_of_the_rows_and_a_refusal_fails_it(
    failure: AgentFailed, is_repeated: bool
) -> None:
    old, agents = MARIADB["old"], FailingAgents(failure)
    cluster = after_failover(old, MARIADB["new"], MARIADB["other"], drift=(Drift(Cause.REWOUND, "0-1-101"),))
    run = fence_in(cluster, loss=Loss(LossState.PROVEN_NONE))
    procedure = check_rewound_rows(run)
    (command,) = next(procedure).steps
    assert isinstance(command, CheckRowsCommand)

    command = replace(command, instance=old)
    runner = SimpleNamespace(node=SimpleNamespace(agents=agents, executor=FakeExecutor(FakeFleet())))
    result = await with_agents.check_rows(command, FakeLease(7).guard(), runner)
    with pytest.raises(Abort if is_repeated else StopIteration):
        procedure.send([result])

    assert run.recovery.loss is not None
    assert run.recovery.loss.gtid_set == ("" if is_repeated else "0-1-101")


@pytest.mark.parametrize("rewind_id", ["", "r-1"])
async def test_a_failed_export_names_the_saved_tail(tmp_path: Path, rewind_id: str) -> None:
    old = replace(OLD, key=InstanceKey("127.0.0.1", 1))  # No server listens there.
    state = state_of(after_failover(old, rewind_id=rewind_id))
    servicer = ExportServicer(
        state, FailingAgents(SILENCE), ConnectionSettings("primacy", ""), tmp_path, ExportCopies("node", tmp_path, dict)
    )
    server = GrpcServer(ServiceSettings(), ERROR_DOMAIN, ERRORS, [EXPORT_SERVICE_NAME])
    export_pb2_grpc.add_ExportServiceServicer_to_server(servicer, server.grpc)
    port = server.listen("127.0.0.1:0")
    await server.start()
    try:
        async with open_channel(f"127.0.0.1:{port}") as channel:
            call = export_pb2_grpc.ExportServiceStub(channel).ExportErrant(ExportErrantRequest(instance=str(old.key)))
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                _ = [message async for message in call]
    finally:
        await server.grpc.stop(None)

    refusal = parse_error(failure.value)
    assert refusal.reason == "EXPORT_FAILED"
    assert ("`primacy server errant export 127.0.0.1:1 --saved rewound-r-1`" in refusal.message) is bool(rewind_id)
