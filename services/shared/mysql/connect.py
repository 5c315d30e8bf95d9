"""Connection to a MySQL or MariaDB server, with deadlines, a shared TLS context and its own exceptions.

No exception of PyMySQL leaves this module, and no error message contains a password.
"""

import select
import socket
import ssl
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache, partial
from typing import Final, NamedTuple, Protocol, Self

import pymysql
from pymysql.constants import CLIENT, COMMAND

from services.shared.mysql.client import CertificateUntrusted, Client, LoginUnanswered, NoCommonTls
from services.shared.mysql.dialect import Dialect, flavor_of
from services.shared.mysql.errors import (
    UNKNOWN_HOST,
    AccessDenied,
    ConnectionLost,
    DowngradeRefused,
    InvalidResponse,
    KeyRefused,
    MysqlError,
    NotMysql,
    ResultTooLong,
    ServerTimeout,
    ServerUnreachable,
    StatementFailed,
    error_kind,
    os_error,
    translated,
)
from services.shared.mysql.login_attempts import Login, LoginAttempts
from services.shared.mysql.pins import NO_KEY, TLS_WITHDRAWN, may_grow, requires_tls
from services.shared.mysql.results import (
    RECEIVE_SIZE,
    Columns,
    LazyRows,
    ResultReader,
    ResultsBroken,
    Row,
    StatementRefused,
    TooManyRows,
    sparing,
)
from services.shared.mysql.tcp import ADDRESSES
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.system import new_uuid
from services.shared.topology.channel import TLS_REQUIRED
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

_MAX_COMMAND: Final = 0xFFFFFE
_SHORTER: Final = 32
"""Number of bytes by which a response may be shorter than the previous one before the event loop is notified late:
numbers may have fewer digits. A result with its column descriptions is longer, so there is no notification before
the last result arrives."""
_IDLE_LIMIT_S: Final = 3600
"""Longer than any pause between statements, so that the server never closes an idle connection."""
_WRONG_PASSWORD: Final = 1045
_HANDSHAKES: Final = 2
"""One failed handshake does not show that a server lacks TLS: it also ends one for which this process was too slow."""
_TLS_RETRY_S: Final = 600.0
"""How long logins leave out a TLS handshake that has failed, unless the server's version changes."""
_KEY_RETRY_S: Final = 3600.0
"""How long a refusal of a server's keys is repeated while its certificate and its pin stay the same."""
_SOCKET_OPTIONS: Final = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 5000),
)
"""TCP keepalive: a host that disappears is detected after about five seconds on an idle connection (two seconds,
then three probes, one second each), and as soon when sent data is not acknowledged. The defaults of Linux are
more than two hours and 15 minutes."""
_CLIENT_FAILURES: Final = (pymysql.MySQLError, OSError, ValueError, RuntimeError, struct.error, LookupError, TypeError)
"""Exceptions of PyMySQL; the last four occur when the server does not speak the MySQL protocol."""


Answer = Sequence[Row] | MysqlError
"""The rows of a statement, or its error."""


def rows_of(answers: Sequence[Answer]) -> list[Sequence[Row]]:
    """Return the rows of each answer, or raise the first error, with the rows before it in `completed`."""
    results: list[Sequence[Row]] = []
    for answer in answers:
        if isinstance(answer, MysqlError):
            answer.completed = results
            raise answer from None
        results.append(answer)
    return results


class AnswerPending(Exception):
    """The response is not complete yet, and the caller did not want to wait."""


class KeyPins(Protocol):
    """The keys that servers had at the first login; thread-safe."""

    def pin_of(self, server: InstanceKey) -> str:
        """Return the pin of a server, see `pins.py`; empty = none."""

    def note_keys(self, server: InstanceKey, certificate: str, rsa_key: str) -> None:
        """Pin the keys that a login has shown, as far as `with_keys` allows."""

    def verify(self, server: InstanceKey, fingerprint: str) -> str:
        """Return why a server with this key must not get the password, empty = it may; its first key is pinned."""


class _RefusedKey(NamedTuple):
    """A login that was broken off, with the pin and the certificate of that time; `end_s` is monotonic."""

    error: MysqlError
    pin: str
    certificate: str
    end_s: float


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """Options that are the same for many servers.

    Attributes:
        tls: TLS context shared by all connections, because creating one takes 15 ms of CPU time; None: no TLS.
        tls_required: With `tls`: refuse servers without TLS. Otherwise only those whose pin has a certificate.
        verified_only: Send the password itself only to verified servers; None: only to these and in private networks.
        server_key: RSA public key of the servers, PEM; empty: not known.
        channels_may_request_keys: Replicas may request the RSA key of a new source, to send the channel's password.
        connect_timeout: Longest time to connect, and for each packet of the handshake.
        max_address_age: While DNS is slow or unavailable, how long an address stays valid without a connection to it.
        read_timeout: Longest wait for each packet of a response.
        write_timeout: Longest wait while sending a statement.
        program_name: Shown in `performance_schema.session_connect_attrs`.
        statement_limit: For read-only sessions: the server cancels a statement that runs longer (MySQL: SELECT only) or
            waits a second for a lock, and times are in UTC. None: no such limits, and the server's time zone.
        server_defaults: For operators' statements: use the server's time zone and SQL mode.
        multi_statements: The server accepts several statements in one command, as `ask` and `read_each` send them. Only
            for read-only sessions: elsewhere an injected statement must be refused.
        admin_port: Connect to this port of the server's host; 0: to that of its endpoint.
        read_password: Returns the current password; None: it never changes.
        read_tls: Returns the current TLS context; None: it never changes.
        pins: Checks the keys that unverified servers supply; None: any key is accepted.
        accepted_passwords: The last two passwords with which a login succeeded on any server, the newer one last.
        attempts: The logins that servers have not answered yet.
        failed_handshakes: The version of each server whose optional TLS has failed, and the monotonic time of that.
        refused_keys: The servers whose last login has ended with a key that is not pinned.
    """

    user: str
    password: str = field(repr=False)
    tls: ssl.SSLContext | None = None
    tls_required: bool = True
    verified_only: bool | None = None
    server_key: bytes = field(default=b"", repr=False)
    channels_may_request_keys: bool = True
    connect_timeout: timedelta = timedelta(seconds=1)
    read_timeout: timedelta = timedelta(seconds=1)
    write_timeout: timedelta = timedelta(seconds=1)
    program_name: str = "primacy"
    max_address_age: timedelta = timedelta(minutes=3)
    statement_limit: timedelta | None = None
    server_defaults: bool = False
    multi_statements: bool = False
    admin_port: int = 0
    read_password: Callable[[], str] | None = field(default=None, compare=False)
    read_tls: Callable[[], ssl.SSLContext] | None = field(default=None, compare=False)
    pins: KeyPins | None = field(default=None, compare=False)
    accepted_passwords: list[str] = field(default_factory=list, compare=False, repr=False)
    attempts: LoginAttempts = field(default_factory=LoginAttempts, compare=False, repr=False)
    failed_handshakes: dict[InstanceKey, tuple[str, float]] = field(default_factory=dict, compare=False, repr=False)
    refused_keys: dict[InstanceKey, _RefusedKey] = field(default_factory=dict, compare=False, repr=False)

    def current_password(self) -> str:
        """Return the password for a new login."""
        return self.password if self.read_password is None else self.read_password()


_SET_NAMES: Final = "SET NAMES utf8mb4"
_SELECT_HIDES_THREADS: Final = (
    "SELECT NOT (@@performance_schema AND @@performance_schema_max_thread_instances) AS hides_threads"
)
_AUTOCOMMIT: Final = "autocommit = 1"
"""Always sent: MySQL's handshake reports autocommit whatever the server's default is, and `init_connect` runs later.

Without it, the first read opens a transaction. Later reads see its snapshot, and `SET GLOBAL read_only` fails (1192).
"""
_OWN: Final = (
    "sql_mode = 0",  # Under MariaDB's EMPTY_STRING_IS_NULL, '' is NULL, which is refused.
    "sql_select_limit = 18446744073709551615",
    "sql_big_selects = 1",
    "sql_safe_updates = 0",
    "sql_quote_show_create = 1",
    "completion_type = 'NO_CHAIN'",
)
"""Overrides the server defaults that would refuse our statements, or change their meaning or their results.

Passwords with a backslash are quoted for this SQL mode; with `NO_BACKSLASH_ESCAPES` a different password would be
stored.
"""


def session_statement(version: str, settings: ConnectionSettings) -> str:
    """Return the statement that initialises a session; empty for a session that only tests a login.

    Ages are differences between `NOW()` and `TIMESTAMP` columns, which would jump by an hour in a time zone with
    daylight saving time.

    Args:
        version: Server version from the handshake.
    """
    own = () if settings.server_defaults else _OWN
    if settings.statement_limit is None and not own:
        return ""
    seconds = settings.statement_limit.total_seconds() if settings.statement_limit is not None else 0  # 0 = no limit
    mariadb = flavor_of(version, "") is Flavor.MARIADB
    limit = f"max_statement_time = {seconds:.3f}" if mariadb else f"max_execution_time = {seconds * 1000:.0f}"
    waits = f"wait_timeout = {_IDLE_LIMIT_S}"
    if settings.statement_limit is None:
        return "SET SESSION " + ", ".join((_AUTOCOMMIT, *own, waits, limit))
    zone = ("time_zone = '+00:00'",) if own else ()
    return "SET SESSION " + ", ".join((_AUTOCOMMIT, *zone, *own, waits, "lock_wait_timeout = 1", limit))


class MysqlConnection:
    """A connection in autocommit mode, used by one thread at a time; any thread may call `abort`.

    Create it, then call `open`, so that another thread can abort a connection attempt that hangs.
    """

    def __init__(self, key: InstanceKey, settings: ConnectionSettings) -> None:
        self.key = key
        self._settings = settings
        self._socket: socket.socket | None = None
        self._aborted = False
        self._link: Client | None = None
        self._hides_threads = False
        self._certificate = ""  # That of the last handshake with TLS, also if its login has failed.
        self.password = ""
        """The password of the last login."""
        self._asked: tuple[str, ...] = ()  # Statements sent by `ask`, until their response was read.
        self._received = b""  # The response so far.
        self._lengths: dict[tuple[str, ...], int] = {}  # Size of the last response to the same statements.
        self._least = 1  # Number of bytes that must have arrived before the event loop is notified.
        self.peer = ""
        """Address of the server; empty until the connection is open."""
        self.progress = 0
        """Grows with each complete response of `read_each`, and with each part of a long one."""
        self._received_bytes = 0  # Since the last such part.

    @classmethod
    def connect(cls, key: InstanceKey, settings: ConnectionSettings) -> Self:
        """Create and open a connection; see `open`."""
        connection = cls(key, settings)
        connection.open()
        return connection

    def open(self) -> None:
        """Connect and log in.

        A stopped or delayed replica has not applied the `ALTER USER` of a rotation, so it gets the previous password
        too. This begins once any server has accepted the new one: a wrong password file must not go unnoticed.

        Raises:
            ServerUnreachable, ServerTimeout, AccessDenied, ConnectionLost, StatementFailed: See their descriptions.
        """
        password, accepted = self._settings.current_password(), self._settings.accepted_passwords
        try:
            self._log_in(password)
        except AccessDenied:
            if accepted[1:] != [password]:
                raise
            self._log_in(accepted[0])
        else:
            accepted[:] = [*(other for other in tuple(accepted) if other != password), password][-2:]

    def _log_in(self, password: str) -> None:
        settings, login = self._settings, Login(self.key, self._settings.user, password)
        settings.attempts.await_turn(login, settings.read_timeout.total_seconds() / 2, lambda: self._aborted)
        self._repeat_key_refusal()
        self.password = password
        try:
            self._open_best_transport(password)
        except LoginUnanswered as unanswered:
            raise settings.attempts.keep_unanswered(login, unanswered.connection) from None
        except KeyRefused as refusal:
            if self._pin:
                end_s = monotonic_s() + _KEY_RETRY_S
                settings.refused_keys[self.key] = _RefusedKey(replace(refusal), self._pin, self._certificate, end_s)
            raise
        except AccessDenied as refusal:
            settings.attempts.note_refusal(login, refusal)
            raise
        settings.attempts.note_success(login)
        if self._has_offered_tls and not self.is_encrypted:
            self.quit()
            problem = (
                "the server no longer offers TLS, so it gets no statement; give it a certificate, or if it is meant to"
                f" have none, run `primacy server key delete {self.key}`"
            )
            raise DowngradeRefused(str(self.key), TLS_WITHDRAWN, problem)

    def _repeat_key_refusal(self) -> None:
        """Raise `KeyRefused` again if nothing has changed since the last login of this process.

        A refusal breaks off the handshake, and after 100 of these in a row, MySQL blocks the host (error 1129). So the
        certificate is read with a complete login instead, without a password. It names a random user, because failed
        logins may lock or delay an account.
        """
        settings = self._settings
        refused = settings.refused_keys.pop(self.key, None)
        if refused is None or refused.pin != self._pin or refused.end_s < monotonic_s():
            return
        self._certificate = ""
        self._settings = replace(settings, user=f"primacy_{new_uuid().hex[:16]}", pins=None, verified_only=False)
        try:
            self._open_session("", with_tls=bool(refused.certificate), only_logs_in=True)
            self.quit()
        except AccessDenied, StatementFailed, NoCommonTls:
            pass
        except LoginUnanswered as unanswered:
            unanswered.connection.close()
        finally:
            self._settings = settings
        if self._certificate == refused.certificate:
            settings.refused_keys[self.key] = refused
            raise replace(refused.error)

    @property
    def _pin(self) -> str:
        return "" if self._settings.pins is None else self._settings.pins.pin_of(self.key)

    @property
    def _has_offered_tls(self) -> bool:
        return self._settings.tls is not None and requires_tls(self._pin)

    @property
    def has_pinned_key(self) -> bool:
        return self._pin not in ("", NO_KEY)

    @property
    def has_known_certificate(self) -> bool:
        """Whether the session has TLS with a certificate that is verified or pinned, or that nothing checks."""
        settings = self._settings
        if self._link is None or not self._link.is_encrypted:
            return False
        if settings.pins is None or self._link.ctx.verify_mode:
            return True
        return not settings.pins.verify(self.key, self._link.certificate)

    def _open_best_transport(self, password: str) -> None:
        """Log in with TLS if the settings and the server allow it, and otherwise without."""
        failures = self._settings.failed_handshakes
        version, failure_s = failures.get(self.key, ("", 0.0))
        if version and monotonic_s() < failure_s + _TLS_RETRY_S and not self._has_offered_tls:
            with suppress(StatementFailed):  # It may have been upgraded since, and may now require TLS.
                self._open_session(password, with_tls=False)
            if self.server_version == version:
                return
            self.quit()
        failures.pop(self.key, None)
        for _ in range(_HANDSHAKES):
            try:
                self._open_session(password, with_tls=self._settings.tls is not None)
            except CertificateUntrusted:
                self._open_after_rsa_login(password)
            except NoCommonTls:
                continue
            return
        self._open_session(password, with_tls=False)
        failures[self.key] = self.server_version, monotonic_s()

    def _open_after_rsa_login(self, password: str) -> None:
        """Log in with TLS to a MySQL server whose certificate must not get the password.

        Example: the certificate was renewed, and a restart has emptied the cache of `caching_sha2_password`. A login
        without TLS sends the password encrypted with the pinned RSA key, and no statement. That fills the cache, so
        the next login with TLS only answers a challenge. The cache is also filled if the server or the account requires
        TLS, because MySQL checks that after the password.
        """
        refusal: MysqlError = ConnectionLost(str(self.key), 2013, "the server keeps asking for the password")
        try:
            self._open_session(password, with_tls=False, only_logs_in=True)
            self.quit()
        except MysqlError as error:
            if error.number not in (TLS_REQUIRED, _WRONG_PASSWORD):
                raise
            refusal = error
        try:
            self._open_session(password, with_tls=True)
        except CertificateUntrusted, NoCommonTls:
            raise refusal from None

    def _open_session(self, password: str, *, with_tls: bool, only_logs_in: bool = False) -> None:
        limit = self._settings.connect_timeout.total_seconds()
        target = self.key._replace(port=self._settings.admin_port or self.key.port)
        try:
            self._socket, expected = ADDRESSES.connect(target, limit, self._settings.max_address_age.total_seconds())
        except OSError as error:
            raise os_error(error, str(self.key)) from None
        with suppress(OSError):
            self.peer = str(self._socket.getpeername()[0])
        if self._aborted:
            self.close()
            raise ServerTimeout(str(self.key), 0, "connection timed out")
        for option in _SOCKET_OPTIONS:
            self._socket.setsockopt(*option)
        try:
            self._link = self._make_link(password, with_tls=with_tls)
            try:
                self._link.connect(self._socket)
            finally:
                self._certificate = self._link.certificate or self._certificate
            if self._aborted:
                raise TimeoutError
            if only_logs_in:
                return
            self._set_up(self._link)
            if expected is not None:
                self._require_identity(expected)
            self._pin_keys(self._link)
        except LoginUnanswered:
            self._link = self._socket = None
            raise
        except NoCommonTls, CertificateUntrusted:
            self.close()
            raise
        except _CLIENT_FAILURES as error:
            greeted = bool(getattr(self._link, "server_version", ""))
            self.close()
            raise (self._no_mysql() if _is_no_mysql(error, greeted=greeted) else self._translated(error)) from None

    def _pin_keys(self, link: Client) -> None:
        """Pin keys that this login did not need. The first one that does may already reach another server."""
        pins = self._settings.pins
        if pins is None or self._settings.verified_only:
            return
        pin = pins.pin_of(self.key)
        if not pin or (link.is_encrypted and may_grow(pin)):
            pins.note_keys(self.key, link.certificate, link.read_rsa_key())

    def _require_identity(self, expected: Instance) -> None:
        """Close a connection to a stored address and raise `ServerUnreachable`, if another server has that address."""
        assert self._link is not None
        # MariaDB has no server UUID, and the servers of different clusters often have equal server IDs.
        is_mariadb = flavor_of(self.server_version, "") is Flavor.MARIADB
        identity = "CONCAT(@@server_id, '@', @@hostname)" if is_mariadb else "@@server_uuid"
        wanted = f"{expected.server_id}@{expected.hostname}" if is_mariadb else expected.server_uuid
        self._link.send_commands(_command(f"SELECT {identity} AS identity"))
        is_expected = [str(row.get("identity")).lower() for row in self._link.read_rows()] == [wanted.lower()]
        ADDRESSES.note_identity(self.key, is_expected=is_expected)
        if not is_expected:
            self.close()
            problem = f"DNS is unavailable, and another server responds at its last address {self.peer}"
            raise ServerUnreachable(str(self.key), UNKNOWN_HOST, problem)

    def _set_up(self, link: Client) -> None:
        """Initialise the session, and read what the handshake does not show of the dialect, in one round trip."""
        statements = [_SET_NAMES]
        if settings := session_statement(self.server_version, self._settings):
            is_mysql = flavor_of(self.server_version, "") is Flavor.MYSQL
            statements += (settings, _SELECT_HIDES_THREADS) if is_mysql else (settings,)
        link.send_commands(b"".join(map(_command, statements)))
        rows = [row for _ in statements for row in link.read_rows()]
        self._hides_threads = any(row.get("hides_threads") == 1 for row in rows)

    def _no_mysql(self) -> NotMysql:
        return NotMysql(str(self.key), 0, "the program at this endpoint does not speak the MySQL protocol")

    def _make_link(self, password: str, *, with_tls: bool) -> Client:
        settings = self._settings
        # After a refusal, a delay is most likely the next one. A probe must report that before its own deadline.
        was_refused = settings.attempts.was_refused(Login(self.key, settings.user, password))
        return Client(
            verified_only=settings.verified_only,
            tls_required=settings.tls_required,
            verify_key=lambda fingerprint: settings.pins.verify(self.key, fingerprint) if settings.pins else "",
            login_timeout_s=settings.read_timeout.total_seconds() / (2 if was_refused else 1),
            is_aborted=lambda: self._aborted,
            server_public_key=settings.server_key or None,
            host=self.key.host,
            port=self.key.port,
            user=settings.user,
            password=password.encode(),
            charset="utf8mb4",
            connect_timeout=settings.connect_timeout.total_seconds(),
            read_timeout=settings.read_timeout.total_seconds(),
            write_timeout=settings.write_timeout.total_seconds(),
            ssl=settings.tls if settings.read_tls is None else settings.read_tls(),
            ssl_disabled=not with_tls,
            client_flag=CLIENT.MULTI_STATEMENTS if settings.multi_statements else 0,
            program_name=settings.program_name,
            autocommit=None,  # `session_statement` sets it without a further round trip.
            defer_connect=True,
        )

    def query(self, sql: str) -> Sequence[Row]:
        """Run one statement and return its rows, by column name; empty for a statement without a result.

        Raises:
            PrivilegeMissing, AccessDenied, StatementFailed: The server refused the statement; the connection is still
                usable.
            ServerTimeout, ConnectionLost: The connection is closed.
        """
        return self.query_each(sql)[0]

    def query_each(self, *statements: str) -> list[Sequence[Row]]:
        """Run statements in one round trip; return the rows of each.

        Each statement is a separate command: if one fails, the later ones still run.

        Raises:
            The same errors as `query`, for the first statement that fails; the rows of the earlier ones are in the
                error's `completed`.
        """
        return rows_of(self.answer_each(*statements))

    def answer_each(self, *statements: str) -> list[Answer]:
        """Run statements as `query_each` does; return the answers, up to an error that closes the connection.

        Raises:
            MysqlError: They could not be sent.
        """
        if self._link is None:
            raise ConnectionLost(str(self.key), 2006, "the connection is closed")
        answers: list[Answer] = []
        try:
            self._link.send_commands(b"".join(map(_command, statements)))
            for _ in statements:
                try:
                    answers.append(self._link.read_rows())
                except _CLIENT_FAILURES as error:
                    answers.append(translated := self._translated(error))
                    if (
                        isinstance(translated, ServerTimeout | ConnectionLost | InvalidResponse)
                        or not translated.number
                    ):
                        self.close()  # What comes next is no answer to the next statement.
                        break
        except _CLIENT_FAILURES as error:
            self.close()
            raise self._translated(error) from None
        return answers

    def binary_log(self, file: str, position: int = 4) -> Iterator[bytes]:
        """Yield the events from a position in a file to the end of the binary log, then close; errors as in `query`."""
        # A server sends checksums and MariaDB's GTID events only to a client that declares support for them.
        self.query(
            "SET @master_binlog_checksum = 'NONE', @source_binlog_checksum = 'NONE', @mariadb_slave_capability = 4"
        )
        assert self._link is not None
        try:
            yield from self._link.binary_log(file, position)
        except _CLIENT_FAILURES as error:
            raise self._translated(error) from None
        finally:
            self.close()

    def ask(self, *statements: str) -> bool:
        """Send statements for the next `read_each` without waiting; return whether they were sent.

        The event loop is notified when the response is as long as the last one, not for each result. It may not be
        notified of a shorter response, so the caller must also check after a while.
        """
        current: socket.socket | None = getattr(self._link, "_sock", None)
        if current is None:
            return False
        packet = _query_packet(statements)
        try:
            if current.gettimeout() != 0:
                current.settimeout(0)
            self._set_low_water_mark(current, self._lengths.get(statements, 0) - _SHORTER)
            # An unread response would be mixed up with the new one.
            sent = not self._asked and current.send(packet) == len(packet)
        except OSError:
            sent = False
        if sent:
            self._asked, self._received = statements, b""
        else:
            self.close()  # It is unknown how much of the packet the server has received.
        return sent

    def _recv(self, current: socket.socket) -> bytes:
        received = current.recv(RECEIVE_SIZE)
        parts, self._received_bytes = divmod(self._received_bytes + len(received), RECEIVE_SIZE)
        self.progress += parts
        return received

    @property
    def is_unanswered(self) -> bool:
        """Whether no part of the response to `ask` has arrived."""
        return bool(self._asked) and not self._received

    def peek(self, columns: Columns, before: Sequence[LazyRows | None]) -> list[LazyRows] | None:
        """Return the response to `ask` without waiting, and leave it for `read_each` or `discard`.

        None: it is an error, which `read_each` will raise, or too long to be read again with each part that arrives.

        Raises:
            AnswerPending: It is incomplete.
        """
        if (current := self._current_socket()) is None:
            return None
        reader = ResultReader(sparing(current.recv), columns, self._received)
        try:
            return reader.read(self._asked, before)
        except BlockingIOError, ssl.SSLWantReadError:
            if len(reader.received) > RECEIVE_SIZE:
                return None
            self._set_low_water_mark(current, 1)
            raise AnswerPending from None
        except (StatementRefused, ResultsBroken, *_CLIENT_FAILURES):
            return None
        finally:
            self._received = reader.received

    def discard(self) -> None:
        """Drop the response that `peek` has returned."""
        self._lengths[self._asked] = len(self._received)
        self._asked, self._received = (), b""

    def read_each(
        self, columns: Columns, *statements: str, before: Sequence[LazyRows | None] = (), wait: bool = True
    ) -> list[LazyRows]:
        """Run statements in one round trip like `query_each`, optimised for repeated statements.

        Values of integer columns are integers, all others are text; see `results`.

        Args:
            columns: Known column descriptions, shared by all connections.
            *statements: Read-only statements; those sent by `ask` are not sent again.
            before: See `ResultReader.read`.
            wait: Wait for missing parts of the response.

        Raises:
            AnswerPending: The response is incomplete, or the statements were not sent. As `query_each`.
        """
        current: socket.socket | None = getattr(self._link, "_sock", None)
        if current is None:
            raise ConnectionLost(str(self.key), 2006, "the connection is closed")
        asked, self._asked = self._asked, ()
        if asked and asked != statements:
            self.close()
            raise ConnectionLost(str(self.key), 2014, "there is an unread response to other statements")
        if not asked and not wait:
            raise AnswerPending
        receive = partial(self._recv, current) if wait else sparing(current.recv)
        reader = ResultReader(receive, columns, self._received)
        self._received = b""
        try:
            if wait:
                self._limit_waits(current)
                self._set_low_water_mark(current, 1)
            if not asked:
                current.sendall(_query_packet(statements))
            results = reader.read(statements, before)
            if asked:
                self._lengths[asked] = len(reader.received)
            self.progress += 1
            return results
        except BlockingIOError, ssl.SSLWantReadError:
            self._asked, self._received = asked, reader.received
            # The response may be shorter than the last one: notify of every further byte.
            self._set_low_water_mark(current, 1)
            raise AnswerPending from None
        except StatementRefused as refusal:
            refused = error_kind(refusal.number)(str(self.key), refusal.number, refusal.text)
            refused.completed = list(refusal.completed)
            if isinstance(refused, ConnectionLost):
                self.close()
            raise refused from None
        except TooManyRows as error:
            self.close()
            raise ResultTooLong(str(self.key), 0, str(error), list(error.completed)) from None
        except ResultsBroken as error:
            self.close()
            raise InvalidResponse(str(self.key), 0, str(error)) from None
        except TimeoutError:
            self.close()
            raise ServerTimeout(str(self.key), 0, "no answer in time") from None
        except ConnectionError as error:
            self.close()
            kind = ServerTimeout if self._aborted else ConnectionLost
            raise kind(str(self.key), 2013, str(error)) from None
        except _CLIENT_FAILURES as error:
            translated = self._translated(error)
            self.close()
            raise translated from None

    def _limit_waits(self, current: socket.socket) -> None:
        """Apply the read timeout to the socket; makes a system call only when the value changes."""
        limit: float = self._link._read_timeout  # type: ignore[union-attr]
        if current.gettimeout() != limit:
            current.settimeout(limit)

    def _set_low_water_mark(self, current: socket.socket, least: int) -> None:
        """Set how many received bytes wake the event loop; makes a system call only if the value changes."""
        if self._least != (least := max(least, 1)):
            current.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, least)
            self._least = least

    def set_read_timeout(self, timeout: timedelta) -> None:
        """Change the longest wait for each packet of later responses."""
        if self._link is not None:
            self._link._read_timeout = timeout.total_seconds()

    def pending_error(self) -> int:
        """Return and clear the operating system's error for an idle connection that has ended; 0 = none."""
        current = self._current_socket()
        return 0 if current is None else current.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)

    def has_unread(self) -> bool:
        """Return whether there is unexpected data from the server; never waits."""
        current = self._current_socket()
        with suppress(OSError):
            # The plain call is right for TLS, too: only the presence of data matters.
            return current is not None and bool(socket.socket.recv(current, 1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
        return False

    def has_ended(self) -> bool:
        """Return whether the server has closed the idle connection; never waits."""
        descriptor = self.fileno()
        if descriptor < 0:
            return True
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        return bool(poll.poll(0))

    def fileno(self) -> int:
        """Return the file descriptor, for an event loop to watch while no statement is running; -1 = closed."""
        current = self._current_socket()
        return -1 if current is None else current.fileno()

    def _current_socket(self) -> socket.socket | None:
        """Return the socket in use; with TLS, it is the one that PyMySQL wrapped around ours."""
        wrapped: socket.socket | None = getattr(self._link, "_sock", None)
        return self._socket if wrapped is None else wrapped

    @property
    def connection_id(self) -> int:
        """The server's id of this session; 0 = closed."""
        return 0 if self._link is None else int(self._link.thread_id())

    @property
    def server_version(self) -> str:
        """Server version from the handshake; empty = closed."""
        return "" if self._link is None else str(self._link.get_server_info())

    @property
    def is_encrypted(self) -> bool:
        return self._link is not None and self._link.is_encrypted

    @property
    def lacks_tls(self) -> bool:
        """Whether the session has no TLS, although the settings ask for it."""
        return self._settings.tls is not None and not self.is_encrypted

    @property
    def dialect(self) -> Dialect:
        """The dialect of the open session; raises `ValueError` for an invalid server version."""
        return replace(Dialect.of_session(self.server_version), hides_threads=self._hides_threads)

    @property
    def is_open(self) -> bool:
        return self._link is not None and bool(self._link.open)

    def abort(self) -> None:
        """Abort whatever runs on this connection, from any thread; the waiting thread gets `ConnectionLost`."""
        self._aborted = True
        current, link = self._current_socket(), self._link
        if current is not None and not (link is not None and link.is_logging_in):
            with suppress(OSError):
                # The descriptor stays open until its own thread closes it, so that no other file can get its number.
                socket.socket.shutdown(current, socket.SHUT_RDWR)

    def quit(self) -> None:
        """Send COM_QUIT, so that the server does not count an aborted client, and close; never waits for a response."""
        if self._link is not None and self.is_open:
            with suppress(pymysql.MySQLError, OSError):
                self._link.close()
        self.close()

    def close(self) -> None:
        """Close without notifying the server; has no effect if it is already closed."""
        link, self._link = self._link, None
        if link is not None:
            link._force_close()
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _translated(self, error: Exception) -> MysqlError:
        return translated(error, str(self.key), aborted=self._aborted)


@lru_cache(maxsize=512)
def _query_packet(statements: tuple[str, ...]) -> bytes:
    """Return the packet that sends read-only statements in one round trip."""
    return _command("; ".join(statements))


def _command(statement: str) -> bytes:
    """Return the packet that runs a statement ("MySQL Source Code Documentation", COM_QUERY)."""
    command = bytes([COMMAND.COM_QUERY]) + statement.encode()
    if len(command) > _MAX_COMMAND:
        raise ValueError(f"statements of {len(command)} bytes do not fit into a packet")
    return len(command).to_bytes(3, "little") + b"\0" + command


def _is_no_mysql(error: Exception, *, greeted: bool) -> bool:
    """Return whether PyMySQL could not parse the data, as opposed to an error sent by the server."""
    if isinstance(error, pymysql.InternalError):
        return not greeted and not (error.args and isinstance(error.args[0], int) and error.args[0] > 0)
    return not isinstance(error, pymysql.MySQLError | OSError)
