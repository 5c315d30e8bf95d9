"""The host of an operator, which runs the real `primacy` commands against the simulated nodes, and sends requests."""

import asyncio
import io
import shlex
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import aclosing, redirect_stderr, redirect_stdout, suppress
from datetime import timedelta
from typing import Any, Final

import grpc
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2, planned_work_pb2

from services.ctl.client import ANALYSIS, HEALTH, PLANNED_WORK, Api, Suite
from services.ctl.commands.recoveries import follow as follow_recovery
from services.ctl.commands.recoveries import outcome
from services.ctl.failure import CtlError, Exit
from services.ctl.session import SHELL, Shell
from services.shared.advice.advice import Advice, Request
from services.shared.advice.convert import advice_from_proto
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import follow
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import InstanceKey
from tests.simulation.checker import Checker
from tests.simulation.commands import Command, parse, root, why_rejected, with_reason
from tests.simulation.coverage import Coverage
from tests.simulation.node import Installation, Node
from tests.simulation.processes import Process
from tests.support.advice import call_of

HOST: Final = "workstation"
_USER: Final = "ann"
_TIMEOUT_S: Final = 15.0
_PATIENCE_S: Final = 60.0
"""After this time, the operator interrupts a command that still waits."""


class _Suite(Suite):
    """The client of the command line, with the channels of a simulated process."""

    def __init__(self, process: Process, nodes: Sequence[NodeAddress], timeout_s: float) -> None:
        super().__init__(nodes, timeout_s)
        self._process = process

    def channel(self, endpoint: str) -> Any:
        return self._channels.setdefault(endpoint, self._process.open_channel(endpoint))


@types.coroutine
def _printing_to[T](output: io.StringIO, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a coroutine, and redirect what it prints. The streams are global, and other commands run meanwhile."""
    resume: Callable[[Any], Any] = work.send
    value = None
    while True:
        try:
            with redirect_stdout(output), redirect_stderr(output):
                awaited = resume(value)
        except StopIteration as end:
            result: T = end.value
            return result
        try:
            resume, value = work.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001  It is raised in the coroutine.
            resume, value = work.throw, error


class Workstation:
    """A host outside the sites.

    Attributes:
        exit_code: That of the last command.
        output: What that command has printed, on one line.
    """

    def __init__(self, installation: Installation, nodes: Sequence[Node], checker: Checker) -> None:
        self._world = installation.world
        self._world.sites[HOST] = "office"
        self._process = installation.process_on(HOST)
        self._nodes = nodes
        self._addresses = [node.address for node in nodes]
        self._checker = checker
        self.exit_code = Exit.OK
        self.output = ""

    @property
    def refusal(self) -> str:
        """The output of the last command if it has failed, else empty."""
        return "" if self.exit_code in (Exit.OK, Exit.WRONG) else self.output

    async def run(self, line: str) -> bool:
        """Run `primacy LINE`, with a reason if it needs one; return whether it has done its work, even with losses."""
        complete, output = with_reason(line), io.StringIO()
        if problem := why_rejected(complete):
            self.exit_code, self.output = Exit.USAGE, problem
        else:
            command = parse(complete)
            self._checker.before_command(command)
            self.exit_code = await self._process.spawn(self._execute(complete, output))
            self.output = " ".join(output.getvalue().split())
            self._checker.after_command(command, self.exit_code)
        self._world.note(f"primacy {line}{self.refusal and ' fails'}", self.refusal[-300:])
        return not self.refusal

    async def run_in(self, site: str, line: str) -> bool:
        """Run a command from a site, which may be cut off from the others."""
        self._world.sites[HOST] = site
        try:
            return await self.run(line)
        finally:
            self._world.sites[HOST] = "office"

    async def _execute(self, line: str, output: io.StringIO) -> Exit:
        addresses, begun = self._addresses, list[Coroutine[Any, Any, Exit | None]]()

        async def execute() -> Exit:
            SHELL.set(
                Shell(lambda _, timeout_s, __: _Suite(self._process, addresses, timeout_s), begun.append, lambda: _USER)
            )
            with root().make_context("primacy", shlex.split(line)) as context:
                root().invoke(context)
            return await begun[0] or Exit.OK

        try:
            async with asyncio.timeout(_PATIENCE_S):
                return await _printing_to(output, execute())
        except TimeoutError:
            output.write("^C")
            return Exit.INTERRUPTED
        except CtlError as error:
            output.write(str(error))
            return error.exit_code

    async def send(self, request: Request) -> bool:
        """Send a request of advice as a program would, and wait for its work; return whether that is done."""
        command = parse(request.command)  # The checker takes its orders in this form.
        self._checker.before_command(command)
        self.exit_code, self.output = await self._process.spawn(self._send(request))
        self._checker.after_command(command, self.exit_code)
        self._world.note(f"primacy {request.command}{self.refusal and ' fails'}", self.refusal[-300:])
        return not self.refusal

    async def _send(self, request: Request) -> tuple[Exit, str]:
        call = call_of(request, request_id=str(new_uuid()), owner=_USER, reason="advice")
        try:
            async with asyncio.timeout(_PATIENCE_S), _Suite(self._process, self._addresses, _PATIENCE_S) as suite:
                response = await suite.leader(call)
                if "recovery" in response.DESCRIPTOR.fields_by_name:
                    recovery_id = response.recovery.recovery_id
                elif "change" in response.DESCRIPTOR.fields_by_name:
                    recovery_id = response.change.recovery_id
                else:
                    return Exit.OK, ""
                *_, ended = [recovery async for recovery in follow_recovery(suite, recovery_id, own_work=True)]
                return outcome(ended), ended.error or "it has failed"
        except TimeoutError:
            return Exit.INTERRUPTED, "^C"
        except CtlError as error:
            return error.exit_code, str(error)

    async def insist(self, line: str) -> bool:
        """Repeat a command until it has done its work, or there is nothing for it to remove; False = it never has."""
        for _ in range(60):
            if await self.run(line) or (self.exit_code is Exit.NOT_FOUND and line.startswith("server downtime end")):
                return True
            if self.exit_code is Exit.USAGE:
                break
            await asyncio.sleep(2)
        return False

    # `primacy roll` starts a program for each server, so the simulator makes the calls of that command itself.

    async def until_idle(self, request: Any) -> Any:
        """Repeat a request of planned work for a minute, or until it waits for nothing; or raise `AioRpcError`."""
        deadline_s = self._world.now_s + _PATIENCE_S
        while True:
            try:
                response = await self.call(PLANNED_WORK, request)
            except grpc.aio.AioRpcError as error:
                is_lost = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                if not is_lost or self._world.now_s > deadline_s:
                    raise
                await asyncio.sleep(1)
                continue
            for effect in response.progress.effects:
                self._world.note(f"  {effect}")
            if not response.progress.waits_for or self._world.now_s > deadline_s:
                return response

    async def roll(self, cluster: str, work: Callable[[InstanceKey], Awaitable[None]]) -> str:
        """Run `primacy roll` with work on each server; return why it has stopped, empty = it is complete."""
        request = planned_work_pb2.RollRequest(cluster=cluster, client_id=str(new_uuid()), begin=True, owner=_USER)
        command = Command("roll", cluster, {})

        async def advance() -> tuple[str, str]:
            try:
                response = await self.until_idle(request)
            except grpc.aio.AioRpcError as error:
                return "", parse_error(error).message
            return response.ready, response.progress.waits_for

        self._checker.before_command(command)
        ready, problem = await self._process.spawn(advance())
        while ready:
            self._checker.statements.judge_drained(ready)
            await work(InstanceKey.parse(ready))
            request.begin, request.serviced = False, ready
            ready, problem = await self._process.spawn(advance())
        self._checker.after_command(command, Exit.REFUSED if problem else Exit.OK)
        self._world.note(f"primacy roll {cluster}{problem and ' fails'}", problem[:200])
        return problem

    # Calls of the API.

    async def call(self, api: Api[Any], request: Any) -> Any:
        """Return the response of the first node that can give one, or raise `AioRpcError`."""
        *others, last = sorted(self._nodes, key=lambda node: not node.leads)
        for node in others:
            try:
                return await self._ask(node, api, request)
            except grpc.aio.AioRpcError as error:
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                    raise
        return await self._ask(last, api, request)

    def _ask(self, node: Node, api: Api[Any], request: Any, timeout_s: float | None = _TIMEOUT_S) -> Any:
        stub = api.stub(self._process.open_channel(node.address.endpoint(api.service)))
        method: Callable[..., Awaitable[Any]] = getattr(stub, request.DESCRIPTOR.name.removesuffix("Request"))
        return method(request, timeout=timeout_s)

    async def read(self, api: Api[Any], request: Any) -> Any:
        """Return the response to a request that changes nothing, or raise `AioRpcError`."""
        return await self._process.spawn(self.call(api, request))

    async def advice(self) -> list[Advice]:
        """Return what `primacy status --full` and `primacy status` advise now, the most severe first."""
        findings = (await self.call(ANALYSIS, analysis_pb2.ListFindingsRequest())).findings
        advised = (await self.call(HEALTH, health_pb2.AdviseRequest(findings=findings))).advice
        health = await self.call(HEALTH, health_pb2.GetHealthRequest())
        problems = [(finding.severity, advice) for finding, advice in zip(findings, advised, strict=True)]
        problems += [(cause.severity, cause.advice) for cluster in health.clusters for cause in cluster.conditions]
        problems.sort(key=lambda problem: -problem[0])
        return list(dict.fromkeys(advice_from_proto(advice) for _, advice in problems if advice.options))

    async def count_findings(self, coverage: Coverage) -> None:
        """Count the findings of one node, until cancelled."""
        kinds: dict[str, int] = {}
        while True:
            call = self._ask(self._nodes[-1], ANALYSIS, analysis_pb2.WatchFindingsRequest(), None)
            with suppress(DependencyUnavailable):
                async with aclosing(follow(call, "analysis", timedelta(seconds=5))) as messages:
                    async for message in messages:
                        for finding in message.changed:
                            if kinds.get(finding.instance) != finding.kind:
                                kinds[finding.instance] = finding.kind
                                name = analysis_pb2.FindingKind.Name(finding.kind)
                                coverage.count("rules", name.removeprefix("FINDING_KIND_").lower())
            await asyncio.sleep(1)
