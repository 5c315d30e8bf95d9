"""`primacy up`: run a node, or several, on this machine."""

import asyncio
import contextlib
import enum
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from copy import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Annotated, NoReturn

import typer
from primacy.recovery.v1 import recovery_pb2

from services.ctl.arguments import parse_instance
from services.ctl.client import RECOVERY, Suite
from services.ctl.client_settings import read_client_settings
from services.ctl.command import Output, command
from services.ctl.commands.recoveries import ended
from services.ctl.configuration import configured_mode, mistakes
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.node_files import NodeFiles
from services.ctl.settings import CtlSettings
from services.ctl.text import good, line, strong
from services.ctl.up.layout import (
    PORT_STEP,
    START_ORDER,
    NodeSpec,
    ServiceSpec,
    SuiteOptions,
    check_password_file,
    check_ports,
    check_shape,
    claimed,
    default_data,
    node_specs,
    nodes_of,
    service_spec,
    suite_services,
)
from services.ctl.up.node import prepared_services, serve_all, stop_signal
from services.ctl.up.processes import open_log
from services.ctl.up.supervisor import Backoff, Event, EventKind, Supervisor, UpEvent, announce, event_json, event_line
from services.ctl.views.recoveries import recoveries_lines
from services.shared.runtime.config.nodes import DEFAULT_BASE_PORT, LAST_OFFSET, NodeAddress, Service
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.values import CONFIG_VARIABLE, EXIT_CONFIG, config_path
from services.shared.runtime.security.identification import local_users
from services.shared.runtime.service import Serve, ServiceFailed
from services.shared.wording import quoted


class Policy(enum.StrEnum):
    """What recovery may do automatically."""

    ACT = "act"
    OBSERVE = "observe"


_CALL_TIMEOUT_S = 5.0
_CRASHES_VARIABLE = "_PRIMACY_UP_CRASHES"
_POLL_S = 2.0
_RECENT_RECOVERIES = 20
_MAX_NODES = 7
_LAST_BASE_PORT = 65535 - LAST_OFFSET - PORT_STEP * (_MAX_NODES - 1)


@command()
def up(
    output: Output[UpEvent],
    nodes: Annotated[int, typer.Option(min=1, max=_MAX_NODES, help="Number of nodes; 3 survive the loss of one.")] = 1,
    data: Annotated[
        Path | None,
        typer.Option(file_okay=False, help="Directory for data and logs. [default: ~/.local/state/primacy]"),
    ] = None,
    base_port: Annotated[
        int,
        typer.Option(
            min=1,
            max=_LAST_BASE_PORT,
            help=f"First port of the first node; each further node starts {PORT_STEP} higher.",
        ),
    ] = DEFAULT_BASE_PORT,
    seed: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="HOST:PORT of a server to discover; repeatable.")
    ] = None,
    mysql_user: Annotated[str, typer.Option(envvar="PRIMACY_MYSQL_USER", help="Account on the MySQL servers.")] = "",
    mysql_password_file: Annotated[
        Path | None, typer.Option(envvar="PRIMACY_MYSQL_PASSWORD_FILE", help="File with the password of --mysql-user.")
    ] = None,
    reader_user: Annotated[
        str, typer.Option(envvar="PRIMACY_READER_USER", help="Read-only account for discovery.")
    ] = "",
    reader_password_file: Annotated[
        Path | None,
        typer.Option(envvar="PRIMACY_READER_PASSWORD_FILE", help="File with the password of --reader-user."),
    ] = None,
    policy: Annotated[
        Policy | None, typer.Option(help="act: recover automatically; observe: only report. [default: observe]")
    ] = None,
) -> None:
    """Run a node on this machine, or several: --nodes 3.

    It changes no server unless you add --policy act. It serves only your Unix user and root.

    A node is one process with all five services and SQLite stores; nothing else needs to be installed. Prints the
    address of the web console, and a line for each recovery. Restarts a node if a service fails, writes logs to the
    data directory, and stops everything on Ctrl-C. Other settings of the services are taken from the environment
    (PRIMACY_DISCOVERY_POLL=1s), or in a file that PRIMACY_CONFIG names. Exits if they are invalid.

    After `primacy init` or `primacy join`, and without options, it runs that node in place of systemd, with that
    node's settings.
    """
    options = SuiteOptions(
        data=(data or default_data()).expanduser().absolute(),
        node_count=nodes,
        base_port=base_port,
        mysql_user=mysql_user,
        mysql_password_file=_absolute(mysql_password_file),
        reader_user=reader_user,
        reader_password_file=_absolute(reader_password_file),
        seeds=tuple(str(parse_instance(text)) for text in seed or ()),
        policy=policy.value if policy else "",
        environment=os.environ,
    )
    has_options = options != SuiteOptions(default_data().absolute(), environment=os.environ)
    files = _set_up_node() if CONFIG_VARIABLE in os.environ or not has_options else None
    if files is not None and has_options:
        raise CtlError(f"{files.config_file} describes this node: run `primacy up` without options", Exit.USAGE)
    if not (_run_local_group(options, output) if files is None else _run_node(files, output)):
        raise typer.Exit(int(Exit.REFUSED))


def _set_up_node() -> NodeFiles | None:
    """Return the files that `primacy init` or `primacy join` has completed; None = this user can read none."""
    path = config_path(os.environ)
    if path is None or not os.access(path, os.R_OK):
        return None
    with file_errors():
        files = NodeFiles.of(None)
        return files if files.member_id else None


def _run_node(files: NodeFiles, output: Output[UpEvent]) -> bool:
    if problems := mistakes(os.environ):
        raise CtlError("\n".join(map(str, problems)), Exit.REFUSED)
    with file_errors():
        if files.data_dir.stat().st_uid != os.geteuid():  # Its owner could not open the files of another user.
            raise CtlError(f"{files.data_dir} belongs to another user: start the node as that user", Exit.REFUSED)
    settings = load_settings(CtlSettings, os.environ)
    specs = [
        service_spec(settings.node, settings.address, service, files.data_dir / "logs", {}) for service in START_ORDER
    ]
    check_ports(specs, "if this node is already running, `primacy status` shows it")
    return _run((settings.address,), specs, configured_mode(os.environ) or Policy.ACT.value, output)


def _run_local_group(options: SuiteOptions, output: Output[UpEvent]) -> bool:
    os.environ.setdefault(CONFIG_VARIABLE, "")  # The file of an installed node does not describe these nodes.
    if options.node_count == 1 and not os.environ[CONFIG_VARIABLE]:
        # No other node could take over, so short timers would only cost processor time.
        os.environ.setdefault("PRIMACY_CONSENSUS_PROFILE", "wan")
    check_password_file("--mysql-password-file", options.mysql_password_file)
    check_password_file("--reader-password-file", options.reader_password_file)
    _check_local_users()
    options = replace(options, policy=options.policy or configured_mode(os.environ) or Policy.OBSERVE.value)
    with claimed(options):
        specs = suite_services(options)
        check_ports(specs)
        check_shape(options)
        return _run(nodes_of(options), specs, options.policy, output)


def _check_local_users() -> None:
    """Raise `CtlError` if the services could not tell their owner from the other users of this machine."""
    settings = load_settings(CtlSettings, os.environ)
    if settings.tls_enabled or settings.allow_plaintext:
        return
    try:
        local_users()
    except OSError as error:
        raise CtlError(
            f"every user of this machine could control the node, because {error}; "
            "set a node up with `primacy init`, or accept that with PRIMACY_ALL_ALLOW_PLAINTEXT=true",
            Exit.REFUSED,
        ) from None


def _absolute(path: Path | None) -> Path | None:
    return None if path is None else path.expanduser().absolute()


def _run(addresses: Sequence[NodeAddress], specs: Sequence[ServiceSpec], mode: str, output: Output[UpEvent]) -> bool:
    """Run one node in this process, or several as its children; return False if one could not start."""
    nodes, suite = node_specs(specs), Suite(addresses, _CALL_TIMEOUT_S, read_client_settings(os.environ))
    if len(nodes) > 1:
        has_started = asyncio.run(_supervise(nodes, suite, mode, output))
    else:
        has_started = True
        _OwnNode(nodes[0], suite, mode, output).run()
    _print_stopped(output)
    return has_started


def _print_event(output: Output[UpEvent], event: Event) -> None:
    output.show([event_line(event)], event_json(event))


def _print_stopped(output: Output[UpEvent]) -> None:
    output.show([line("stopped")], {"event": "stopped"})


class _OwnNode:
    """A node in this process. After the failure of a service, the process replaces itself with the same command."""

    def __init__(self, node: NodeSpec, suite: Suite, mode: str, output: Output[UpEvent]) -> None:
        self._node = node
        self._suite = suite
        self._mode = mode
        self._output = output
        self._backoff = Backoff(int(os.environ.pop(_CRASHES_VARIABLE, "0")))
        self._environment = dict(os.environ)
        self._stop = asyncio.Event()
        self._start_s = time.monotonic()

    def run(self) -> None:
        time.sleep(self._backoff.delay.total_seconds())
        self._start_s = time.monotonic()
        os.environ.update(self._node.environment)
        with file_errors():
            log_stream = open_log(self._node.log_file)  # It stays open: threads may log until the process ends.
        with prepared_services(self._fail, log_stream) as services:
            asyncio.run(self._serve(services))

    async def _serve(self, services: Mapping[Service, Serve]) -> None:
        stop_signal(self._stop, hurry=lambda: self._exit(Exit.OK))
        listening = partial(announce, self._node, os.getpid(), partial(_print_event, self._output))
        printing = asyncio.create_task(_print_progress(listening, self._suite, self._mode, self._output))
        serving = asyncio.create_task(serve_all(services, self._stop, self._fail))
        await self._stop.wait()
        printing.cancel()
        await asyncio.wait([printing, serving])

    def _fail(self, service: Service, failure: ServiceFailed) -> NoReturn:
        (spec,) = (spec for spec in self._node.services if spec.service is service)
        event = Event(EventKind.CRASHED, self._node, os.getpid(), failure.exit_code, None, str(failure), spec)
        backoff = self._backoff.after_crash(timedelta(seconds=time.monotonic() - self._start_s))
        restarts = failure.exit_code != EXIT_CONFIG and not self._stop.is_set()
        if restarts:
            event = replace(event, restart_in=backoff.delay)
        elif failure.exit_code == EXIT_CONFIG:
            event = replace(event, kind=EventKind.MISCONFIGURED)
        with contextlib.suppress(OSError):  # The reader of the output may have ended.
            _print_event(self._output, event)
            sys.stdout.flush()
        if not restarts:
            self._exit(Exit.REFUSED)
        environment = {**self._environment, _CRASHES_VARIABLE: str(backoff.crashes)}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606

    def _exit(self, code: Exit) -> NoReturn:
        with contextlib.suppress(OSError):
            _print_stopped(self._output)
            sys.stdout.flush()
        os._exit(code)


async def _supervise(nodes: Sequence[NodeSpec], suite: Suite, mode: str, output: Output[UpEvent]) -> bool:
    supervisor = Supervisor(nodes, partial(_print_event, output))
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(number, supervisor.stop)
    printing = asyncio.create_task(_print_progress(supervisor.all_listen, suite, mode, output))
    try:
        return await supervisor.run()
    finally:
        printing.cancel()
        await asyncio.wait([printing])


async def _print_progress(
    all_listen: Callable[[], Awaitable[None]], suite: Suite, mode: str, output: Output[UpEvent]
) -> None:
    """Print how to use the nodes once they listen, then each recovery when it has ended; runs until cancelled."""
    request = recovery_pb2.ListRecoveriesRequest(page_size=_RECENT_RECOVERIES)
    request.since_time.GetCurrentTime()
    await all_listen()
    _print_ready(suite, mode, output)
    listing = RECOVERY.call(lambda stub: stub.ListRecoveries, request)
    printed_ids: set[str] = set()
    async with suite:
        while True:
            with contextlib.suppress(CtlError):  # A node that is down has its own event.
                for listed in reversed((await suite.first(listing, suite.nodes)).recoveries):
                    if ended(listed) and listed.recovery_id not in printed_ids:
                        wanted = recovery_pb2.GetRecoveryRequest(recovery_id=listed.recovery_id)
                        call = RECOVERY.call(lambda stub: stub.GetRecovery, wanted)
                        recovery = (await suite.first(call, suite.nodes)).recovery
                        printed_ids.add(recovery.recovery_id)
                        event: UpEvent = {"event": "recovery", "recovery": recovery}
                        # A pipe that is not read would block the event loop, and with it the node.
                        await asyncio.to_thread(output.show, recoveries_lines([recovery]), event)
            await asyncio.sleep(_POLL_S)


def _print_ready(suite: Suite, mode: str, output: Output[UpEvent]) -> None:
    nodes = ",".join(map(str, suite.nodes))
    scheme = "https" if suite.settings.tls_enabled else "http"
    console = f"{scheme}://{suite.nodes[0].endpoint(Service.GATEWAY)}/"
    lines = [
        line(good("all services listen"), "; Ctrl-C stops them"),
        line("web console:  ", strong(console)),
        line("command line: ", strong(f"primacy status --nodes {quoted(nodes)}")),
        line("mode:         ", strong(mode), "" if mode == Policy.ACT else "; no failover, and no server is changed"),
    ]
    output.show(lines, {"event": "ready", "nodes": nodes, "console": console, "mode": mode})
