"""PyMySQL's connection, hardened against hostile or broken servers.

A server may be compromised, or another program may have taken its address. PyMySQL itself would let it switch to
`mysql_clear_password`, and would read responses of any size.
"""

import ipaddress
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, cast

import pymysql
from pymysql.constants import CLIENT, COMMAND
from pymysql.protocol import FieldDescriptorPacket, MysqlPacket

from services.shared.mysql.pins import KEY_REFUSED, NO_KEY, hash_certificate, hash_rsa_key
from services.shared.mysql.results import MAX_ANSWER, MAX_COLUMNS

_Connection: Any = pymysql.Connection  # The type stubs lack the overridden members.
_MySQLResult: Any = pymysql.connections.MySQLResult

TOO_LONG: Final = 2020
"""MySQL's error number for a response that exceeds the client's limit."""
MAX_EVENT: Final = 128 << 20
"""Limit for an event of a binary log: both images of a row that fills MySQL's default `max_allowed_packet`."""

_LOST: Final = 2013
_REST_S: Final = 2.0
"""Time limit from the first to the last byte of a response, unless its timeout is longer: a server that sends one
byte now and then would block a thread forever. The longest answer takes a tenth of that."""

_NATIVE: Final = "mysql_native_password"
_SHA2: Final = "caching_sha2_password"
_METHODS: Final = frozenset({_NATIVE, _SHA2, "client_ed25519"})
"""Challenge-response methods: the server does not learn the password from the response."""
_NOT_LOADED: Final = 2059
_NOT_SECURE: Final = 2061
_NOT_VERIFIED: Final = (
    "the server requests the password in clear text, and its identity is not verified: set mysql.tls_ca_file, "
    "mysql.server_key_file, or mysql.verified_only = false"
)
_ABORT_POLL_S: Final = 0.02
_WANT_KEY: Final = b"\x02"
"""`caching_sha2_password`: the client requests the public key for encrypting the password."""
_SHOW_KEY: Final = "SHOW GLOBAL STATUS LIKE 'Caching_sha2_password_rsa_public_key'"


class NoCommonTls(Exception):
    """The server offers optional TLS, but only old versions or ciphers, as MySQL 5.7 does up to 5.7.27."""


class CertificateUntrusted(Exception):
    """The server needs the password itself, and may get it only encrypted with its RSA key, which excludes TLS."""


class LoginUnanswered(Exception):
    """The server has not answered a login in time. The caller owns `connection`, which is still open."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__()
        self.connection = connection


def may_be_unverified(address: str, *, verified_only: bool | None) -> bool:
    """Return whether a server may get the password without a proof of its identity; `verified_only` as in `Client`."""
    if verified_only is not None:
        return not verified_only
    return not ipaddress.ip_address(address.partition("%")[0]).is_global


_MAX_DESCRIPTION: Final = 1024
_known_description: Final = lru_cache(maxsize=1024)(FieldDescriptorPacket)


def _description(packet: bytes, encoding: str) -> Any:
    """Return a column from its description; cached, because responses mostly consist of known ones."""
    return (_known_description if len(packet) <= _MAX_DESCRIPTION else FieldDescriptorPacket)(packet, encoding)


class _Result(_MySQLResult):  # type: ignore[misc]
    """A result in which bytes that are not UTF-8 are replaced: servers pass on names and error texts unchecked."""

    def _read_row_from_packet(self, packet: Any) -> tuple[Any, ...]:
        row = []
        for encoding, converter in self.converters:
            value = packet.read_length_coded_string()
            if value is not None and encoding is not None:
                value = value.decode(encoding, errors="replace")
            row.append(value if value is None or converter is None else converter(value))
        return tuple(row)


class Client(_Connection):  # type: ignore[misc]
    """A connection that answers challenges, and sends the password itself only to trusted servers.

    `caching_sha2_password` needs the password itself when the server does not have it in its cache, for example after a
    restart.
    """

    ctx: Any
    _sock: Any
    _result: Any
    _ssl_required: bool
    _auth_plugin_name: str
    _next_seq_id: int
    _read_timeout: float

    def __init__(
        self,
        *,
        verified_only: bool | None,
        tls_required: bool,
        verify_key: Callable[[str], str],
        login_timeout_s: float,
        is_aborted: Callable[[], bool],
        **options: Any,
    ) -> None:
        """Create a connection; `connect` opens it.

        Args:
            verified_only: Send the password only to a server with a verified certificate, or whose key is given as
                `server_public_key`. False: accept a key that the server supplies. None: accept it in private networks.
            tls_required: If there is a TLS context, refuse servers without TLS.
            verify_key: Returns why a key that the server supplies is refused, by its fingerprint; empty = it is not.
            login_timeout_s: Longest wait for each answer to the login; then `connect` raises `LoginUnanswered`.
            is_aborted: Returns whether to end that wait early.
            **options: Options of PyMySQL.
        """
        self._verified_only = verified_only
        self._verify_key = verify_key
        self._key_requested = False
        self._uses_sha2 = False
        self._login_timeout_s = login_timeout_s
        self._is_aborted = is_aborted
        self.is_encrypted = False
        self.certificate = ""
        """The fingerprint of the server's certificate; empty without TLS."""
        self.is_logging_in = False
        """Whether the server may be checking the login. Then `is_aborted` ends a wait, and the socket stays open."""
        self._received = 0
        self._longest = MAX_ANSWER
        self._described = 0
        self._ends_s: float | None = None
        super().__init__(**options)
        self._ssl_required = self._ssl_required and tls_required
        # PyMySQL sets this flag again if the server offers TLS. MySQL without TLS refuses a login that has it.
        self.client_flag &= ~CLIENT.SSL
        if self.ssl:  # The handshake starts when `_sock` is the new socket, so that another thread can shut it down.
            wrap_socket = partial(self.ctx.wrap_socket, do_handshake_on_connect=False)
            self.ctx = SimpleNamespace(wrap_socket=wrap_socket, verify_mode=self.ctx.verify_mode)

    @property
    def _secure(self) -> bool:
        """Whether PyMySQL may send the password in clear text; it reads this only when it is about to."""
        if not self.is_encrypted or self.ctx.verify_mode:
            return self.is_encrypted
        refusal = self._verify_key(self.certificate) if self._may_be_unverified else _NOT_VERIFIED
        if refusal and not self._ssl_required:
            raise CertificateUntrusted
        if refusal:
            raise pymysql.OperationalError(KEY_REFUSED if self._may_be_unverified else _NOT_SECURE, refusal)
        return True

    @_secure.setter
    def _secure(self, encrypted: bool) -> None:
        self.is_encrypted = encrypted
        if encrypted:
            self._shake_hands()

    def _shake_hands(self) -> None:
        self.is_logging_in = False
        if self._is_aborted():
            raise TimeoutError
        try:
            self._sock.do_handshake()
        except ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError:
            raise ConnectionResetError from None
        except ssl.SSLError:
            if self._ssl_required or self.ctx.verify_mode:
                raise
            raise NoCommonTls from None
        self.certificate = hash_certificate(self._sock.getpeercert(binary_form=True) or b"")
        self.is_logging_in = True

    @property
    def server_public_key(self) -> bytes | None:
        """The key with which PyMySQL encrypts the password: the configured one, or one that the server supplies."""
        return self._public_key

    @server_public_key.setter
    def server_public_key(self, pem: bytes | None) -> None:
        if self._key_requested:
            self._require_key(hash_rsa_key(pem or b""))
        self._public_key = pem

    def _require_key(self, fingerprint: str) -> None:
        if refusal := self._verify_key(fingerprint):
            raise pymysql.OperationalError(KEY_REFUSED, refusal)

    def read_rsa_key(self) -> str:
        """Return the fingerprint of the key that would protect the password without TLS; only after the login."""
        if not self._uses_sha2:
            return NO_KEY
        self.query(_SHOW_KEY)
        pem = next((row[1] for row in self._result.rows or ()), "")
        return hash_rsa_key(str(pem).encode()) if pem else NO_KEY

    @property
    def _may_be_unverified(self) -> bool:
        return may_be_unverified(self._sock.getpeername()[0], verified_only=self._verified_only)

    def set_character_set(self, charset: str, collation: str | None = None) -> None:
        """Do nothing: `MysqlConnection.open` sends `SET NAMES` together with its other settings of the session."""

    def query(self, sql: Any, unbuffered: bool = False) -> int:
        """Run statements; see `pymysql.Connection.query`."""
        self._received, self._ends_s = 0, None
        return cast(int, super().query(sql, unbuffered))

    def send_commands(self, packets: bytes) -> None:
        """Send commands at once; `read_rows` reads the answer to each, one by one."""
        if not self.open:
            raise pymysql.InterfaceError(0, "")
        self._received = 0
        self._write_bytes(packets)

    def read_rows(self) -> list[dict[str, Any]]:
        """Return the rows of the next answer, columns by name; none for a statement without a result."""
        self._next_seq_id, self._ends_s = 1, None
        self._result = None
        result = _Result(self)
        result.read()
        self._result = result
        while self._result.has_next:
            self.next_result()  # Further results of a procedure are ignored.
        names = [column.name for column in result.fields] if result.rows is not None else []
        return [dict(zip(names, row, strict=True)) for row in result.rows or ()]

    def binary_log(self, file: str, position: int) -> Iterator[bytes]:
        """Yield the events from a position in a file to the current end of the binary log."""
        non_blocking, server_id = 1, 0  # Any other ID would disconnect the replica that has it.
        request = struct.pack("<IHI", position, non_blocking, server_id) + file.encode()
        self._execute_command(COMMAND.COM_BINLOG_DUMP, request)
        self._longest = MAX_EVENT
        while True:
            self._received, self._ends_s = 0, None
            packet = self._read_packet()
            if packet.is_eof_packet():
                return
            yield packet.get_all_data()[1:]

    def write_packet(self, payload: bytes) -> None:
        """Send a packet; a request for the key that encrypts the password is sent to trusted servers only."""
        if payload == _WANT_KEY and not self._may_be_unverified:
            raise pymysql.OperationalError(_NOT_SECURE, _NOT_VERIFIED)
        self._key_requested |= payload == _WANT_KEY
        super().write_packet(payload)

    def _request_authentication(self) -> None:
        if self._auth_plugin_name not in _METHODS:
            self._auth_plugin_name = _NATIVE  # The server then requests the authentication method of the account.
        self._uses_sha2 = self._auth_plugin_name == _SHA2
        self.is_logging_in = True
        try:
            super()._request_authentication()
        finally:
            self.is_logging_in = False

    def _process_auth(self, plugin_name: bytes, auth_packet: Any, handler: Any = None) -> Any:
        method = plugin_name.decode(errors="replace")
        if method not in _METHODS and self.password:
            raise pymysql.OperationalError(
                _NOT_LOADED, f"the server requests authentication by {method[:64]!r}, which could reveal the password"
            )
        self._uses_sha2 |= method == _SHA2
        return super()._process_auth(plugin_name, auth_packet, handler)

    def _read_packet(self, packet_type: Any = MysqlPacket) -> Any:
        if packet_type is not FieldDescriptorPacket:
            self._described = 0
            return super()._read_packet(packet_type)
        self._described += 1
        if self._described > MAX_COLUMNS:
            raise pymysql.OperationalError(TOO_LONG, f"a result of more than {MAX_COLUMNS} columns")
        return super()._read_packet(_description)

    def _read_bytes(self, num_bytes: int) -> bytes:
        self._received += num_bytes
        if self._received > self._longest:
            raise pymysql.OperationalError(TOO_LONG, f"the response exceeds {self._longest >> 20} MiB")
        parts, missing = [], num_bytes
        while missing > 0:
            parts.append(part := self._read_some(missing))
            missing -= len(part)
        return b"".join(parts)

    def _read_some(self, most: int) -> bytes:
        """Return the next bytes of a response; the time limit covers the whole response, not only each pause."""
        try:
            if self.is_logging_in:
                part = self._await_login_answer(most)
            else:
                self._rfile.peek()  # Fills the buffer; `read1` alone would read each part of a packet from the socket.
                part = self._rfile.read1(most)
            now_s = time.monotonic()
            if self._ends_s is None:
                self._ends_s = now_s + max(_REST_S, self._read_timeout)
            if now_s > self._ends_s:
                raise TimeoutError("the response is not complete in time")
            if not part:
                raise ConnectionError("the connection ended")
        except OSError as error:
            self._force_close()
            raise pymysql.OperationalError(_LOST, f"Lost connection to MySQL server during query ({error})") from error
        return part

    def _await_login_answer(self, most: int) -> bytes:
        """Return the next bytes from the socket itself, because its file object is unusable after a timeout."""
        connection: socket.socket = self._sock
        end_s, usual_s = time.monotonic() + self._login_timeout_s, connection.gettimeout()
        connection.settimeout(_ABORT_POLL_S)
        try:
            while time.monotonic() < end_s and not self._is_aborted():
                with suppress(TimeoutError):
                    return connection.recv(most)
        finally:
            connection.settimeout(usual_s)
        self._sock = None  # Otherwise PyMySQL would close it.
        raise LoginUnanswered(connection)
