"""Holds the lease `recovery` while the local member is the leader, and tracks its validity.

Consensus sends the new validity with every round of heartbeats. The lease needs no event to end: without messages it
expires by the clock, and every guard checks the clock.

At rest, the holder asks for one extension per second, so the validity that it knows has usually passed. That allows no
statement. Any change in the node's state, and any check by a guard, asks for every extension again. Example:

1. The last extension arrived 0.8 s ago, and was valid for 0.28 s. `live` is still true: consensus has reported no loss.
2. Discovery reports that a primary does not respond. The holder wakes, and consensus sends the validity at once.
3. The failover starts. Its guard waits for that message, if it has not arrived yet.

A member leads for the recovery service on its node. So this process reports that it is working, and a member without
such reports transfers leadership.
"""

import asyncio
import contextlib
import logging
import threading
import time  # noqa: TID251  Only the threads of the executor sleep.
from collections.abc import Callable
from copy import replace
from typing import Any, Final, NoReturn

import grpc

from services.recovery.clients.consensus_client import (
    ConsensusClient,
    checker,
    keep_alive_message,
    lease_told,
)
from services.recovery.core.procedures.engine.lease import MARGIN_NS, LeaseGuard, LeaseState
from services.recovery.ports import LeaseRefused
from services.shared.runtime.clock import until_tick_s
from services.shared.runtime.rpc.grpc_client import end_if_cancelled
from services.shared.runtime.rpc.progress import QUIET_SILENCE
from services.shared.runtime.rpc.status import transport_message

log = logging.getLogger(__name__)

_KEEP_ALIVE_S: Final = 1.0
_SILENCE_S: Final = 3.0
_RETRY_S: Final = 0.1
_IN_USE_NS: Final = 1_000_000_000
_AWAKE_NS: Final = 2_000_000_000
"""How long after the last change or check the holder asks for every extension."""
_LATE_AT_REST_NS: Final = 1_500_000_000
"""At rest, the stream is late this long after the end of the known validity."""
_PAUSE_S: Final = 0.005
_HUNG_NS: Final = 10_000_000_000
"""An event loop that has not reported for this long hangs; with hundreds of findings, it was 3 s late."""
_CHECK_S: Final = 0.02
"""Interval between two checks of the lease in use, while its stream is late. It is valid for up to 284 ms."""


class LeaseHolder:
    """The lease of this process. Any thread may read its state; only the event loop's thread changes it."""

    def __init__(
        self,
        client: ConsensusClient,
        session_id: str,
        boot_id: str,
        clock_ns: Callable[[], int],
        changed: Callable[[], None],
        able: Callable[[], bool],
        may_rest: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create a holder without a lease.

        Args:
            changed: Called when the lease is acquired, lost, valid again, or about to be transferred.
            may_rest: Returns false while work needs the validity without notice, or relies on `live` without a guard.
        """
        self._client = client
        self._session_id = session_id
        self._boot_id = boot_id
        self._clock_ns = clock_ns
        self._changed = changed
        self._able = able
        self._release_task: asyncio.Task[None] | None = None
        self._leads = asyncio.Event()
        self._state: LeaseState | None = None
        self._checked: LeaseState | None = None  # Written by the thread of `LeaseChecks` only.
        self._used_ns = -_IN_USE_NS
        self.used = threading.Event()
        """Set whenever a guard checks the lease, and when `live` is read while the stream is late."""
        self._spoke_ns = -_HUNG_NS
        self._was_able = False
        self._late_ns = 0
        self._may_rest = may_rest
        self._loop = asyncio.get_running_loop()
        self._woken = asyncio.Event()
        self._awake_until_ns = 0
        self._has_asked_to_rest = False
        self._rests = False
        """True from the request to rest until the first extension after the holder has woken."""

    def wake(self) -> None:
        """Ask for every extension of the lease during the next seconds; callable from any thread."""
        self._awake_until_ns = self._clock_ns() + _AWAKE_NS
        if self._has_asked_to_rest:
            self._loop.call_soon_threadsafe(self._woken.set)

    @property
    def in_use(self) -> tuple[str, int, bool] | None:
        """The session, the fencing token, and whether this process is working; None if nothing needs the lease now.

        This is also None while the event loop hangs, so that the lease ends.
        """
        state, now_ns = self._state, self._clock_ns()
        if state is None or now_ns - self._used_ns > _IN_USE_NS or now_ns - self._spoke_ns > _HUNG_NS:
            return None
        return self._session_id, state.token, self._was_able

    @property
    def is_late(self) -> bool:
        """Whether the stream has not extended the lease within a third of the time for which it was valid."""
        return self._clock_ns() >= self._late_ns

    def note_checked(self, state: LeaseState) -> None:
        """Record a newer validity of the lease; callable from one other thread."""
        self._checked = state

    def _current(self) -> LeaseState | None:
        """Return the lease with its latest known validity; callable from any thread."""
        state, checked = self._state, self._checked
        if state is None or checked is None or state.valid_until_ns >= checked.valid_until_ns:
            return state
        same = (state.token, state.lease_seq, state.boot_id) == (checked.token, checked.lease_seq, checked.boot_id)
        return replace(state, valid_until_ns=checked.valid_until_ns) if same else state

    def _current_in_use(self) -> LeaseState | None:
        self._used_ns = self._clock_ns()
        self.used.set()
        self.wake()
        return self._current()

    def note_leadership(self, *, leads: bool) -> None:
        if leads:
            self._leads.set()
        else:
            self._leads.clear()

    @property
    def live(self) -> bool:
        """Whether work may start. If the stream is late, the question also wakes `LeaseChecks`."""
        state = self._state
        if self._rests and state is not None and self._clock_ns() < state.valid_until_ns + _LATE_AT_REST_NS:
            return state.boot_id == self._boot_id
        state = self._current_in_use() if state is not None and self.is_late else self._current()
        if state is None or state.boot_id != self._boot_id:
            return False
        return self._clock_ns() + MARGIN_NS < state.valid_until_ns

    @property
    def draining(self) -> bool:
        return self._state is not None and self._state.draining

    def guard(self) -> LeaseGuard | None:
        """Return a guard that pins the current lease; None if nothing may start under it."""
        state = self._state
        if state is None or state.draining or not self.live:
            return None
        return LeaseGuard(self._current_in_use, state, self._boot_id, self._clock_ns, _pause)

    async def run(self) -> NoReturn:
        """Acquire the lease whenever the local member is the leader, and keep it; until cancelled."""
        while True:
            await self._leads.wait()
            try:
                state = await self._client.acquire(self._session_id)
            except LeaseRefused as refusal:
                log.info("recovery.lease_refused", extra={"reason": refusal.reason})
                await asyncio.sleep(_RETRY_S)
                continue
            log.info("recovery.lease_acquired", extra={"fencing_token": state.token, "lease_seq": state.lease_seq})
            self._set(state)
            await self._keep(state.token)

    def schedule_release(self) -> None:
        """Schedule the release of the lease: leadership is being transferred, and no step is running."""
        if self._state is not None:
            self._release_task = asyncio.get_running_loop().create_task(self.release())

    async def release(self) -> None:
        """Release the lease at the end, so that the next holder need not wait for the session to expire."""
        state, self._state = self._state, None
        if state is None:
            return
        try:
            await self._client.release(self._session_id, state.token)
        except LeaseRefused as refusal:
            log.info("recovery.lease_not_released", extra={"reason": refusal.reason})

    async def _keep(self, token: int) -> None:
        """Keep a lease until it is lost; a broken stream is reopened, because the lease may still be valid."""
        while self._state is not None:
            call = self._client.keep_alive()
            writer = asyncio.create_task(self._speak(call, token))
            try:
                await self._listen(call, token)
            except grpc.aio.AioRpcError as error:
                end_if_cancelled()
                log.warning("recovery.lease_stream_lost", extra={"problem": transport_message(error)})
                # gRPC reports INTERNAL if a write is the first to notice the end of a stream.
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL):
                    self._lose(token)
                await asyncio.sleep(_RETRY_S)
            finally:
                self._has_asked_to_rest = self._rests = False  # Without the stream, a loss would not be reported.
                writer.cancel()
                call.cancel()
                await asyncio.gather(writer, return_exceptions=True)

    async def _speak(self, call: Any, token: int) -> None:
        while True:
            self._was_able, self._spoke_ns = self._able(), self._clock_ns()
            self._woken.clear()
            is_unused = self._spoke_ns > self._awake_until_ns and self._may_rest()
            self._has_asked_to_rest = at_rest = is_unused and (self._rests or not self.is_late)
            self._rests |= at_rest
            await call.write(
                keep_alive_message(self._session_id, able=self._was_able, fencing_token=token, at_rest=at_rest)
            )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_tick_s(_KEEP_ALIVE_S)):
                    await self._woken.wait()

    async def _listen(self, call: Any, token: int) -> None:
        while True:
            try:
                async with asyncio.timeout(_SILENCE_S):
                    message = await call.read()
            except TimeoutError:
                if not self._leads.is_set():
                    self._lose(token)
                return
            if message is grpc.aio.EOF:
                await call.code()  # Raises the error that ended the stream, if there was one.
                await asyncio.sleep(_RETRY_S)
                return
            state = lease_told(token, message)
            if state is None:
                self._lose(token)
                return
            self._set(state)

    def _set(self, state: LeaseState) -> None:
        before, self._state, now_ns = self._state, state, self._clock_ns()
        self._rests &= self._has_asked_to_rest
        self._late_ns = now_ns + (state.valid_until_ns - now_ns) // 3
        if before is None or (before.lease_seq, before.draining) != (state.lease_seq, state.draining):
            self.wake()
            self._changed()

    def _lose(self, token: int) -> None:
        if self._state is not None:
            log.warning("recovery.lease_lost", extra={"fencing_token": token})
            self._state = None
            self._changed()


def _pause() -> bool:
    """Wait a moment, unless this thread runs an event loop."""
    if threading.current_thread() is threading.main_thread():
        return False
    time.sleep(_PAUSE_S)
    return True


class LeaseChecks:
    """Keeps the lease alive from a thread, and learns how long it is valid, while work runs or is about to start.

    The event loop learns this from a stream. It reads one message in several iterations, so after the start of a large
    fleet, with hundreds of findings, or with little processor time, it falls behind by seconds. All recoveries would
    stop, and none would start, although the lease is held.
    """

    def __init__(self, holder: LeaseHolder, open_one: Callable[[], grpc.Channel]) -> None:
        self._holder = holder
        self._open_one = open_one
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)  # noqa: TID251  An adapter.

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._ended.set()
        self._holder.used.set()
        self._thread.join(_SILENCE_S)

    def _run(self) -> None:
        while not self._ended.wait(_RETRY_S):
            try:
                with self._open_one() as channel:
                    self._check_until_it_fails(channel)
            except (OSError, grpc.RpcError) as error:  # The stream of the holder reports what is wrong.
                log.debug("recovery.lease_check_failed", extra={"problem": type(error).__name__})

    def _check_until_it_fails(self, channel: grpc.Channel) -> None:
        while not self._ended.wait(_CHECK_S):
            self._holder.used.clear()
            in_use = self._holder.in_use
            if in_use is None:
                self._holder.used.wait(_KEEP_ALIVE_S)  # Polling instead took 0.5 % of a core on an idle node.
                continue
            if not self._holder.is_late:  # Fifty calls a second would take a tenth of a core from a failover.
                continue
            session_id, token, able = in_use
            state = checker(channel, session_id)(token, able)
            if state is not None:
                self._holder.note_checked(state)


_BEAT_S: Final = 1.0
_PRESENCE_RETRY_S: Final = 0.5


class Presence:
    """A session without a lease, kept while the process runs."""

    def __init__(self, client: ConsensusClient, session_id: str, able: Callable[[], bool]) -> None:
        self._client = client
        self._session_id = session_id
        self._able = able

    async def run(self) -> NoReturn:
        """Send a report every second, on a stream that is reopened whenever it breaks, until cancelled."""
        while True:
            call = self._client.keep_alive()
            speaker = asyncio.create_task(self._speak(call))
            try:
                await self._listen(call)
            except grpc.aio.AioRpcError, TimeoutError:
                end_if_cancelled()
                log.debug("recovery.presence_stream_lost")
            finally:
                speaker.cancel()
                call.cancel()
                await asyncio.gather(speaker, return_exceptions=True)
            await asyncio.sleep(_PRESENCE_RETRY_S)

    async def _speak(self, call: Any) -> None:
        with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            while True:
                await call.write(keep_alive_message(self._session_id, able=self._able()))
                await asyncio.sleep(until_tick_s(_BEAT_S))

    async def _listen(self, call: Any) -> None:
        while True:
            async with asyncio.timeout(QUIET_SILENCE.total_seconds()):
                if await call.read() is grpc.aio.EOF:
                    return
