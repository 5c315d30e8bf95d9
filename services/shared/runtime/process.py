"""What a process needs from its host: a free port, a responsive event loop, enough open files, and names of users.

A port in the range for outgoing connections (Linux: 32768 to 60999) may be in use by one of them. A client that
connects to such a port before anything listens there may even get it as its own port, and so be connected to itself.
"""

import errno
import gc
import pwd
import resource
import socket
import sys
import time
from typing import Final

MAX_WAIT_S: Final = 2.0
_PAUSE_S: Final = 0.05


def await_free(host_port: str) -> None:
    """Wait up to two seconds until an address is free; binding it then reports any remaining problem."""
    deadline = time.monotonic() + MAX_WAIT_S
    while _is_taken(host_port) and time.monotonic() < deadline:
        time.sleep(_PAUSE_S)


def _is_taken(host_port: str) -> bool:
    host, _, port = host_port.rpartition(":")
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


_SWITCH_INTERVAL_S: Final = 0.0005
"""Time for which a computing thread may keep the interpreter while the event loop waits; Python's default is 5 ms."""
_GC_THRESHOLDS: Final = (5_000, 5, 30)
"""Each recovery leaves reference cycles, which take memory until a collection of their generation. A full collection
stops the process, so it runs only once per million new objects."""


def tune_for_latency() -> None:
    """Make full garbage collections rare and short, and thread switches fast; call this when all modules are loaded.

    Objects that exist after the start are never freed, and scanning them takes 30 ms of CPU time per collection.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    sys.setswitchinterval(_SWITCH_INTERVAL_S)


def raise_file_limit() -> int:
    """Raise the limit of open files, often 1024, to the hard limit of the system, and return it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def listen_at(port: int) -> socket.socket:
    """Return a listener on all addresses of this host, or raise `OSError`; port 0 = any."""
    both = socket.has_dualstack_ipv6()
    return socket.create_server(("", port), family=socket.AF_INET6 if both else socket.AF_INET, dualstack_ipv6=both)


def user_name(uid: int) -> str:
    """Return the name of a user, or its number if it has none. It may ask a directory service."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
