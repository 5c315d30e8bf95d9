"""Calls hooks while the lease is valid; the runner cancels a call when the lease is lost.

A hook is a program, started without a shell, whose whole process group is killed at the timeout; a `HookService` of the
user; or a URL. Programs receive the data of the event as variables.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final

import grpc
from google.protobuf.json_format import MessageToJson
from primacy.recovery.v1 import hook_pb2 as pb
from primacy.recovery.v1 import hook_pb2_grpc

from services.recovery.core.model.hooks import (
    NO_HOOKS,
    CallService,
    HookCall,
    HookOutcome,
    Hooks,
    PostEvent,
    RunProgram,
    build_environment,
    substitute_placeholders,
    summarize_output,
    with_output,
)
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.hook import HookCommand
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.integrations.hooks.webhook import WebPoster
from services.recovery.integrations.traces.spans import trace_headers
from services.recovery.messages.convert import keys_to_proto, recovery_to_proto
from services.recovery.ports import CallHook
from services.shared.runtime.clock import monotonic_s, wall_clock_step
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.assembly import OpenChannel
from services.shared.runtime.rpc.grpc_client import end_if_cancelled, open_channel
from services.shared.runtime.rpc.status import transport_message
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.topology.convert import key_to_proto

_OURS: Final = "PRIMACY_"


def event_to_proto(call: HookCall, term: int) -> pb.HookEvent:
    facts = call.facts
    recovery = recovery_to_proto(facts.recovery, with_steps=False)
    event = pb.HookEvent(
        point=pb.HookPoint.Value(f"HOOK_POINT_{call.hook.point.name}"),
        hook=call.hook.name,
        idempotency_key=call.idempotency_key,
        attempt=call.attempt,
        fencing_token=recovery.fencing_token,
        term=term,
        node=recovery.node,
        recovery_id=recovery.recovery_id,
        kind=recovery.kind,
        failure_type=facts.failure_type,
        failure_description=facts.description,
        instance_type=facts.instance_type,
        command=facts.command,
        cluster_id=recovery.cluster_id,
        cluster_alias=recovery.cluster_alias,
        cluster_domain=facts.cluster_domain,
        instance=recovery.instance,
        successor=recovery.successor,
        donor=key_to_proto(facts.donor),
        replicas=keys_to_proto(facts.replicas),
        downtimed=facts.downtimed,
        automatic=facts.automatic,
        successful=facts.recovery.state.succeeded,
        successor_alias=facts.successor_alias,
        lost_replicas=recovery.lost_replicas,
        epoch=recovery.epoch,
        error=recovery.error,
    )
    if recovery.HasField("promotion_position"):
        event.successor_position.CopyFrom(recovery.promotion_position.successor)
    if recovery.HasField("loss"):
        event.loss.CopyFrom(recovery.loss)
    return shifted(event, wall_clock_step())


def variables_of(call: HookCall, term: int, own: Mapping[str, str], more: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for a program.

    Args:
        own: Environment of this process; settings of primacy are removed.
        more: Variables that its configuration adds.
    """
    inherited = {name: value for name, value in own.items() if not name.startswith(_OURS)}
    variables = {
        "PRIMACY_HOOK_POINT": call.hook.point.value,
        "PRIMACY_HOOK": call.hook.name,
        "PRIMACY_IDEMPOTENCY_KEY": call.idempotency_key,
        "PRIMACY_ATTEMPT": str(call.attempt),
        "PRIMACY_TERM": str(term),
        **{name.upper(): value for name, value in trace_headers(call.facts.recovery).items()},
    }
    return {**inherited, **more, **build_environment(call.facts), **variables}


_KEPT_BYTES: Final = 8192
"""Size of the kept output, from its end."""
_CHUNK: Final = 65536


class _Output:
    """The end of the output of a program and its children, read continuously so that they never block."""

    def __init__(self) -> None:
        self._reader, self.writer = os.pipe()
        os.set_blocking(self._reader, False)
        self._kept = b""
        asyncio.get_running_loop().add_reader(self._reader, self._read)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while chunk := os.read(self._reader, _CHUNK):
                self._kept = (self._kept + chunk)[-_KEPT_BYTES:]
            asyncio.get_running_loop().remove_reader(self._reader)  # All processes have closed it.

    def started(self) -> None:
        os.close(self.writer)

    def end(self) -> bytes:
        """Return the kept output; later output of remaining children is not read."""
        self._read()
        asyncio.get_running_loop().remove_reader(self._reader)
        os.close(self._reader)
        return self._kept


async def run_program(argv: Sequence[str], environment: Mapping[str, str], timeout: timedelta) -> HookOutcome:
    """Run a program until it ends, times out or is cancelled; its process group is killed in the last two cases."""
    started = time.monotonic()
    output = _Output()
    try:
        process = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output.writer,
            stderr=output.writer,
            env=dict(environment),
            start_new_session=True,  # It has its own process group, which can be killed as a whole.
        )
    except (OSError, ValueError) as error:
        output.started()
        output.end()
        return HookOutcome(False, f"{argv[0]} cannot be started: {error}")
    output.started()
    try:
        async with asyncio.timeout(timeout.total_seconds()):
            code = await process.wait()
    except TimeoutError:
        await _kill(process)
        return HookOutcome(False, with_output(f"killed after {timeout.total_seconds():g} s", output.end()))
    except BaseException:  # Cancelled: the next attempt must not find it running.
        await _kill(process)
        output.end()
        raise
    elapsed_ms = (time.monotonic() - started) * 1000
    how = f"exit code {code}" if code >= 0 else f"ended by {signal.Signals(-code).name}"
    return HookOutcome(code == 0, with_output(f"{how} after {elapsed_ms:.0f} ms", output.end()))


async def _kill(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await asyncio.shield(process.wait())


def open_hook_channel(settings: ServiceSettings, endpoint: str) -> grpc.aio.Channel:
    """Return a channel that repeats no call by itself: the hook's configuration decides that."""
    return open_channel(endpoint, settings, (("grpc.enable_retries", 0),))


async def call_service(
    endpoint: str, event: pb.HookEvent, timeout: timedelta, connect: OpenChannel, trace: Mapping[str, str]
) -> HookOutcome:
    """Send an event to a service; return its answer, or an error after the timeout."""
    started = monotonic_s()
    async with connect(endpoint) as channel:
        stub = hook_pb2_grpc.HookServiceStub(channel)
        try:
            answer: pb.RunHookResponse = await stub.RunHook(
                pb.RunHookRequest(event=event),
                timeout=timeout.total_seconds(),
                wait_for_ready=True,
                metadata=tuple(trace.items()),
            )
        except grpc.aio.AioRpcError as error:
            end_if_cancelled()
            return HookOutcome(False, summarize_output(f"{endpoint}: {transport_message(error)}".encode()))
    elapsed_ms = (monotonic_s() - started) * 1000
    return HookOutcome(True, with_output(f"OK after {elapsed_ms:.0f} ms", answer.message.encode()))


_KEY_HEADER: Final = "Idempotency-Key"


class HookCaller:
    """Runs steps that are calls of hooks."""

    def __init__(
        self,
        connect: OpenChannel,
        term: Callable[[], int],
        counted: Callable[[CallHook], CallHook] = lambda call: call,
        configured: Callable[[], Hooks] = lambda: NO_HOOKS,
    ) -> None:
        """Create the caller in the event loop; `configured` returns the hooks that are in the file now."""
        self._configured = configured
        self.call: Final = counted(self._call)
        """Calls a hook and returns its result, within the hook's timeout."""
        self._connect = connect
        self._term = term
        self._web = WebPoster()

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Call the hook of a command, unless the lease no longer allows it."""
        assert isinstance(command, HookCommand)
        call = command.call
        await asyncio.sleep(call.hook.compute_pause(call.attempt).total_seconds())
        guard.check(0)
        outcome = await self.call(call)
        if outcome.succeeded:
            return StepResult(command.step.number, StepState.DONE, outcome.text)
        tries = f"attempt {call.attempt} of {call.hook.max_attempts}: " if call.hook.max_attempts > 1 else ""
        return StepResult(command.step.number, StepState.FAILED, error=f"{tries}{outcome.text}")

    async def _call(self, call: HookCall) -> HookOutcome:
        timeout, trace = call.hook.timeout, trace_headers(call.facts.recovery)
        # Its URL, headers or arguments may contain a secret that was rotated since the start.
        current = (hook for hook in self._configured().hooks if hook.subject == call.hook.subject)
        match next(current, call.hook).action:
            case RunProgram(argv, environment):
                variables = variables_of(call, self._term(), os.environ, environment)
                return await run_program(substitute_placeholders(argv, call.facts), variables, timeout)
            case CallService(endpoint):
                return await call_service(endpoint, event_to_proto(call, self._term()), timeout, self._connect, trace)
            case PostEvent(url, headers):
                event = event_to_proto(call, self._term())
                body = MessageToJson(event, preserving_proto_field_name=True, indent=None).encode()
                return await self._web.post(url, {**headers, **trace, _KEY_HEADER: call.idempotency_key}, body, timeout)

    def close(self) -> None:
        self._web.close()
