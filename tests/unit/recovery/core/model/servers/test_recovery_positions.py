"""Whether a replica has received everything, which permits the end of a semi-sync wait."""

import pytest

from services.recovery.core.model.servers.positions import has_received_all
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.topologies import mariadb_primary, mariadb_replica, primary, replica


@pytest.mark.parametrize(("received", "has_all"), [(99, False), (100, True)])
@pytest.mark.parametrize("own_write", ["0-2-100", "0-2-105"])
def test_a_local_write_on_mariadb_does_not_stand_for_a_transaction_of_the_primary(own_write, received, has_all) -> None:
    source = mariadb_primary(mariadb_gtid_state=MariadbGtidState("", "0-1-100"))
    state = MariadbGtidState("0-1-99", f"0-1-99,{own_write}")
    server = mariadb_replica("a", received, server_id=2, executed_gtid_set=own_write, mariadb_gtid_state=state)
    assert has_received_all(server, source) is has_all


def test_what_a_former_primary_wrote_during_its_term_counts() -> None:
    source = mariadb_primary(executed_gtid_set="0-2-100", mariadb_gtid_state=MariadbGtidState("0-2-100", "0-2-100"))
    state = MariadbGtidState("", "0-2-100")
    assert has_received_all(
        mariadb_replica("a", 0, server_id=2, executed_gtid_set="0-2-100", mariadb_gtid_state=state), source
    )


@pytest.mark.parametrize("text", ["nonsense", "0-1-500"])
def test_a_set_that_cannot_be_compared_proves_nothing(text) -> None:
    assert has_received_all(replica("a", 100), primary())
    assert not has_received_all(replica("a", 100, executed_gtid_set=text), primary())
    assert not has_received_all(replica("a", 100), primary(executed_gtid_set=text))
