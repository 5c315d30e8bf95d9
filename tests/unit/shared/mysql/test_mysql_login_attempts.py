"""The connections of logins that a server has not answered."""

import socket

from services.shared.mysql.login_attempts import Login, LoginAttempts
from services.shared.topology.key import InstanceKey


def test_unanswered_login_is_closed_with_its_settings() -> None:
    connection, server = socket.socketpair()
    with connection, server:
        attempts = LoginAttempts()
        attempts.keep_unanswered(Login(InstanceKey("db1", 3306), "user", "password"), connection)
        assert connection.fileno() >= 0
        del attempts
        assert connection.fileno() == -1
