"""Sockets and TLS for the listeners that Python itself serves: the gateway, and the front of recovery's port."""

import contextlib
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from pathlib import Path
from typing import Final

from services.shared.runtime.process import await_free

_BACKLOG: Final = 4_096
SSLProtocol.max_size = 16 << 10
"""Read buffer of each connection with TLS: asyncio would allocate 256 KB, and so 3 GB for all connections."""


def bind_listeners(host_port: str, *, only_ipv4: bool = False) -> list[socket.socket]:
    """Return the sockets for an address; wait up to two seconds if it is in use, or raise `OSError`.

    "All interfaces" means both IP versions, since the name of a node may have either, except 0.0.0.0 with `only_ipv4`.
    """
    await_free(host_port)
    host, _, port = host_port.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    address = socket.getaddrinfo(host.strip("[]"), int(port), family, socket.SOCK_STREAM)[0][4]
    listeners = [socket.create_server(address, family=family, backlog=_BACKLOG)]
    if address[0] == "::" or (address[0] == "0.0.0.0" and not only_ipv4):  # noqa: S104
        other_family = socket.AF_INET if family is socket.AF_INET6 else socket.AF_INET6
        with contextlib.suppress(OSError):  # The kernel may lack IPv6.
            listeners.append(
                socket.create_server(("", listeners[0].getsockname()[1]), family=other_family, backlog=_BACKLOG)
            )
    # Connections inherit it. Headers and body are sent separately: without it, the body waits 40 ms for an
    # acknowledgement. asyncio sets it only for sockets that it makes itself.
    for listener in listeners:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listeners


def read_tls_context(files: tuple[Path, Path, Path]) -> ssl.SSLContext:
    """Return a server's context that verifies the client's certificate, if there is one; or raise `OSError`."""
    authorities, key, certificate = files
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    context.load_verify_locations(authorities)
    context.verify_mode = ssl.CERT_OPTIONAL
    return context
