"""The connection that carries one copy from its donor to its recipient. Functions block, and raise `OSError`.

Each side creates a key for this copy, and trusts only the certificate that the leader has brought from the other. So
no other agent, node or user can read or forge the stream, whichever PKI the group has.

The stream consists of frames with a length. An empty one states that the backup has succeeded: `mbstream` alone would
accept a stream that ends between two files.
"""

import ctypes
import os
import secrets
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

MAX_FRAME_BYTES: Final = 1 << 20
_LENGTH_BYTES: Final = 4
_HANDSHAKE_S, _CONNECT_S, _ACCEPT_S = 3.0, 10.0, 30.0


class Endpoint:
    """One side of the connection.

    Attributes:
        certificate: For the other side, as PEM.
    """

    def __init__(self) -> None:
        key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string(f"CN={secrets.token_hex(16)}")
        # The key ends with this process, so the clocks of the hosts need not agree.
        validity = datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
        builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *validity)
        self.certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
        self._server, self._client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # `ssl` reads keys only from files, and portable builds of Python lack `os.memfd_create`.
        with os.fdopen(ctypes.CDLL(None).memfd_create(b"key", 0), "wb", buffering=0) as file:
            file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + self.certificate)
            for context in (self._server, self._client):
                context.minimum_version, context.check_hostname = ssl.TLSVersion.TLSv1_3, False
                context.verify_mode = ssl.CERT_REQUIRED
                context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")

    def accept(self, listener: socket.socket, recipient: bytes) -> ssl.SSLSocket:
        """Return the first connection with the recipient's certificate, and close the listener."""
        deadline_s = time.monotonic() + _ACCEPT_S
        with listener:
            self._server.load_verify_locations(cadata=recipient.decode())
            while (left_s := deadline_s - time.monotonic()) > 0:
                listener.settimeout(left_s)
                with suppress(OSError):
                    connection, _ = listener.accept()
                    connection.settimeout(_HANDSHAKE_S)
                    return self._server.wrap_socket(connection, server_side=True)
        raise OSError(f"the recipient has not connected within {_ACCEPT_S:g} s")

    def connect(self, host: str, port: int, donor: bytes) -> ssl.SSLSocket:
        """Return a connection to the holder of the donor's certificate."""
        self._client.load_verify_locations(cadata=donor.decode())
        try:
            connection = socket.create_connection((host, port), _CONNECT_S)
        except OSError as error:
            raise OSError(f"port {port} of {host}: {error.strerror or error}; open it in the firewall") from None
        return self._client.wrap_socket(connection)


def send_frame(connection: socket.socket, data: bytes) -> None:
    connection.sendall(len(data).to_bytes(_LENGTH_BYTES) + data)


def receive_frames(connection: socket.socket) -> Iterator[memoryview]:
    """Yield the frames before the empty one; each is valid until the next."""
    buffer = memoryview(bytearray(MAX_FRAME_BYTES))

    def read(length: int) -> memoryview:
        filled = 0
        while filled < length:
            if length > MAX_FRAME_BYTES or not (count := connection.recv_into(buffer[filled:length])):
                raise OSError("the stream has ended before the backup was complete")
            filled += count
        return buffer[:length]

    while length := int.from_bytes(read(_LENGTH_BYTES)):
        yield read(length)
