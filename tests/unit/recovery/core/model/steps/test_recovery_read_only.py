"""A server that binds its administrators is never made to bind them less."""

import pytest

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.steps.block import block_step
from services.recovery.core.model.steps.fence import fence_step
from services.recovery.core.model.steps.read_only import refuse_writes
from services.recovery.core.model.steps.repoint import leave_unstarted_step
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import mariadb_primary, mariadb_replica, primary, replica


@pytest.mark.parametrize(
    ("instance", "sent"),
    [
        pytest.param(primary(), "SET GLOBAL super_read_only = ON", id="mysql"),
        pytest.param(mariadb_primary(), "SET GLOBAL read_only = 1", id="mariadb"),
        pytest.param(
            mariadb_primary(read_only=True, super_read_only=True),
            "SET GLOBAL read_only = NO_LOCK_NO_ADMIN",
            id="mariadb that binds administrators",
        ),
    ],
)
def test_server_is_made_read_only_no_less_than_it_is(instance: Instance, sent: str) -> None:
    assert refuse_writes(instance).sql(dialect_of(instance)) == (sent,)
    assert fence_step(instance).statements[0].removesuffix("; END IF; END").endswith(sent)


def test_block_of_a_mariadb_primary_binds_every_account_and_is_undone_whole() -> None:
    step = block_step(mariadb_primary())
    assert step.statements[0] == "FLUSH TABLES WITH READ LOCK"
    assert "SET GLOBAL tx_read_only = ON" in step.statements[1]
    assert step.undo_statements == ("UNLOCK TABLES", "SET GLOBAL read_only = 0")


@pytest.mark.parametrize("by_position", [True, False])
def test_only_a_mariadb_primary_that_is_not_started_has_a_lock_to_release(by_position: bool) -> None:
    released = leave_unstarted_step(mariadb_primary(), mariadb_replica("a"), by_position=by_position)
    assert released is not None
    assert released.statements[-1] == "UNLOCK TABLES"
    assert (leave_unstarted_step(primary(), replica("a"), by_position=by_position) is not None) is by_position
