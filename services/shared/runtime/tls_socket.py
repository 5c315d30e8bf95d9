"""A TLS socket whose failure does not spread to the other connections of its thread.

Newer versions of OpenSSL put the error of a failed write into a queue of the thread, and Python leaves it there.
The next read of that thread that has to wait fails with the same error, on any connection. So a statement for a dead
primary would end a session on one of its replicas.
"""

import contextlib
import ssl
from collections.abc import Callable
from typing import Concatenate


def _clear_error_queue() -> None:
    # Python has no call for that, but does it when it refuses a list of ciphers.
    with contextlib.suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")


def _clearing[**Arguments, Result](
    method: Callable[Concatenate[ssl.SSLSocket, Arguments], Result],
) -> Callable[Concatenate[ssl.SSLSocket, Arguments], Result]:
    def call(connection: ssl.SSLSocket, /, *arguments: Arguments.args, **keywords: Arguments.kwargs) -> Result:
        try:
            return method(connection, *arguments, **keywords)
        except OSError as error:
            if error.errno and not isinstance(error, ssl.SSLError):
                _clear_error_queue()
            raise

    return call


class TlsSocket(ssl.SSLSocket):
    """For `ssl.SSLContext.sslsocket_class`. Each of these methods may write; `recv` and `sendall` use them."""

    do_handshake = _clearing(ssl.SSLSocket.do_handshake)
    read = _clearing(ssl.SSLSocket.read)
    send = _clearing(ssl.SSLSocket.send)
