"""Encrypts the lab's own questions with one context; PyMySQL would make one per connection (15 ms of CPU)."""

import ssl
from functools import cache

from services.shared.runtime.tls_socket import TlsSocket
from services.shared.topology.server import Flavor


def tls(flavor: Flavor, version: tuple[int, int, int]) -> ssl.SSLContext | None:
    """Return what connections to a server of the lab use; None for plain text.

    MySQL has its own certificate, MariaDB 10.11 none. MySQL 5.7.20 speaks TLS 1.1 at most, which Python refuses.
    """
    return unverified() if flavor is Flavor.MYSQL and version >= (8, 0, 0) else None


@cache
def unverified() -> ssl.SSLContext:
    """Return the shared context, which accepts any certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.sslsocket_class = TlsSocket
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
