"""How many transactions each replica is behind."""

from copy import replace

from services.recovery.health.replicas import count_transactions_behind
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import (
    READ,
    UNREADABLE,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    uuid,
)


def _count(source: Instance, *replicas: Instance) -> dict[str, int]:
    return count_transactions_behind(cluster_of(source, *replicas, record=record_of(source, *replicas)))


def test_receiving_replica_is_compared_with_its_relay_log_and_any_other_with_the_primary() -> None:
    source = primary(reading=READ, executed_gtid_set=f"{uuid(1)}:1-900:import:1-5")
    receiving = replica("receiving", 100, executed=98, io_state=ThreadState.ON)
    stopped = replica("stopped", 100, io_state=ThreadState.OFF)
    down = replace(replica("down", 100, executed=90, io_state=ThreadState.ON), reading=UNREADABLE)
    without_gtids = replica("old", 0, gtid_mode="OFF")

    counts = _count(source, receiving, stopped, down, without_gtids)

    assert counts == {"receiving:3306": 2, "stopped:3306": 805, "down:3306": 815}


def test_mariadb_counts_sequence_numbers() -> None:
    receiving = mariadb_replica("receiving", 80, executed=77, io_state=ThreadState.ON)
    stopped = mariadb_replica("stopped", 60, io_state=ThreadState.OFF)
    assert _count(mariadb_primary(reading=READ), receiving, stopped) == {"receiving:3306": 3, "stopped:3306": 40}
