"""What the errors of a database server mean for a store on it."""

import pymysql
import pytest
import sqlalchemy as sa

from services.consensus.ports import StoreBroken, StoreBusy, StoreError, StoreFull, StoreLost
from services.consensus.store.backend_mysql import MySqlBackend

BACKEND = MySqlBackend(sa.make_url("mysql://primacy@db:3306/primacy"), 1, 1.0)


@pytest.mark.parametrize(
    ("error", "meaning"),
    [
        pytest.param(pymysql.err.OperationalError(1114, "The table is full"), StoreFull, id="full"),
        pytest.param(pymysql.err.OperationalError(1213, "Deadlock found"), StoreBusy, id="deadlock"),
        pytest.param(pymysql.err.OperationalError(2013, "Lost connection during query"), StoreLost, id="lost"),
        pytest.param(pymysql.err.InterfaceError(0, ""), StoreLost, id="closed"),
        pytest.param(pymysql.err.OperationalError(1040, "Too many connections"), StoreLost, id="no-room-for-us"),
        pytest.param(pymysql.err.OperationalError(1203, "max_user_connections"), StoreLost, id="no-room-for-this-user"),
        pytest.param(pymysql.err.OperationalError(1045, "Access denied"), StoreBroken, id="denied"),
        pytest.param(pymysql.err.InternalError(1712, "Index is corrupted"), StoreBroken, id="corrupted"),
    ],
)
def test_error_is_tried_again_when_it_may_pass(error: Exception, meaning: type[StoreError]) -> None:
    assert type(BACKEND.translate(error)) is meaning
