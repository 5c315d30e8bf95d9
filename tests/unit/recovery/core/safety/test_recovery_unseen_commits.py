"""A failover claims no proof if a shutdown, or a binary log that is off, may have let commits pass unseen."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.controller.state import NodeState
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import LossState
from services.recovery.core.procedures.promotion.failover_plan import plan_failover
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.server import ServerSettings
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    SEEN,
    SEMI_SYNC,
    P,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    snapshot,
)

MB = 1_000_000
END = SEEN + timedelta(seconds=0.1)
LOST = {"io_state": ThreadState.CONNECTING, "io_errno": 2003}
CONNECTED = {"io_state": ThreadState.ON, "io_errno": 0}
STOPPED = {"io_state": ThreadState.OFF, "io_errno": 0}


def ended(clients=1, **changes):
    server = mariadb_primary(semi_sync=replace(SEMI_SYNC, clients=clients), **changes)
    return replace(server, reading=replace(server.reading, first_missed_time=END, first_refused_time=END))


def probed(after_s, name="a", received=100, executed=None, **channel):
    server = mariadb_replica(name, received, executed=executed, semi_sync=ACKER)
    reading = replace(server.reading, last_seen_time=END + timedelta(seconds=after_s))
    return replace(server, reading=reading, channels=(replace(server.channels[0], **channel),))


def loss_after(failed, *probes):
    """Return the loss of a failover on a node that has received these probes of replicas."""
    state = NodeState()
    state.replace_topology(snapshot(failed))
    for revision, probe in enumerate(probes, start=5):
        state.change_topology(revision, [probe], (), (), ())
    replicas = {probe.key: probe for probe in probes}.values()
    return plan_failover(Situation(cluster_of(failed, *replicas, missed_ends=state.semi_sync.missed_ends), P, NOW)).loss


def heard(before_s):
    return {"heartbeat_period": timedelta(seconds=0.5), "last_heartbeat_time": SEEN - timedelta(seconds=before_s)}


@pytest.mark.parametrize(
    ("probes", "is_proven"),
    [
        pytest.param([probed(0.01, **LOST, **heard(0.5))], True, id="it has lost the primary at once"),
        pytest.param([probed(0.005, **CONNECTED), probed(0.02, **LOST)], True, id="a moment later"),
        pytest.param([probed(3, io_state=ThreadState.OFF, io_errno=2003)], True, id="stopped afterwards"),
        pytest.param([probed(1, "b", **STOPPED), probed(1, **LOST)], True, id="one of two"),
        pytest.param([probed(0.01, **STOPPED)], False, id="stopped before"),
        pytest.param([probed(1, **STOPPED), probed(2, **LOST)], False, id="stopped before, and started again"),
        pytest.param([probed(0.2, **CONNECTED)], False, id="its packets are dropped"),
        pytest.param([probed(1, **CONNECTED), probed(4, **LOST)], False, id="dropped, until its timeout"),
        pytest.param([probed(0.01, **LOST, **heard(5))], False, id="cut off long before"),
    ],
)
def test_end_of_mariadb_needs_a_replica_that_was_receiving(probes, is_proven):
    loss = loss_after(ended(), *probes)
    assert loss.state is (LossState.PROVEN_NONE if is_proven else LossState.UNKNOWN)
    assert is_proven or "looks like a crash" in loss.proof


@pytest.mark.parametrize(("received", "is_proven"), [(99, False), (100, False), (101, True)])
def test_replica_that_the_last_probe_has_missed_must_have_received_more_since(received, is_proven):
    loss = loss_after(ended(clients=0), probed(0.01, received=received, **LOST))
    assert loss.state is (LossState.PROVEN_NONE if is_proven else LossState.UNKNOWN)


def at(read, executed=None, file="binlog.000003"):
    return {"read_position": BinlogPosition(file, read), "executed_position": BinlogPosition(file, executed or read)}


@pytest.mark.parametrize(
    ("probes", "is_behind"),
    [
        pytest.param([probed(0.01, **LOST, **at(MB))], False, id="it has everything"),
        pytest.param([probed(0.01, received=99, **LOST, **at(500))], True, id="the probe has seen much more"),
        pytest.param([probed(0.01, received=99, **LOST, **at(9 * MB, file="binlog.000002"))], True, id="a file before"),
        pytest.param([probed(0.01, received=99, **LOST, **at(MB - 900))], False, id="a small commit was under way"),
        pytest.param([probed(0.01, **LOST, **at(500))], False, id="it has skipped what it had"),
        pytest.param([probed(0.01, **LOST, **at(5 * MB, MB))], True, id="within a large transaction"),
        pytest.param([probed(0.01, **LOST, **at(MB + 17_000, MB))], False, id="within a small one"),
        pytest.param([probed(0.01, executed=90, **LOST, **at(5 * MB, MB))], False, id="with a backlog"),
        pytest.param(
            [probed(0.01, "b", received=99, **LOST, **at(500)), probed(0.01, **LOST, **at(MB))], False, id="one of two"
        ),
    ],
)
def test_end_of_mariadb_needs_a_replica_that_had_kept_up(probes, is_behind):
    loss = loss_after(ended(binlog_position=BinlogPosition("binlog.000003", MB)), *probes)
    assert (loss.state is LossState.UNKNOWN and "before it had sent" in loss.proof) is is_behind


@pytest.mark.parametrize(
    ("log", "cause"),
    [
        ({"has_closed_log": True}, "has closed its binary log"),
        ({"has_unread_log": True}, "may not read"),
        ({"log_bin": False, "read_only": False}, "without a binary log"),
        ({"log_filters": "binlog_do_db = shop"}, "binlog_do_db"),
    ],
)
def test_proof_needs_a_complete_log(log, cause):
    loss = loss_after(ended(**log), probed(0.01, **LOST))
    assert loss.state is LossState.UNKNOWN
    assert cause in loss.doubt


@pytest.mark.parametrize(
    ("positions", "is_proven"),
    [
        pytest.param([("binlog.000004", 4)], False, id="announced"),
        pytest.param([("binlog.000003", 900), ("binlog.000004", 4)], False, id="announced to one"),
        pytest.param([("binlog.000004", 4), ("binlog.000004", 339)], True, id="begun"),
        pytest.param([("binlog.000003", 4)], True, id="the probe has seen that file"),
    ],
)
def test_rotation_that_never_ended_counts_as_a_closed_log(positions, is_proven):
    probes = [
        probed(0.01, name, **LOST, read_position=BinlogPosition(*position))
        for name, position in zip("ab", positions, strict=False)
    ]
    loss = loss_after(ended(binlog_position=BinlogPosition("binlog.000003", 500)), *probes)
    assert loss.state is (LossState.PROVEN_NONE if is_proven else LossState.UNKNOWN)


@pytest.mark.parametrize(
    ("file_bytes", "positions", "is_proven"),
    [
        pytest.param(2**20, [at(2**20 - 100)], False, id="just before the end"),
        pytest.param(None, [at(2**30 - 100)], False, id="of a file of the default size"),
        pytest.param(2**20, [at(2**19), at(2**20 - 100)], False, id="the furthest replica counts"),
        pytest.param(4096, [at(5000)], False, id="any statement may fill the next file"),
        pytest.param(2**20, [at(2**19)], True, id="in the middle"),
        pytest.param(2**20, [at(2**20 + 100)], True, id="it has what has filled the file"),
        pytest.param(2**20, [at(2**20 - 100), at(339, file="binlog.000004")], True, id="one is in the next file"),
    ],
)
def test_statement_that_fills_the_log_may_be_missing(file_bytes, positions, is_proven):
    probes = [probed(0.01, name, **LOST, **position) for name, position in zip("ab", positions, strict=False)]
    loss = loss_after(ended(settings=ServerSettings(max_binlog_size=file_bytes)), *probes)
    assert loss.state is (LossState.PROVEN_NONE if is_proven else LossState.UNKNOWN)
    assert is_proven or "DDL" in loss.proof
