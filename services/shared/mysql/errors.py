"""Errors of MySQL and MariaDB servers and of connections to them, by error number: texts change between versions.

No message contains a password.
"""

import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import pymysql

from services.shared.mysql.client import TOO_LONG
from services.shared.mysql.pins import KEY_REFUSED
from services.shared.mysql.results import Row
from services.shared.topology.channel import TLS_REQUIRED

_ACCESS_DENIED: Final = frozenset({1044, 1045, 1129, 1130, 1698, 1820, 1862, 2059, 2061, 3118, 3955, 4151})
_PRIVILEGE_MISSING: Final = frozenset({1142, 1143, 1227, 1370})
_UNREACHABLE: Final = frozenset({2002, 2003, 2005})
_LOST: Final = frozenset({2006, 2013, 2014, 2055, 1053, 1927, 3169, 4031})
_MAX_PROBLEM: Final = 1024
"""Maximum length of a server's error message: real ones have at most 512 bytes, and journal records are limited."""
UNKNOWN_HOST: Final = 2005


@dataclass
class MysqlError(Exception):
    """A server, or the connection to it, refused an operation.

    Attributes:
        number: Error number of MySQL or of the operating system; 0 = none (a timeout).
        problem: Message for people; never contains a password.
        completed: Rows of the statements before the refused one, if several were sent in one round trip.
    """

    endpoint: str
    number: int
    problem: str
    completed: list[Sequence[Row]] = field(default_factory=list, repr=False)

    def __post_init__(self) -> None:
        self.problem = self.problem[:_MAX_PROBLEM]

    def __str__(self) -> str:
        return f"{self.endpoint}: {self.problem}" + (f" ({self.number})" if self.number else "")


class AccessDenied(MysqlError):
    """The server refused the account."""


class KeyRefused(AccessDenied):
    """The server requested the password with a key that is not pinned, and did not get it."""


class DowngradeRefused(KeyRefused):
    """The server has a pinned certificate, but no longer offers TLS."""


class PrivilegeMissing(MysqlError):
    """The account lacks a privilege for a statement."""


class ServerUnreachable(MysqlError):
    """No connection could be established: refused, no route, or unknown host."""


class ServerTimeout(MysqlError):
    """There was no response in time to a connection attempt or a statement, which may have taken effect."""


class ConnectionLost(MysqlError):
    """The connection ended; whether a running statement took effect is unknown."""


class StatementFailed(MysqlError):
    """The server refused a statement, or the connection for a reason other than the account."""


class InvalidResponse(StatementFailed):
    """The server sent an invalid response; the connection was closed."""


class ResultTooLong(InvalidResponse):
    """The result of a statement has too many rows; the connection was closed."""


class NotMysql(StatementFailed):
    """The program at the endpoint does not speak the MySQL protocol."""


def translated(error: Exception, endpoint: str, *, aborted: bool) -> MysqlError:
    """Return the error for an exception of PyMySQL or the socket; `aborted`: there was no response in time."""
    if not isinstance(error, pymysql.MySQLError):
        if isinstance(error, OSError):
            return os_error(error, endpoint)
        return StatementFailed(endpoint, 0, f"{type(error).__name__} in the client")
    number, problem = _facts(error)
    cause = getattr(error, "original_exception", None) or error.__context__
    if isinstance(cause, TimeoutError) or aborted:
        return ServerTimeout(endpoint, 0, "no answer in time")
    if number in _UNREACHABLE and isinstance(cause, ConnectionError):
        return ConnectionLost(endpoint, cause.errno or number, "the connection ended in the handshake")
    if number == TLS_REQUIRED:
        problem = 'the server accepts only TLS: remove mysql.tls = "off" from the configuration of primacy'
    return error_kind(number)(endpoint, number, problem)


def os_error(error: OSError, endpoint: str) -> MysqlError:
    """Return the error for a connection to `endpoint` that could not be opened."""
    if isinstance(error, TimeoutError):
        return ServerTimeout(endpoint, 0, str(error) or "connection timed out")
    if isinstance(error, ConnectionResetError):  # It was accepted, and reset before this process had noticed that.
        return ConnectionLost(endpoint, error.errno or 0, "the connection ended in the handshake")
    if isinstance(error, socket.gaierror):  # The resolver has its own negative numbers: use the wording of MySQL.
        return ServerUnreachable(endpoint, UNKNOWN_HOST, f"unknown host name: {error.strerror}")
    return ServerUnreachable(endpoint, error.errno or 0, error.strerror or str(error))


def _facts(error: pymysql.MySQLError) -> tuple[int, str]:
    number = error.args[0] if error.args and isinstance(error.args[0], int) else 0
    if isinstance(error, pymysql.InterfaceError):  # PyMySQL's error for a closed connection.
        return 2006, "the connection is closed"
    return number, str(error.args[1]) if len(error.args) > 1 else str(error)


def error_kind(number: int) -> type[MysqlError]:
    """Return the class of errors with a number."""
    for numbers, kind in (
        (_ACCESS_DENIED, AccessDenied),
        ({KEY_REFUSED}, KeyRefused),
        (_PRIVILEGE_MISSING, PrivilegeMissing),
        (_UNREACHABLE, ServerUnreachable),
        (_LOST, ConnectionLost),
        ({TOO_LONG}, InvalidResponse),
    ):
        if number in numbers:
            return kind
    return StatementFailed
