"""Which channels from outside a cluster could continue on another member."""

from copy import replace

import pytest

from services.shared.replication.upstreams import why_immovable
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.topologies import gtids, key, mariadb_primary, mariadb_replica, primary, replica, uuid

_IMPORT = ReplicationChannel(key("legacy"), "legacy", gtid_positioning=True, source_uuid=uuid(9), source_server_id=9)


def test_channel_without_gtids_is_refused_with_the_reason() -> None:
    assert "without GTIDs" in why_immovable(replace(_IMPORT, gtid_positioning=False), primary(), [])


@pytest.mark.parametrize(("imported", "is_refused"), [(f"{uuid(9)}:51-60", True), (gtids(60, of=9), False)])
def test_mysql_replica_needs_the_position_of_the_first_copy(imported: str, is_refused: bool) -> None:
    importer = primary(purged_gtid_set=gtids(50, of=9))
    member = replica("a", io_state=ThreadState.ON, executed_gtid_set=f"{gtids(100)},{imported}")
    assert (f"a:3306 lacks {gtids(50, of=9)}" in why_immovable(_IMPORT, importer, [member])) is is_refused


@pytest.mark.parametrize(("position", "is_refused"), [("0-1-100", True), ("0-1-100,7-9-50", False)])
def test_mariadb_replica_needs_the_position_of_the_first_copy(position: str, is_refused: bool) -> None:
    importer = mariadb_primary(mariadb_gtid_state=MariadbGtidState("7-9-50", "0-1-100"))
    member = mariadb_replica("a", io_state=ThreadState.ON, mariadb_gtid_state=MariadbGtidState(position, "0-1-100"))
    assert ("a:3306 lacks 7-9-50" in why_immovable(_IMPORT, importer, [member])) is is_refused
