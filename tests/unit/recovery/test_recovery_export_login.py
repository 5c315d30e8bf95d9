"""The sessions of an export, at a server whose fence kills them during their login."""

import pytest

from services.recovery.export.transactions import connected
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import ConnectionLost
from tests.support.mysql_stand_in import mysql_stand_in

SETTINGS = ConnectionSettings("user", "secret")


@pytest.mark.parametrize("kills", [1, 2, 3])
def test_login_that_a_fence_has_ended_is_repeated(kills):
    with mysql_stand_in(lambda statement: [{"one": 1}] if statement == "SELECT 1" else None) as server:
        server.ends_logins = kills
        with connected(server.key, SETTINGS) as session:
            assert session.query("SELECT 1") == [{"one": 1}]


def test_server_that_ends_every_login_is_given_up():
    with mysql_stand_in(lambda _: None) as server:
        server.ends_logins = 100
        with pytest.raises(ConnectionLost), connected(server.key, SETTINGS):
            pass
        assert server.connections == 4
