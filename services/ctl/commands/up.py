"""`primacy up`: run a node, or several, on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

import typer
from primacy.recovery.v1 import recovery_pb2

from services.ctl.arguments import parse_instance
from services.ctl.client import RECOVERY, Suite, load_ctl_settings
from services.ctl.commands.recoveries import ended
from services.ctl.commands.setup import file_errors
from services.ctl.configuration import mistakes
from services.ctl.failure import CtlError, Exit
from services.ctl.node_files import NodeFiles
from services.ctl.session import Output, command
from services.ctl.settings import CtlSettings
from services.ctl.text import good, line, strong
from services.ctl.up.layout import (
    PORT_STEP,
    START_ORDER,
    ProcessSpec,
    SuiteOptions,
    check_password_file,
    check_ports,
    check_shape,
    claimed,
    default_data,
    nodes_of,
    process_of,
    suite_processes,
)
from services.ctl.up.processes import Fork, fork_services
from services.ctl.up.supervisor import Event, Supervisor, UpEvent, event_json, event_line
from services.ctl.views.recoveries import recoveries_lines
from services.shared.runtime.config.nodes import DEFAULT_BASE_PORT, LAST_OFFSET, NodeAddress, Service
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.values import CONFIG_VARIABLE, config_path


class Policy(enum.StrEnum):
    """What recovery may do automatically."""

    ACT = "act"
    OBSERVE = "observe"


_CALL_TIMEOUT_S = 5.0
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
    policy: Annotated[Policy | None, typer.Option(help="act: recover automatically; observe: only report.")] = None,
) -> None:
    """Run a node on this machine, or several: --nodes 3.

    A node consists of all five services, with SQLite stores; nothing else needs to be installed. Prints the address
    of the web console, and a line for each recovery. Restarts services that crash, writes their logs to the data
    directory, and stops everything on Ctrl-C. Other settings of the services are taken from the environment
    (PRIMACY_DISCOVERY_POLL=1s), or in a file that PRIMACY_CONFIG names. Exits if they are invalid.

    After `primacy init` or `primacy join`, and without options, it runs that node in place of systemd.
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
        process_of(settings.node, settings.address, service, files.data_dir / "logs", {}) for service in START_ORDER
    ]
    check_ports(specs, "if this node is already running, `primacy status` shows it")
    return asyncio.run(_supervise((settings.address,), specs, fork_services(specs), output))


def _run_local_group(options: SuiteOptions, output: Output[UpEvent]) -> bool:
    os.environ.setdefault(CONFIG_VARIABLE, "")  # The file of an installed node does not describe these nodes.
    if options.node_count == 1 and not os.environ[CONFIG_VARIABLE]:
        # No other node could take over, so short timers would only cost processor time.
        os.environ.setdefault("PRIMACY_CONSENSUS_PROFILE", "wan")
    check_password_file("--mysql-password-file", options.mysql_password_file)
    check_password_file("--reader-password-file", options.reader_password_file)
    with claimed(options):
        specs = suite_processes(options)
        check_ports(specs)
        check_shape(options)
        return asyncio.run(_supervise(nodes_of(options), specs, fork_services(specs), output))


def _absolute(path: Path | None) -> Path | None:
    return None if path is None else path.expanduser().absolute()


async def _supervise(
    nodes: Sequence[NodeAddress], specs: Sequence[ProcessSpec], forks: Mapping[str, Fork], output: Output[UpEvent]
) -> bool:
    def report(event: Event) -> None:
        output.show([event_line(event)], event_json(event))

    suite = Suite(nodes, _CALL_TIMEOUT_S, load_ctl_settings())
    supervisor = Supervisor(specs, report, forks)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(number, supervisor.stop)
    printing = asyncio.create_task(_print_progress(supervisor, suite, output))
    try:
        return await supervisor.run()
    finally:
        printing.cancel()
        await asyncio.wait([printing])
        output.show([line("stopped")], {"event": "stopped"})


async def _print_progress(supervisor: Supervisor, suite: Suite, output: Output[UpEvent]) -> None:
    """Print how to use the nodes once they listen, then each recovery when it has ended; runs until cancelled."""
    request = recovery_pb2.ListRecoveriesRequest(page_size=_RECENT_RECOVERIES)
    request.since_time.GetCurrentTime()
    await supervisor.all_listen()
    _print_ready(suite, output)
    listing = RECOVERY.call(lambda stub: stub.ListRecoveries, request)
    printed_ids: set[str] = set()
    async with suite:
        while True:
            with contextlib.suppress(CtlError):  # The supervisor reports a service that is down.
                for listed in reversed((await suite.first(listing, suite.nodes)).recoveries):
                    if ended(listed) and listed.recovery_id not in printed_ids:
                        wanted = recovery_pb2.GetRecoveryRequest(recovery_id=listed.recovery_id)
                        call = RECOVERY.call(lambda stub: stub.GetRecovery, wanted)
                        recovery = (await suite.first(call, suite.nodes)).recovery
                        printed_ids.add(recovery.recovery_id)
                        output.show(recoveries_lines([recovery]), {"event": "recovery", "recovery": recovery})
            await asyncio.sleep(_POLL_S)


def _print_ready(suite: Suite, output: Output[UpEvent]) -> None:
    nodes = ",".join(map(str, suite.nodes))
    scheme = "https" if suite.settings is not None and suite.settings.tls_enabled else "http"
    console = f"{scheme}://{suite.nodes[0].endpoint(Service.GATEWAY)}/"
    lines = [
        line(good("all services listen"), "; Ctrl-C stops them"),
        line("web console:  ", strong(console)),
        line("command line: ", strong(f"primacy status --nodes {nodes}")),
    ]
    output.show(lines, {"event": "ready", "nodes": nodes, "console": console})
