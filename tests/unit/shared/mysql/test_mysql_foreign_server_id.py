"""A MariaDB primary whose last write has the `server_id` of another server, as after the replay of a binary log."""

from __future__ import annotations

from dataclasses import replace

import pytest

from services.discovery.core.detectors.errant import NOTHING_ERRANT, errant_gtids
from services.shared.mysql.extra_transactions import Same, compare
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor, MariadbGtidState
from tests.unit.discovery.fleets import instance

pytestmark = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="gtid_current_pos is taken for all that a primary has, but omits a last write with a foreign server_id",
)

PRIMARY = replace(
    instance("p", executed="0-1-10", server_id=1, flavor=Flavor.MARIADB),
    binlog_gtid_position="0-1-10,7-99-5",
    mariadb_gtid_state=MariadbGtidState("", "0-1-10,7-99-5"),
)


def replica_at(position: str) -> Instance:
    replica = instance("r", "p", executed=position, server_id=2, flavor=Flavor.MARIADB)
    return replace(replica, binlog_gtid_position=position, mariadb_gtid_state=MariadbGtidState(position, position))


def test_replica_that_has_the_write_is_not_errant() -> None:
    assert errant_gtids(replica_at("0-1-10,7-99-5"), [PRIMARY], [PRIMARY]) == NOTHING_ERRANT


def test_replica_that_lacks_the_write_is_behind() -> None:
    assert compare(PRIMARY, replica_at("0-1-10,7-99-4")) != Same()
