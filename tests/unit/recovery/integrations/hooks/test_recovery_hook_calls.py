"""Programs, services and URLs as hooks: how each ends, and that none outlasts its time."""

import asyncio
import json
import os
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
import pytest
from primacy.recovery.v1 import hook_pb2 as pb
from primacy.recovery.v1 import hook_pb2_grpc

from lab.eventually import eventually
from lab.nodes.certificates import Authority
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.hooks import (
    Action,
    CallService,
    Hook,
    HookCall,
    HookFacts,
    HookPoint,
    OnFailure,
    PostEvent,
    RunProgram,
)
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.hook import HookCommand
from services.recovery.core.procedures.engine.lease import to_nanoseconds
from services.recovery.integrations.hooks.caller import HookCaller, open_hook_channel
from services.recovery.settings import RecoverySettings
from services.shared.runtime.clock import boottime_ns
from services.shared.topology.key import InstanceKey
from tests.support.company_network import trust_system_wide, web_proxy
from tests.support.recovery.fakes import FakeLease

P = InstanceKey("p", 3306)
FACTS = HookFacts(Recovery("0b8e4d3a-0000-4000-8000-00000000000a", RecoveryKind.DEAD_PRIMARY, "c1", P))
SHORT = timedelta(milliseconds=300)


@pytest.fixture
async def caller() -> AsyncIterator[HookCaller]:
    made = HookCaller(partial(open_hook_channel, RecoverySettings()), lambda: 9)
    yield made
    made.close()


def call(action: Action, timeout: timedelta = timedelta(seconds=10)) -> HookCall:
    return HookCall(Hook(HookPoint.POST_FAILOVER, "page", action, timeout), FACTS, "key-1")


def python(code: str, *arguments: str) -> RunProgram:
    return RunProgram((sys.executable, "-c", code, *arguments))


async def test_program_is_given_its_arguments_and_environment_as_they_are(caller: HookCaller) -> None:
    code = "import os, sys; print(sys.argv[1:], os.environ['ORC_FAILED_HOST'], os.environ['PRIMACY_TERM'])"
    outcome = await caller.call(call(python(code, "{failedHost}", "a b;$(id)")))

    assert outcome.succeeded
    assert outcome.text.startswith("exit code 0 after ")
    assert outcome.text.endswith(" ms: ['p', 'a b;$(id)'] p 9")


async def test_program_that_fails_tells_its_last_lines(caller: HookCaller) -> None:
    outcome = await caller.call(call(python("print('x' * 100000); [print(n) for n in range(9)]; raise SystemExit(3)")))

    assert not outcome.succeeded
    assert outcome.text.startswith("exit code 3 after ")
    assert outcome.text.endswith(" ms: 4 | 5 | 6 | 7 | 8")


async def test_program_that_is_not_there_is_a_failure(caller: HookCaller) -> None:
    outcome = await caller.call(call(RunProgram(("/no/such/hook",))))

    assert not outcome.succeeded
    assert outcome.text.startswith("/no/such/hook cannot be started: ")


GRANDCHILD = (
    "import os, subprocess, sys, time; child = subprocess.Popen(['sleep', '600']);"
    "open(sys.argv[1], 'w').write(str(child.pid)); print('waiting', flush=True); time.sleep(600)"
)


def _alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"


async def test_program_that_hangs_ends_at_its_time_with_all_its_children(caller: HookCaller, tmp_path: Path) -> None:
    told = tmp_path / "pid"
    outcome = await caller.call(call(python(GRANDCHILD, str(told)), timedelta(seconds=2)))

    assert not outcome.succeeded
    assert outcome.text == "killed after 2 s: waiting"
    await eventually(lambda: not _alive(int(told.read_text())), within=5)


async def test_program_ends_when_its_caller_is_cancelled(caller: HookCaller, tmp_path: Path) -> None:
    told = tmp_path / "pid"
    task = asyncio.create_task(caller.call(call(python(GRANDCHILD, str(told)))))
    pid = int(await eventually(lambda: told.exists() and told.read_text(), within=5))
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)

    assert task.cancelled()
    await eventually(lambda: not _alive(pid), within=5)


async def test_child_that_outlives_its_program_keeps_nobody_waiting(caller: HookCaller, tmp_path: Path) -> None:
    told = tmp_path / "pid"
    code = GRANDCHILD.replace("time.sleep(600)", "sys.exit(0)")
    outcome = await caller.call(call(python(code, str(told))))

    assert outcome.succeeded
    assert outcome.text.endswith(": waiting")
    os.kill(int(told.read_text()), 9)


def _descriptors() -> int:
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


async def test_calls_leave_no_descriptor_open(caller: HookCaller) -> None:
    before = _descriptors()
    for action in (RunProgram(("/bin/true",)), RunProgram(("/no/such/hook",)), python("while True: pass")):
        await caller.call(call(action, SHORT))
    assert _descriptors() <= before


@dataclass
class Web:
    """A web server that answers what it is told to, and keeps what it was asked."""

    answer: bytes = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine"
    silent: bool = False
    url: str = ""
    requests: list[bytes] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = next(int(line.split(b":")[1]) for line in head.lower().splitlines() if b"content-length" in line)
        self.requests.append(head + await reader.readexactly(length))
        if self.silent:
            await reader.read()  # Until the other side gives up.
        else:
            writer.write(self.answer)
            await writer.drain()
        writer.close()


@asynccontextmanager
async def web(tls: ssl.SSLContext | None = None, **behaviour: Any) -> AsyncIterator[Web]:
    made = Web(**behaviour)
    server = await asyncio.start_server(made.serve, "127.0.0.1", 0, ssl=tls)
    made.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/hook?room=1"
    async with server:
        yield made


async def test_event_is_posted_as_json(caller: HookCaller) -> None:
    async with web() as server:
        outcome = await caller.call(call(PostEvent(server.url, {"Authorization": "Bearer secret"})))

    assert outcome.succeeded
    assert outcome.text.startswith("status 200 after ")
    assert outcome.text.endswith(": fine")
    head, _, body = server.requests[0].partition(b"\r\n\r\n")
    assert head.startswith(b"POST /hook?room=1 HTTP/1.1")
    assert b"Idempotency-Key: key-1" in head
    assert b"Authorization: Bearer secret" in head
    event = json.loads(body)
    assert (event["point"], event["instance"], event["term"]) == (
        "HOOK_POINT_POST_FAILOVER",
        "p:3306",
        "9",
    )


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n", id="it fails"),
        pytest.param(b"HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\n\r\n", id="it leads elsewhere"),
        pytest.param(b"SSH-2.0-OpenSSH\r\n", id="it is no web server"),
        pytest.param(b"", id="it hangs up"),
    ],
)
async def test_answer_that_is_not_2xx_is_a_failure(caller: HookCaller, answer: bytes) -> None:
    async with web(answer=answer) as server:
        outcome = await caller.call(call(PostEvent(server.url)))
    assert not outcome.succeeded


async def test_url_that_hangs_ends_at_its_time_and_tells_no_secret(caller: HookCaller) -> None:
    async with web(silent=True) as server:
        url = server.url.replace("http://", "http://user:secret@")
        outcome = await caller.call(call(PostEvent(url), SHORT))

    assert not outcome.succeeded
    assert "did not respond within 0.3 s" in outcome.text or "timed out" in outcome.text
    assert "secret" not in outcome.text
    assert "room" not in outcome.text
    assert "/hook" not in outcome.text


@pytest.mark.parametrize(
    ("path", "answer"),
    [
        pytest.param("/T1/s3cret", b"", id="it hangs up"),
        pytest.param("/T1/s3cret key", b"", id="the path has a space"),
        pytest.param("/T1/s3cret?a=1", b"HTTP/1.1 404 No\r\n\r\nCannot POST /T1/s3cret", id="it repeats the path"),
        pytest.param("/?key=s3cret", b"HTTP/1.1 404 No\r\n\r\nno route for /?key=s3cret", id="it repeats the query"),
        pytest.param("/s3cret", b"HTTP/1.1 301 No\r\n\r\n<a href='https://chat/s3cret/'>", id="it has moved"),
    ],
)
async def test_failure_shows_no_path(caller: HookCaller, path: str, answer: bytes) -> None:
    async with web(answer=answer) as server:
        outcome = await caller.call(call(PostEvent(server.url.replace("/hook?room=1", path))))

    assert not outcome.succeeded
    assert "s3cret" not in outcome.text


async def test_url_in_the_output_of_a_program_is_cut_after_its_host(caller: HookCaller) -> None:
    outcome = await caller.call(call(python("exit('404 for https://bot:s3cret@chat:8443/T1/s3cret, giving up')")))

    assert outcome.text.endswith(": 404 for https://chat:8443, giving up")


async def test_url_is_reached_through_the_proxy(caller: HookCaller, monkeypatch: pytest.MonkeyPatch) -> None:
    async with web() as server, web_proxy(monkeypatch, urlsplit(server.url).port) as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//me:p%40ss@"))
        assert (await caller.call(call(PostEvent(server.url)))).succeeded
        (request,) = proxy.requests
        assert request.startswith(f"POST {server.url} HTTP/1.1")
        assert "Proxy-Authorization: Basic bWU6cEBzcw==" in request

        monkeypatch.setenv("no_proxy", "example.com, 127.0.0.0/8")
        assert (await caller.call(call(PostEvent(server.url)))).succeeded
        assert len(proxy.requests) == 1


async def test_https_goes_through_a_tunnel(caller: HookCaller, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    certificate, tls = Authority(tmp_path).issue("chat"), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate.cert, certificate.key)
    trust_system_wide(monkeypatch, certificate.ca)
    async with web(tls) as server, web_proxy(monkeypatch, port := urlsplit(server.url).port) as proxy:
        monkeypatch.setenv("https_proxy", proxy.url.replace("http://", "me:p%40ss@"))
        assert (await caller.call(call(PostEvent(server.url.replace("http:", "https:"))))).succeeded

    (request,) = proxy.requests
    assert request.startswith(f"CONNECT 127.0.0.1:{port} ")
    assert "Proxy-Authorization: Basic bWU6cEBzcw==" in request
    assert b"Proxy-Authorization" not in server.requests[0]


async def test_proxy_that_refuses_is_named(caller: HookCaller, monkeypatch: pytest.MonkeyPatch) -> None:
    async with web() as server, web_proxy(monkeypatch) as proxy:
        monkeypatch.setenv("https_proxy", proxy.url.replace("//", "//me:s3cret@"))
        outcome = await caller.call(call(PostEvent(server.url.replace("http:", "https:"))))

    assert not outcome.succeeded
    assert f"through the proxy {proxy.url.removeprefix('http://')}: " in outcome.text
    assert "s3cret" not in outcome.text


class Service(hook_pb2_grpc.HookServiceServicer):
    """A `HookService` that answers what it is told to."""

    def __init__(self) -> None:
        self.events: list[pb.HookEvent] = []
        self.hanging = False
        self.refusing = False

    async def RunHook(self, request: pb.RunHookRequest, context: Any) -> pb.RunHookResponse:
        self.events.append(request.event)
        if self.hanging:
            await asyncio.Event().wait()
        if self.refusing:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "deploy is running")
        return pb.RunHookResponse(message="routed")


@asynccontextmanager
async def service() -> AsyncIterator[tuple[Service, CallService]]:
    server, servicer = grpc.aio.server(), Service()
    hook_pb2_grpc.add_HookServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield servicer, CallService(f"127.0.0.1:{port}")
    finally:
        await server.stop(0)


async def test_service_is_told_and_answers(caller: HookCaller) -> None:
    async with service() as (servicer, action):
        outcome = await caller.call(call(action))

    assert outcome.succeeded
    assert outcome.text.startswith("OK after ")
    assert outcome.text.endswith(": routed")
    assert servicer.events[0].idempotency_key == "key-1"


async def test_service_that_refuses_or_hangs_is_a_failure(caller: HookCaller) -> None:
    async with service() as (servicer, action):
        servicer.refusing = True
        refused = await caller.call(call(action))
        servicer.refusing, servicer.hanging = False, True
        hung = await caller.call(call(action, SHORT))
    gone = await caller.call(call(CallService("127.0.0.1:1"), SHORT))

    assert not any(each.succeeded for each in (refused, hung, gone))
    assert "FAILED_PRECONDITION: deploy is running" in refused.text
    assert "DEADLINE_EXCEEDED" in hung.text


def command(hook: HookCall) -> Command:
    step = Step(4, StepKind.HOOK, subject=hook.hook.subject, state=StepState.RUNNING)
    return HookCommand(step, hook.facts.recovery, call=hook)


async def test_hook_is_not_called_under_a_lease_that_is_lost(caller: HookCaller, tmp_path: Path) -> None:
    lease = FakeLease(7)
    guard, touched = lease.guard(), tmp_path / "touched"
    lease.lose()

    with pytest.raises(LeaseLost):
        await caller.execute(command(call(RunProgram(("/bin/touch", str(touched))))), guard)
    assert not touched.exists()


async def test_hook_may_outlast_its_hold(caller: HookCaller) -> None:
    hold_until_ns = boottime_ns() + to_nanoseconds(timedelta(seconds=5))
    guard = FakeLease(7, valid_for=timedelta(seconds=1)).guard().for_step(hold_until_ns)

    done = await caller.execute(command(call(RunProgram(("/bin/true",)), timedelta(minutes=5))), guard)
    assert (done.number, done.state) == (4, StepState.DONE)


async def test_step_of_a_hook_that_failed_says_which_attempt_it_was(caller: HookCaller) -> None:
    failing = call(RunProgram(("/bin/false",)))
    failing = replace(failing, hook=replace(failing.hook, on_failure=OnFailure.RETRY))

    result = await caller.execute(command(failing), FakeLease(7).guard())

    assert result.state is StepState.FAILED
    assert result.error.startswith("attempt 1 of 3: exit code 1 after ")
