"""Creates all gRPC channels, and reads streams of other services.

A gRPC server counts pings that arrive too soon, and after the third one closes the connection with `too_many_pings`,
whatever streams are open on it. Without an open call, "too soon" means two hours, unless the server permits such pings:
then only the minimum interval matters. So both sides take their keepalive settings from here.

gRPC reads the certificate files of a client only once: a channel with TLS is replaced when they change.
"""

import asyncio
import codecs
import errno
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from types import TracebackType
from typing import Any, Final, NoReturn, Protocol, Self

import grpc

from services.shared.runtime.clock import monotonic_s, until_tick_s, wall_clock_step
from services.shared.runtime.grpc_options import connection_options
lazy from services.shared.runtime.errors import ClockStepped, DependencyUnavailable
lazy from services.shared.runtime.rpc.status import transport_message

PING_MS: Final = 10_000
"""Idle time after which each side sends a ping, even without an open call."""
LEAST_INTERVAL_MS: Final = 5_000
"""Minimum interval that servers accept: half of the usual one, so that a delayed ping and the next one are accepted."""

_PINGS: Final = (
    ("grpc.keepalive_time_ms", PING_MS),
    ("grpc.keepalive_permit_without_calls", 1),
)


def client_pings(timeout_ms: int) -> tuple[tuple[str, int], ...]:
    """Return the channel arguments for our clients: a ping may stay unanswered for `timeout_ms`."""
    return (*_PINGS, ("grpc.keepalive_timeout_ms", timeout_ms))


SERVER_PINGS: Final = (
    *_PINGS,
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.min_ping_interval_without_data_ms", LEAST_INTERVAL_MS),
)
"""Channel arguments for servers."""


log = logging.getLogger(__name__)

_LOOK_S: Final = 1.0
"""Minimum interval between two checks of the files, or of the clock."""
_FIRST_PAUSE_S: Final = 0.05
MAX_PAUSE_S: Final = 1.0
"""Pauses before a broken stream is reopened."""
_NOTABLE_STEP: Final = timedelta(seconds=1)
"""People give times in whole seconds."""

type Take[T] = Callable[[T, bool], Awaitable[None] | None]
"""Receives each message, and whether it is the first of its stream. The next one is read after it has returned."""
type Lose = Callable[[str], Awaitable[None] | None]
"""Receives the reason whenever a stream breaks or cannot be opened."""


class TlsSettings(Protocol):
    """The part of the settings of a service or an agent that channels need."""

    @property
    def tls_enabled(self) -> bool: ...

    @property
    def tls_files(self) -> Sequence[Path]:
        """The files of the authorities, of the key and of the certificate."""


def read_tls_files(settings: TlsSettings) -> list[bytes]:
    """Return the contents of `tls_files`; see `read_pem`."""
    return [read_pem(file) for file in settings.tls_files]


def read_pem(file: Path) -> bytes:
    """Return the content of a file with certificates or a key.

    Raises:
        OSError: It cannot be read, or is empty while it is overwritten. gRPC aborts the process on an empty key.
    """
    if not (content := file.read_bytes().removeprefix(codecs.BOM_UTF8)):
        raise OSError(errno.ENODATA, "the file is empty", str(file))
    return content


class RenewingChannel(grpc.aio.Channel):
    """Opens a new channel when the files have changed; running calls continue on the old one."""

    def __init__(self, files: Sequence[Path], open_one: Callable[[], grpc.aio.Channel]) -> None:
        """Open the first channel; `open_one` reads the files of the certificate, or raises `OSError`."""
        self._files = files
        self._open_one = open_one
        self._changed = self._changes()
        self._channels = [open_one()]
        self._look_at = monotonic_s() + _LOOK_S

    def _changes(self) -> list[int]:
        return [file.stat().st_mtime_ns for file in self._files]

    def _next(self) -> grpc.aio.Channel:
        if monotonic_s() >= self._look_at:
            self._look_at = monotonic_s() + _LOOK_S
            try:
                changed = self._changes()
                if changed != self._changed:
                    # The previous channel finishes its calls, and closes its connection once it is idle.
                    self._channels.append(self._open_one())
                    self._changed = changed
            except OSError as error:
                log.error("tls.unusable", extra={"file": str(error.filename), "problem": error.strerror})
        return self._channels[-1]

    def _method(self, kind: str, *of_method: Any, **named: Any) -> Any:
        def call(*arguments: Any, **more: Any) -> Any:
            return getattr(self._next(), kind)(*of_method, **named)(*arguments, **more)

        return call

    def unary_unary(self, *of_method: Any, **named: Any) -> Any:
        """Return a callable for a method, like the other three functions."""
        return self._method("unary_unary", *of_method, **named)

    def unary_stream(self, *of_method: Any, **named: Any) -> Any:
        return self._method("unary_stream", *of_method, **named)

    def stream_unary(self, *of_method: Any, **named: Any) -> Any:
        return self._method("stream_unary", *of_method, **named)

    def stream_stream(self, *of_method: Any, **named: Any) -> Any:
        return self._method("stream_stream", *of_method, **named)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        """End all calls."""
        for channel in self._channels:
            await channel.close(grace)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        """Return the state of the next connection."""
        return self._next().get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait until the next connection has another state."""
        await self._next().wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        """Wait until the next connection is established."""
        await self._next().channel_ready()


type ChannelOptions = Sequence[tuple[str, int | str]]

CONNECT_TIMEOUT: Final = ("grpc.min_reconnect_backoff_ms", 2_000)
"""In spite of its name, this is also the connection timeout: three round trips with TLS, and a busy server."""

_OPTIONS: Final = (
    *client_pings(timeout_ms=5_000),
    CONNECT_TIMEOUT,
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
)


def open_channel(
    endpoint: str, settings: TlsSettings | None = None, options: ChannelOptions = _OPTIONS, *, token: str = ""
) -> grpc.aio.Channel:
    """Open a channel to a service; it connects when needed, and reconnects automatically within a second.

    Args:
        endpoint: `host:port`, resolved again at most once a second while connections fail.
        settings: TLS files of this process, read again when they change; without them, the channel is not encrypted.
        options: gRPC channel arguments that replace the default ones; `connection_options` always apply.
        token: Bearer token for each call; empty = none.
    """
    shown = (_UnaryToken(token), _StreamToken(token)) if token else ()
    options = (*connection_options(), *options)
    if settings is None or not settings.tls_enabled:
        return grpc.aio.insecure_channel(endpoint, options=options, interceptors=shown)

    def open_one() -> grpc.aio.Channel:
        credentials = grpc.ssl_channel_credentials(*read_tls_files(settings))
        return grpc.aio.secure_channel(endpoint, credentials, options=options, interceptors=shown)

    return RenewingChannel(settings.tls_files, open_one)


def open_pinned_channel(
    endpoint: str, settings: TlsSettings, certificate: bytes, options: ChannelOptions
) -> grpc.aio.Channel:
    """Open a channel that accepts only a server with this very certificate (PEM); raise `OSError` for a TLS file."""
    _, key, chain = read_tls_files(settings)
    return open_tls_channel(endpoint, grpc.ssl_channel_credentials(certificate, key, chain), options)


def open_tls_channel(endpoint: str, credentials: grpc.ChannelCredentials, options: ChannelOptions) -> grpc.aio.Channel:
    """Open a channel with other certificates than those of this process."""
    return grpc.aio.secure_channel(endpoint, credentials, options=(*connection_options(), *options))


def open_blocking_channel(endpoint: str, settings: TlsSettings) -> grpc.Channel:
    """Open a channel whose calls block, for a thread without an event loop; may raise `OSError` for a TLS file."""
    options = (*connection_options(), *_OPTIONS)
    if not settings.tls_enabled:
        return grpc.insecure_channel(endpoint, options=options)
    credentials = grpc.ssl_channel_credentials(*read_tls_files(settings))
    return grpc.secure_channel(endpoint, credentials, options=options)


class _Token:
    """Adds a bearer token to each call."""

    def __init__(self, token: str) -> None:
        self._metadata = ("authorization", f"Bearer {token}")

    def _showing(self, call: Any) -> Any:
        return call._replace(metadata=(*(call.metadata or ()), self._metadata))


class _UnaryToken(_Token, grpc.aio.UnaryUnaryClientInterceptor):
    async def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        return await continuation(self._showing(client_call_details), request)


class _StreamToken(_Token, grpc.aio.UnaryStreamClientInterceptor):
    async def intercept_unary_stream(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        return await continuation(self._showing(client_call_details), request)


def end_if_cancelled() -> None:
    """End the running task if it was cancelled; call this before continuing after a failed call.

    If a call ends while its reader is being cancelled, it raises its own status instead: `read` of grpc.aio queries the
    status of the completed call, and drops the cancellation. A loop that treated this as another failed call would
    never end.

    Raises:
        asyncio.CancelledError: The task was cancelled.
    """
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


async def response_or_none[T](call: Awaitable[T]) -> T | None:
    """Return the response of a call, or None if it fails with any status."""
    try:
        return await call
    except grpc.aio.AioRpcError:
        end_if_cancelled()
        return None


@contextmanager
def _expiring_when(timeout: asyncio.Timeout, is_due: Callable[[], bool]) -> Iterator[None]:
    """Let a timeout expire within a second after a condition has become true; a quiet stream wakes no reader."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if not is_due():
            timer = loop.call_later(until_tick_s(_LOOK_S), check)
        elif not timeout.expired():
            timeout.reschedule(0)

    timer = loop.call_later(until_tick_s(_LOOK_S), check)
    try:
        yield
    finally:
        timer.cancel()


async def follow(
    call: Any, name: str, longest_silence: timedelta, *, has_calendar_times: bool = False
) -> AsyncGenerator[Any]:
    """Yield the messages of a streaming call; the call is cancelled when the consumer stops.

    Args:
        call: A streaming call of `grpc.aio`.
        name: The service, for error messages: `discovery at db1:14051`.
        longest_silence: Time without a message after which the stream counts as broken.
        has_calendar_times: The stream has times that people gave, such as the end of a downtime. They follow the wall
            clock, so after a step the stream ends, and `resubscribe` reads it again.

    Raises:
        DependencyUnavailable: The stream broke, ended, or was silent for too long.
    """
    silence_s = longest_silence.total_seconds()
    messages, step = aiter(call), wall_clock_step()

    def is_stepped() -> bool:
        return has_calendar_times and abs(wall_clock_step() - step) >= _NOTABLE_STEP

    try:
        while True:
            async with asyncio.timeout(silence_s) as timeout:
                with _expiring_when(timeout, is_stepped) if has_calendar_times else nullcontext():
                    message = await anext(messages)
            yield message
            if is_stepped():
                raise ClockStepped(name)
    except StopAsyncIteration:
        raise DependencyUnavailable(name, "the service ended the stream") from None
    except TimeoutError:
        if is_stepped():
            raise ClockStepped(name) from None
        raise DependencyUnavailable(name, f"no message for {silence_s:g} s") from None
    except grpc.aio.AioRpcError as error:
        end_if_cancelled()
        raise DependencyUnavailable(name, transport_message(error)) from None
    finally:
        call.cancel()


async def resubscribe[T](
    watch: Callable[[], AsyncGenerator[T]],
    take: Take[T],
    lose: Lose,
    max_pause_s: float = MAX_PAUSE_S,
) -> NoReturn:
    """Follow a stream until cancelled; reopen it when it breaks, with increasing pauses."""
    pause_s = _FIRST_PAUSE_S
    while True:
        first = True
        problem = "the stream ended"
        try:
            async with aclosing(watch()) as messages:
                async for message in messages:
                    if (taking := take(message, first)) is not None:
                        await taking
                    first = False
                    pause_s = _FIRST_PAUSE_S
        except ClockStepped:
            continue
        except DependencyUnavailable as error:
            problem = str(error)
        if (losing := lose(problem)) is not None:
            await losing
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, max_pause_s)
