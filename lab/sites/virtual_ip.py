"""A client that knows only a virtual IP."""

import contextlib
import socket
import time

from primacy.recovery.v1 import recovery_pb2

from lab.sites.network import Host
from lab.sites.server import PORT


def first_connection_time(client: Host, address: str, within_s: float) -> float:
    """Return the Unix time at which a server first accepts a connection; blocks, and may raise `TimeoutError`."""
    deadline_s = time.monotonic() + within_s
    with client.entered():
        while time.monotonic() < deadline_s:
            with contextlib.suppress(OSError), socket.create_connection((address, PORT), timeout=0.01):
                return time.time()
            time.sleep(0.002)
    raise TimeoutError(f"no server accepts connections at {address}")


def promotion_time(failover: recovery_pb2.Recovery) -> float:
    """Return the Unix time at which the promotion of a recovery ended."""
    *_, step = (step for step in failover.steps if step.kind == recovery_pb2.STEP_KIND_PROMOTE)
    return (step.start_time.ToNanoseconds() + step.elapsed.ToNanoseconds()) / 1e9
