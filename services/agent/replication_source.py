"""Serves the tail of a binary log to one replica, as a source would: with TLS, a one-time password, and only once.

The replica's applier keeps the GTIDs, works with `super_read_only`, and was ten times as fast as `mysqlbinlog | mysql`.
"""

import hashlib
import hmac
import logging
import re
import secrets
import socket
import ssl
import struct
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from typing import Final

from services.agent.binary_log import LogFile, Tail, with_checksum
from services.agent.errors import Refused
from services.shared.mysql.binlog import HEADER, MAGIC, Kind
from services.shared.runtime.process import listen_at

log = logging.getLogger(__name__)

_MAX_PACKET: Final = 0xFFFFFF
_MAX_REQUEST: Final = 8 << 20
"""The request for the log contains the GTID set of the replica."""
_MAX_LOGIN: Final = 4096
_LOGIN_S, _POLL_S = 3.0, 0.1
_MAX_CLIENTS: Final = 16
_CAPABILITIES: Final = 0x1 | 0x200 | 0x800 | 0x2000 | 0x8000 | 0x80000
"""Long password, protocol 4.1, TLS, transactions, secure connection, plugins."""
_QUIT, _QUERY, _DUMP, _DUMP_GTID = 0x01, 0x03, 0x12, 0x1E
_OK, _EOF = b"\0\0\0\x02\0\0\0", b"\xfe\0\0\x02\0"
_WITHOUT_ACKNOWLEDGEMENT: Final = b"\xef\0"
_ACCESS_DENIED, _UNKNOWN_VARIABLE, _FATAL = 1045, 1193, 1236
_IN_USE, _ARTIFICIAL = 0x01, 0x20
"""Flags of events."""
_CREATE_TIME: Final = slice(HEADER.size + 52, HEADER.size + 56)


class _Client:
    """The packets of one connection. Nothing is read ahead, because TLS begins in the middle of the stream."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.event_prefix = b"\0"
        self._sequence = 0

    def receive(self, longest: int) -> bytes:
        header = self._exactly(4)
        length, self._sequence = int.from_bytes(header[:3], "little"), header[3] + 1
        if not 0 < length <= longest:
            raise Refused(f"it sent a packet of {length} bytes")
        return self._exactly(length)

    def send(self, *payloads: bytes) -> None:
        packets = []
        for payload in payloads:
            for offset in range(0, len(payload) + 1, _MAX_PACKET):
                part = payload[offset : offset + _MAX_PACKET]
                packets += [len(part).to_bytes(3, "little"), bytes([self._sequence % 256]), part]
                self._sequence += 1
        self.connection.sendall(b"".join(packets))

    def send_error(self, number: int, text: str) -> None:
        self.send(struct.pack("<BH", 0xFF, number) + b"#HY000" + text.encode())

    def send_row(self, *values: str) -> None:
        column = b"\x03def\0\0\0\x01v\0" + struct.pack("<BHIBHB2x", 12, 33, 255, 0xFD, 0, 0)
        row = b"".join(bytes([len(value)]) + value.encode() for value in values)
        self.send(bytes([len(values)]), *[column] * len(values), _EOF, row, _EOF)

    def _exactly(self, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            if not (part := self.connection.recv(length - len(data))):
                raise EOFError
            data += part
        return bytes(data)


class ReplicationSource:
    """Listens until it is closed, or until its deadline."""

    def __init__(self, tail: Tail, server_id: int, port: int, tls: ssl.SSLContext, deadline_s: float) -> None:
        """Start to listen for the replica with a server ID, or raise `OSError`; the deadline is monotonic."""
        self._tail = tail
        self._first_file = tail.spans[0][0]
        self._server_id = server_id
        self._tls = tls
        self._deadline_s = deadline_s
        self._unserved = threading.Lock()
        self._clients = threading.Semaphore(_MAX_CLIENTS)
        self._listener = listen_at(port)
        self.port: int = self._listener.getsockname()[1]
        self.password = secrets.token_hex(16)  # MySQL accepts 32 characters for a channel.
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Free the port; blocks for a moment."""
        self._deadline_s = 0
        self._thread.join()

    def _accept(self) -> None:
        with self._listener:
            self._listener.settimeout(_POLL_S)
            while time.monotonic() < self._deadline_s:
                with suppress(OSError):
                    connection, (address, *_) = self._listener.accept()
                    if self._clients.acquire(blocking=False):
                        threading.Thread(target=self._serve, args=(_Client(connection), address), daemon=True).start()
                    else:
                        connection.close()

    def _serve(self, client: _Client, address: str) -> None:
        try:
            client.connection.settimeout(_LOGIN_S)
            client.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._authenticate(client)
            client.connection.settimeout(max(self._deadline_s - time.monotonic(), 0) + _LOGIN_S)
            while (request := client.receive(_MAX_REQUEST))[0] != _QUIT:
                self._respond(client, request)
        except EOFError, ConnectionError:
            pass
        except (Refused, OSError, LookupError, struct.error) as error:
            log.warning("agent.client_refused", extra={"address": address, "problem": str(error)})
        finally:
            client.connection.close()
            self._clients.release()

    def _authenticate(self, client: _Client) -> None:
        version, salt = self._first_file.server_version, secrets.token_hex(10).encode()
        plugin = b"mysql_native_password" if b"MariaDB" in version or version < b"8" else b"caching_sha2_password"
        low, high = _CAPABILITIES & 0xFFFF, _CAPABILITIES >> 16
        details = struct.pack("<I8sxHBHHB10x12sx", 1, salt[:8], low, 33, 2, high, len(salt) + 1, salt[8:])
        client.send(b"\x0a" + version + b"\0" + details + plugin + b"\0")
        if len(client.receive(_MAX_LOGIN)) != 32:
            client.send_error(_ACCESS_DENIED, "TLS is required")
            raise Refused("it does not use TLS")
        client.connection = self._tls.wrap_socket(client.connection, server_side=True)
        proof = client.receive(_MAX_LOGIN)[32:].partition(b"\0")[2]
        if not hmac.compare_digest(proof[1 : 1 + proof[0]], _scramble(plugin, self.password.encode(), salt)):
            client.send_error(_ACCESS_DENIED, "access denied")
            raise Refused("its password is wrong")
        client.send(*([b"\x01\x03"] if plugin.startswith(b"caching") else []), _OK)

    def _respond(self, client: _Client, request: bytes) -> None:
        if request[0] in (_DUMP, _DUMP_GTID):
            (server_id,) = struct.unpack_from("<I", request, 7 if request[0] == _DUMP else 3)
            # A MariaDB replica that reconnects would apply the same transactions again.
            if server_id != self._server_id or not self._unserved.acquire(blocking=False):
                return client.send_error(_FATAL, f"the agent serves its transactions once, to server {self._server_id}")
            for event in self._events():
                client.send(client.event_prefix + event)
        elif request[0] != _QUERY or request[1:5].upper() == b"SET ":
            if request[0] == _QUERY and b"@rpl_semi_sync" in request:  # MariaDB requests it even if it is off.
                client.event_prefix = b"\0" + _WITHOUT_ACKNOWLEDGEMENT
            client.send(_OK)
        elif row := self._row(request[1:].decode(errors="replace").lower()):
            client.send_row(*row)
        else:
            client.send_error(_UNKNOWN_VARIABLE, "unknown system variable")
        return None

    def _row(self, query: str) -> tuple[str, ...]:
        """Return the response to a query of an IO thread; none for a variable that this source lacks."""
        values = {
            "unix_timestamp": str(int(time.time())),
            "server_id": str(self._first_file.server_id),
            "server_uuid": str(uuid.uuid4()),  # No two channels of a replica may have the same source.
            "binlog_checksum": "CRC32" if self._first_file.has_checksums else "NONE",
            "gtid_mode": "ON",
            "gtid_domain_id": "0",
            "semi_sync_master_enabled": "OFF" if query.startswith("show") else "",
        }
        name = re.search("|".join(values), query)
        if name is None or not values[name[0]]:
            return ()
        return (name[0], values[name[0]]) if query.startswith("show") else (values[name[0]],)

    def _events(self) -> Iterator[bytes]:
        previous = None
        for file, begin, end in self._tail.spans:
            if file is not previous:
                yield _rotation(file, checksum=(previous or file).has_checksums)
                yield _description(file)
                previous = file
            yield from (event.raw for event in takewhile(lambda event: event.offset < end, file.events(begin)))  # noqa: B023


def _scramble(plugin: bytes, password: bytes, salt: bytes) -> bytes:
    """Return what a client sends for a password; the protocol prescribes the hashes."""
    is_native = plugin == b"mysql_native_password"
    digest = hashlib.sha1 if is_native else hashlib.sha256
    once = digest(password).digest()
    twice = digest(once).digest()
    mask = digest(salt + twice if is_native else twice + salt).digest()
    return bytes(left ^ right for left, right in zip(once, mask, strict=True))


def _rotation(file: LogFile, *, checksum: bool) -> bytes:
    body = struct.pack("<Q", len(MAGIC)) + file.path.name.encode()
    event = HEADER.pack(0, Kind.ROTATE, file.server_id, HEADER.size + len(body) + 4 * checksum, 0, _ARTIFICIAL) + body
    return with_checksum(event) if checksum else event


def _description(file: LogFile) -> bytes:
    """Return the first event of a file without the signs of a crash and of a start, which drops temporary tables."""
    *fields, flags = HEADER.unpack_from(file.description)
    event = bytearray(HEADER.pack(*fields, flags & ~_IN_USE) + file.description[HEADER.size : -4])
    event[_CREATE_TIME] = bytes(4)
    return with_checksum(bytes(event))
