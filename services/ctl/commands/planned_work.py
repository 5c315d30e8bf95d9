"""`primacy drain`, `undrain`, `roll`, `add`, `retire` and `cluster drill`: planned work."""

import asyncio
import hashlib
import shlex
import sys
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import planned_work_pb2 as pb

from services.ctl.arguments import (
    ClusterArgument,
    ForceOption,
    PlanOption,
    ReasonOption,
    WaitTimeoutOption,
    YesOption,
    parse_endpoint,
    parse_instance,
    parse_optional_span,
    parse_seconds,
    password_of,
)
from services.ctl.client import PLANNED_WORK
from services.ctl.command import command
from services.ctl.commands.cluster import UndoSettingsOption, offer_undoing
from services.ctl.confirmation import confirm_plan, dry_run
from services.ctl.failure import CtlError, Exit, usage_errors
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import dim, good, line, strong, wrapped
from services.ctl.views.impact import consequence_lines
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.values import parse_time
from services.shared.runtime.system import new_uuid

_MAX_CALL_S: Final = 10
"""The longest wait of one call, and so the interval between two reports of progress."""
_REPEAT: Final = "the progress is recorded: repeat the command to continue"
_IMPACT: Final = attrgetter("progress.impact")

WorkSession = CommandSession[pb.Progress]
ServerArgument = Annotated[str, typer.Argument(metavar="[HOST:PORT]", help="One server; or use --host or --site.")]
HostOption = Annotated[str, typer.Option("--host", metavar="HOST", help="All servers of this host.")]
SiteOption = Annotated[str, typer.Option("--site", metavar="SITE", help="The servers of this site.")]
OnlyClusterOption = Annotated[str, typer.Option("--cluster", metavar="CLUSTER", help="Only servers of this cluster.")]
SuccessorOption = Annotated[
    str, typer.Option("--to", metavar="HOST:PORT", help="The new primary; default: the best replica.")
]
RestartOption = Annotated[
    bool, typer.Option("--await-restart", help="Wait until the server has restarted, as after `reboot`.")
]

drill = typer.Typer(help="Schedule a switchover, to prove that a promotion works.", no_args_is_help=True)


class _Work:
    """Repeats the request of a command, and shows each effect and each reason to wait once."""

    def __init__(self, session: WorkSession, wait_timeout: str = "1m", soak_s: float = 0.0) -> None:
        self._session = session
        self._limit = wait_timeout
        self._limit_s = parse_seconds(wait_timeout) + soak_s
        self._has_begun = False
        self._impact: Impact | None = None
        self.effects: list[str] = []

    async def until_idle(self, request: Any) -> Any:
        """Return the first response that waits for nothing, or raise `CtlError`."""
        deadline_s, waits_for, wait_s = monotonic_s() + self._limit_s, "", 1
        while True:
            if hasattr(request, "wait"):
                request.wait.seconds = min(wait_s, max(1, int(self._session.suite.timeout_s / 3)))
            response = await self._call(request)
            new = [effect for effect in response.progress.effects if effect not in self.effects]
            self.effects += new
            self._impact = response.progress.impact if response.progress.HasField("impact") else None
            self._session.show_progress(*map(line, new))
            if isinstance(request, pb.RollRequest) and response.HasField("roll"):
                request.begin = False
            if not response.progress.waits_for:
                return response
            if response.progress.waits_for != waits_for:
                self._session.show_progress(line(dim(f"  waiting: {response.progress.waits_for}")))
            waits_for, wait_s = response.progress.waits_for, 1 if new else min(2 * wait_s, _MAX_CALL_S)
            if monotonic_s() > deadline_s:
                raise CtlError(f"not done after {self._limit}: {waits_for}; {_REPEAT}", Exit.REFUSED)

    async def _call(self, request: Any) -> Any:
        method = request.DESCRIPTOR.name.removesuffix("Request")
        try:
            response = await self._session.suite.leader(PLANNED_WORK.call(lambda stub: getattr(stub, method), request))
        except CtlError as error:
            if self._has_begun and isinstance(request, pb.RetireServerRequest) and error.exit_code is Exit.NOT_FOUND:
                return pb.RetireServerResponse()  # The answer to the call that forgot it was lost.
            raise
        self._has_begun = True
        return response

    async def complete(self, request: Any, summary: str = "") -> None:
        """Repeat a request until it is done, and show the result."""
        with continues(_REPEAT):
            await self.until_idle(request)
        self.finish(summary, is_plan=getattr(request, "validate_only", False))

    def finish(self, summary: str, *, is_plan: bool = False) -> None:
        lines = [] if self._impact is None else wrapped(consequence_lines(self._impact))
        lines += [line("plan; nothing was changed")] if is_plan else [line(good(summary))] if summary else []
        self._session.show(lambda: lines, pb.Progress(done=True, effects=self.effects, impact=self._impact))


def _scope(instance: str, host: str, site: str) -> dict[str, Any]:
    given = {name: value for name, value in {"instance": instance, "host": host, "site": site}.items() if value}
    if len(given) != 1:
        raise CtlError("name exactly one of HOST:PORT, --host and --site", Exit.USAGE)
    return {"instance": parse_endpoint(instance)} if instance else given


@command(timeout="30s")
async def drain(
    session: WorkSession,
    instance: ServerArgument = "",
    host: HostOption = "",
    site: SiteOption = "",
    cluster: OnlyClusterOption = "",
    successor: SuccessorOption = "",
    duration: Annotated[
        str, typer.Option("--for", "--duration", metavar="DURATION", help="Length of the downtime; default: 12h.")
    ] = "",
    reason: ReasonOption = "",
    force: ForceOption = False,
    plan: PlanOption = False,
    wait_timeout: WaitTimeoutOption = "10m",
) -> None:
    """Take a server, a host or a site out of service, so that it can be stopped.

    The primary role, replicas, readers and acknowledgements move to other servers, and a downtime begins. It returns
    when that is done. Exit code 1 if the durability could not be kept; nothing is drained then.
    """
    request = pb.DrainRequest(
        **_scope(instance, host, site),
        cluster=cluster,
        successor=successor and parse_endpoint(successor),
        duration=parse_optional_span(duration),
        owner=requester(),
        reason=reason,
        force=force,
        validate_only=plan,
    )
    work, call = _Work(session, wait_timeout), PLANNED_WORK.call(lambda stub: stub.Drain, request)
    await confirm_plan(session, call, _IMPACT, skip=plan)
    await work.complete(request, f"{instance or host or site} is drained, and may be stopped")


@command(timeout="30s")
async def undrain(
    session: WorkSession,
    instance: ServerArgument = "",
    host: HostOption = "",
    site: SiteOption = "",
    cluster: OnlyClusterOption = "",
    await_restart: RestartOption = False,
    force: Annotated[bool, typer.Option("--force", help="End the drain at once, whatever the state.")] = False,
    wait_timeout: WaitTimeoutOption = "30m",
) -> None:
    """Return a drained server, host or site to service, when it has caught up.

    It waits until the server responds, and starts its replication unless you have stopped that. The primary role does
    not move back. Exit code 1 if the server cannot replicate, or is not back in time; it then stays drained.
    """
    request = pb.UndrainRequest(
        **_scope(instance, host, site), cluster=cluster, await_restart=await_restart, force=force, owner=requester()
    )
    await _Work(session, wait_timeout).complete(request, f"{instance or host or site} is not drained any more")


@command(timeout="30s")
async def roll(
    session: WorkSession,
    cluster: ClusterArgument,
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- COMMAND...", help="Runs here for each server; {host} and {port} are replaced."),
    ] = None,
    site: SiteOption = "",
    successor: SuccessorOption = "",
    await_restart: RestartOption = False,
    soak: Annotated[
        str, typer.Option(metavar="DURATION", help="Watch each server in service for this long before the next.")
    ] = "",
    pause_before_primary: Annotated[
        bool, typer.Option("--pause-before-primary", help="End after the replicas; continue without this option.")
    ] = False,
    ignore_option: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Continue although the new version lacks this server option; repeatable."),
    ] = None,
    resume: Annotated[bool, typer.Option("--resume", help="Continue an unfinished roll with another command.")] = False,
    cancel: Annotated[bool, typer.Option("--cancel", help="Discard the progress of an unfinished roll.")] = False,
    reason: ReasonOption = "",
    force: ForceOption = False,
    plan: PlanOption = False,
    wait_timeout: Annotated[str, typer.Option(metavar="DURATION", help="Longest wait between two commands.")] = "30m",
) -> None:
    """Run a command for each server of a cluster in turn, while that server is drained.

    For example: primacy roll shop -- ssh {host} 'apt upgrade -y && systemctl restart mysql'

    Replicas are first, then the primary, after one switchover. It stops at the first problem, with exit code 1. After
    that or any other interruption, the same command continues with the server that was not finished. An upgrade stops
    after the first replica if the new version lacks the plugin of an account, or an option of the other servers.
    """
    work, words = _Work(session, wait_timeout, parse_seconds(soak) if soak else 0.0), words or []
    if cancel:
        if words or plan:
            raise CtlError("--cancel takes neither a command nor --plan", Exit.USAGE)
        return await work.complete(pb.CancelRollRequest(cluster=cluster))
    if not words and not plan:
        raise CtlError("name a command after `--`; for other tools, use `primacy drain` and `undrain`", Exit.USAGE)
    request = pb.RollRequest(
        cluster=cluster,
        client_id=str(new_uuid()),
        begin=True,
        task=hashlib.sha256(repr((words, site)).encode()).hexdigest()[:16],  # A command may contain a password.
        resume=resume,
        site=site,
        successor=successor and parse_endpoint(successor),
        await_restart=await_restart,
        soak=parse_optional_span(soak),
        pause_before_primary=pause_before_primary,
        ignored_options=ignore_option,
        owner=requester(),
        reason=reason,
        force=force,
        validate_only=plan,
    )
    call = PLANNED_WORK.call(lambda stub: stub.Roll, request)
    await confirm_plan(session, call, _IMPACT, skip=plan)
    with continues(_REPEAT):
        while (response := await work.until_idle(request)).ready:
            count = f"{len(response.roll.finished) + 1} of {len(response.roll.finished) + len(response.roll.remaining)}"
            session.show_progress(line(strong(response.ready), f" ({count}): running {shlex.quote(words[0])}"))
            await _run(words, response.ready, session.output)
            request.serviced = response.ready
    if response.roll.remaining and not plan:
        primary = response.roll.remaining[0]
        work.effects.append(f"paused before the primary {primary}")
        return work.finish(f"the roll is paused before the primary {primary}: repeat it without --pause-before-primary")
    return work.finish(f"the roll is complete: {', '.join(response.roll.finished)}", is_plan=plan)


async def _run(words: Sequence[str], endpoint: str, output: OutputFormat) -> None:
    """Run the command for a server, without a shell, or raise `CtlError`."""
    server = parse_instance(endpoint)
    argv = [word.replace("{host}", server.host).replace("{port}", str(server.port)) for word in words]
    sys.stdout.flush()
    try:
        process = await asyncio.create_subprocess_exec(*argv, stdout=2 if output is OutputFormat.JSON else None)
        problem = f"ended with exit code {code}" if (code := await process.wait()) else ""
    except OSError as error:
        problem = f"could not be started: {error.strerror}"
    if problem:
        raise CtlError(
            f"the command for {endpoint} {problem}. That server stays drained, and the others are in service."
            " Repeat the roll to continue there; add --resume if you change the command",
            Exit.REFUSED,
        )


@command(timeout="60s")
async def add(
    session: WorkSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="A running server without tables.")],
    cluster: Annotated[str, typer.Option("--cluster", metavar="CLUSTER", help="The cluster that it joins.")],
    site: Annotated[
        str, typer.Option("--site", metavar="SITE", help="Its site; required if only the other members have one.")
    ] = "",
    admin_user: Annotated[
        str, typer.Option(metavar="USER", help="Its administrator, unless it has primacy's accounts already.")
    ] = "",
    admin_password_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The password of that account; default: ask for it.")
    ] = None,
    wait_timeout: WaitTimeoutOption = "24h",
) -> None:
    """Make a blank server a replica of a cluster, without an alarm.

    With the login of its administrator, the leader creates primacy's accounts there, and gives MySQL a free server ID
    and GTIDs. The data is copied as by `primacy server rebuild`. The server gets readers when it has caught up.
    """
    work = _Work(session, wait_timeout)
    request = pb.AddServerRequest(
        instance=parse_endpoint(instance), cluster=cluster, site=site, admin_user=admin_user, owner=requester()
    )
    if admin_password_file is not None and not admin_user:
        raise CtlError("--admin-password-file needs --admin-user", Exit.USAGE)
    if admin_user:
        request.admin_password = password_of(
            admin_user, admin_password_file, "--admin-user needs --admin-password-file"
        )
    await work.complete(request, f"{request.instance} is a member of {cluster}")


@command(timeout="30s")
async def retire(
    session: WorkSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="A member of a cluster; it may be dead.")],
    successor: SuccessorOption = "",
    undo_settings: UndoSettingsOption = None,
    reason: ReasonOption = "",
    yes: YesOption = False,
    plan: PlanOption = False,
    wait_timeout: WaitTimeoutOption = "10m",
) -> None:
    """Remove a server from its cluster for good, without an alarm.

    It is drained, its replication is removed, and it is forgotten. It keeps running, with its data. Exit code 1 if the
    durability could not be kept without it.
    """
    request = pb.RetireServerRequest(
        instance=parse_endpoint(instance),
        successor=successor and parse_endpoint(successor),
        owner=requester(),
        reason=reason,
        validate_only=plan,
    )
    call = PLANNED_WORK.call(lambda stub: stub.RetireServer, request)
    await confirm_plan(session, call, _IMPACT, skip=yes or plan)
    if undo_settings is None and not plan and can_ask(session.output):
        planned = await dry_run(session, call)
        undo_settings = planned.settings_remain and offer_undoing(session, planned.progress.effects)
    request.undo_settings = bool(undo_settings)
    await _Work(session, wait_timeout).complete(request, f"{request.instance} is retired, and may be switched off")


@command(drill, "set", timeout="10s")
async def set_drill(
    session: WorkSession,
    cluster: ClusterArgument,
    at: Annotated[
        str,
        typer.Option(metavar="TIME", help="Such as 2027-01-05T03:00Z; without an offset, in this host's time zone."),
    ],
    weekly: Annotated[bool, typer.Option("--weekly", help="Repeat it every seven days.")] = False,
    successor: SuccessorOption = "",
) -> None:
    """Schedule a switchover, once or weekly. It is skipped unless the cluster is healthy then.

    It replaces an earlier schedule. `primacy status CLUSTER` shows the next drill, and the last promotion.
    """
    request = pb.SetDrillRequest(
        cluster=cluster, weekly=weekly, successor=successor and parse_endpoint(successor), owner=requester()
    )
    with usage_errors("--at "):
        request.begin_time.FromDatetime(parse_time(at))
    await _Work(session).complete(request)


@command(drill, "unset", timeout="10s")
async def unset_drill(session: WorkSession, cluster: ClusterArgument) -> None:
    """Remove the scheduled switchover of a cluster."""
    await _Work(session).complete(pb.SetDrillRequest(cluster=cluster, owner=requester()))
