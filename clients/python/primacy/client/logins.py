"""Logs in to database servers in threads, so that a caller can stop waiting for a server that hangs."""

import contextlib
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, Final
from urllib.parse import urlsplit

Login = Callable[[str, int], Any]
"""Takes a host and a port, and returns a DB-API connection."""

FIRST_PAUSE_S: Final = 0.05
MAX_PAUSE_S: Final = 0.5
RESPONSE_S: Final = 2.0
"""After this time, a server that has not completed a login counts as silent. The login continues."""
_UNUSED_CONTEXT: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TRANSIENT_ERRORS: Final = frozenset(
    {
        1047,  # Galera is not ready.
        1053,  # The server shuts down.
        1317,  # The statement was killed.
        1927,  # The connection was killed.
        3032,  # offline_mode, which a fence sets.
        3169,  # The session was killed.
        *(2002, 2003, 2005, 2006, 2013, 2055),  # The server cannot be reached, or the connection was lost.
    }
)


def is_transient(error: BaseException) -> bool:
    """Return whether a failover can cause an error. A wrong password, for example, must be reported at once."""
    if isinstance(error.__context__, ssl.SSLCertVerificationError):  # PyMySQL gives it the number 2003.
        return False
    number = getattr(error, "errno", None) or next(iter(error.args), None)
    return isinstance(error, ConnectionError | TimeoutError) or number in _TRANSIENT_ERRORS


def parse_endpoint(endpoint: str) -> tuple[str, int]:
    """Return the host and the port of `db1`, `db1:3306` or `[::1]:3306`, or raise `ValueError`."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{endpoint.strip()}")
        if parts.hostname and parts.netloc == endpoint.strip() and not {",", " ", "@"} & set(parts.netloc):
            return parts.hostname, parts.port or 3306
    raise ValueError(f"{endpoint!r} is not a server such as db1:3306")


def normalized(endpoint: str) -> str:
    """Return an endpoint as the nodes report it, or raise `ValueError`."""
    host, port = parse_endpoint(endpoint)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def log_in(
    login: Login, endpoint: str, addresses: Mapping[str, tuple[str, int]], prepare: Callable[[Any], object]
) -> Any:
    """Return a connection on which `prepare` has succeeded."""
    connection = login(*(addresses.get(endpoint) or parse_endpoint(endpoint)))
    try:
        prepare(connection)
    except BaseException:
        close_quietly(connection)
        raise
    return connection


def _clear_tls_errors() -> None:
    """Empty OpenSSL's error queue of this thread, in which Python leaves the error of a failed write (gh-148594).

    Until then, each read of the thread that has to wait fails with that error, on any connection: a COMMIT that has
    succeeded looks lost. A handshake would empty the queue, but logins run in other threads.
    """
    with contextlib.suppress(ssl.SSLError):  # Python has no call for it, but does it when it refuses a list of ciphers.
        _UNUSED_CONTEXT.set_ciphers("none")


def passes(check: Callable[[Any], object], connection: Any) -> bool:
    """Return whether a check of a connection returns a true value, and raises nothing."""
    _clear_tls_errors()
    with contextlib.suppress(Exception):  # Each driver has its own.
        return bool(check(connection))
    return False


def close_quietly(connection: Any) -> None:
    with contextlib.suppress(Exception):  # Drivers raise their own errors for a connection that is already lost.
        connection.close()


class Attempt[T]:
    """Work that runs in its own thread, and notifies a condition when it ends.

    Attributes:
        began_s: The monotonic time of its start.
        ended_s: That of its end; None = it still runs.
    """

    def __init__(self, work: Callable[[], T], ended: threading.Condition) -> None:
        self.future = Future[T]()
        self.began_s = time.monotonic()
        self.ended_s: float | None = None
        threading.Thread(target=self._run, args=(work, ended), name="primacy-login", daemon=True).start()

    @property
    def is_pending(self) -> bool:
        """Whether it still runs, and is not yet late."""
        return self.ended_s is None and time.monotonic() < self.began_s + RESPONSE_S

    def take(self) -> T:
        """Return the connection that the work has opened, for use in this thread, or raise its error."""
        _clear_tls_errors()
        return self.future.result()

    def abandon(self) -> None:
        """Close the connection that the work returns, now or later."""
        self.future.add_done_callback(_close_result)

    def _run(self, work: Callable[[], T], ended: threading.Condition) -> None:
        try:
            self.future.set_result(work())
        except Exception as error:  # noqa: BLE001  The caller gets it.
            self.future.set_exception(error)
        with ended:
            self.ended_s = time.monotonic()
            ended.notify_all()


def _close_result(future: Future[Any]) -> None:
    if future.exception() is None:
        close_quietly(future.result())
