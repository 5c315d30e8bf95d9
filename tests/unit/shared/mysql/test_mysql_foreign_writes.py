"""A MariaDB primary whose last write has the `server_id` of another server, as after the replay of a binary log."""

from copy import replace

import pytest

from services.discovery.core.detectors.errant import NOTHING_ERRANT, find_errant_gtids
from services.shared.mysql.extra_transactions import Same, compare
from services.shared.mysql.foreign_writes import foreign_writes, with_foreign_writes
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor, MariadbGtidState
from tests.unit.discovery.fleets import instance


def server_at(current: str, replicated: str, logged: str, source: str | None = None) -> Instance:
    """Return a raw reading; `logged` is `gtid_binlog_state`, in the order of the log."""
    server = instance(
        "r" if source else "p",
        *filter(None, [source]),
        executed=current,
        server_id=2 if source else 1,
        flavor=Flavor.MARIADB,
    )
    position = ",".join({gtid.partition("-")[0]: gtid for gtid in logged.split(",")}.values())
    return replace(server, binlog_gtid_position=position, mariadb_gtid_state=MariadbGtidState(replicated, logged))


def replica_at(position: str) -> Instance:
    return server_at(position, position, position, "p")


PRIMARY = with_foreign_writes(server_at("0-1-10", "", "0-1-10,7-99-5"), Role.PRIMARY)


def test_replica_that_has_the_write_is_not_errant() -> None:
    assert find_errant_gtids(replica_at("0-1-10,7-99-5"), [PRIMARY], [PRIMARY]) == NOTHING_ERRANT


def test_replica_that_lacks_the_write_is_behind() -> None:
    assert compare(PRIMARY, replica_at("0-1-10,7-99-4")) != Same()


@pytest.mark.parametrize(
    ("current", "replicated", "logged", "expected"),
    [
        pytest.param("", "", "0-1-10,0-99-11", "0-99-11", id="own domain"),
        pytest.param("0-3-8", "0-3-8", "0-3-9", "0-3-9", id="rest of its predecessor's log"),
        pytest.param("0-3-8", "0-3-8", "0-3-8,0-1-10,0-99-2", "0-99-2", id="lower sequence number"),
        pytest.param("0-3-8", "0-3-8", "0-4-5", "", id="replicated without logging"),
        pytest.param("0-1-12", "", "0-99-11,0-1-12", "", id="ordinary write since"),
    ],
)
def test_position_of_a_primary_ends_with_its_last_write(
    current: str, replicated: str, logged: str, expected: str
) -> None:
    primary = with_foreign_writes(server_at(current, replicated, logged), Role.PRIMARY)
    assert (primary.executed_gtid_set, foreign_writes(primary)) == (expected or current, expected)


@pytest.mark.parametrize("role", [Role.REPLICA, Role.LEFT])
def test_log_of_a_replica_that_was_restored_from_an_older_dump_does_not_count(role: Role) -> None:
    replica = with_foreign_writes(server_at("0-3-8", "0-3-8", "0-3-20"), role)
    assert (replica.executed_gtid_set, foreign_writes(replica)) == ("0-3-8", "")


def test_import_that_is_logged_but_not_committed_does_not_count() -> None:
    primary = replace(server_at("7-9-4", "7-9-4", "7-9-5"), upstreams=replica_at("").channels)
    assert with_foreign_writes(primary, Role.PRIMARY) == primary
