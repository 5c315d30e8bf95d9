"""Limits the logins that a server has not answered to one for each account and password.

A client's timeout does not end the server's work. MySQL's plugin `connection_control` delays its answer after wrong
passwords, for up to 24 days, and keeps the session after the client has left. So a client that tried again after each
timeout would use up `max_connections`. Instead, the connection of the unanswered login stays open, and later logins
wait for its answer.
"""

import socket
import ssl
import threading
import weakref
from collections.abc import Callable
from copy import replace
from typing import Final, NamedTuple

from services.shared.mysql.errors import AccessDenied, MysqlError, ServerTimeout, error_kind
from services.shared.runtime.clock import monotonic_s, sleep
from services.shared.topology.key import InstanceKey

_POLL_S: Final = 0.01
_MAX_ANSWER: Final = 1024
_ERROR_PACKET: Final = b"\xff"


class Login(NamedTuple):
    server: InstanceKey
    user: str
    password: str


def _close_all(unanswered: dict[Login, socket.socket]) -> None:
    for connection in unanswered.values():
        connection.close()


class LoginAttempts:
    """The unanswered logins of a process, and the refusals that explain them; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._unanswered: dict[Login, socket.socket] = {}
        self._refusals: dict[Login, MysqlError] = {}
        weakref.finalize(self, _close_all, self._unanswered)  # It belongs to shared settings, which nothing closes.

    def await_turn(self, login: Login, within_s: float, is_aborted: Callable[[], bool]) -> None:
        """Return when no earlier attempt is unanswered.

        Raises:
            AccessDenied: The earlier attempt was refused, or is delayed after a refusal.
            ServerTimeout: It is still unanswered.
        """
        end_s = monotonic_s() + within_s
        while not self._is_answered(login):
            if login in self._refusals or is_aborted() or monotonic_s() > end_s:
                raise self._explain_delay(login)
            sleep(_POLL_S)

    def keep_unanswered(self, login: Login, connection: socket.socket) -> MysqlError:
        """Take over the connection of an attempt whose time is up; return the error of that attempt."""
        connection.setblocking(False)
        with self._lock:
            if self._unanswered.setdefault(login, connection) is not connection:
                connection.close()
        return self._explain_delay(login)

    def note_refusal(self, login: Login, refusal: AccessDenied) -> None:
        self._refusals[login] = replace(refusal)  # Without its traceback.

    def was_refused(self, login: Login) -> bool:
        return login in self._refusals

    def note_success(self, login: Login) -> None:
        self._refusals.pop(login, None)

    def _explain_delay(self, login: Login) -> MysqlError:
        if (refusal := self._refusals.get(login)) is not None:
            return replace(refusal)
        problem = f"no answer to the login of {login.user} in time; connection_control delays it after a wrong password"
        return ServerTimeout(str(login.server), 0, problem)

    def _is_answered(self, login: Login) -> bool:
        """Close the earlier attempt if it has ended, and raise `AccessDenied` if it has ended with a refusal."""
        with self._lock:
            if (connection := self._unanswered.get(login)) is None:
                return True
            try:
                answer = connection.recv(_MAX_ANSWER)
            except BlockingIOError, ssl.SSLWantReadError:
                return False
            except OSError:
                answer = b""
            self._unanswered.pop(login).close()
            self._refusals.pop(login, None)
        # After the header of 4 bytes: the marker, the error number, `#` with an SQL state of 5 bytes, and the text.
        number = int.from_bytes(answer[5:7], "little")
        if answer[4:5] == _ERROR_PACKET and error_kind(number) is AccessDenied:
            refusal = AccessDenied(str(login.server), number, answer[13:].decode(errors="replace"))
            self.note_refusal(login, refusal)
            raise refusal
        return True
