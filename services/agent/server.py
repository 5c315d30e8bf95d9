"""One database server of this host: watches its process and its disks, and carries out the actions on it."""

import asyncio
import logging
import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final, NoReturn

from primacy.recovery.v1 import agent_pb2 as pb
from primacy.recovery.v1.health_pb2 import AgentReport, OptionFileReport
from pyroute2 import AsyncIPRoute

from services.agent import sockets
from services.agent.binary_log import History, files_of, find_tail
from services.agent.copies import Copies
from services.agent.crashed_log import drop_in_marker, saved_tail
from services.agent.errors import Refused
from services.agent.firewall import Firewall
from services.agent.memory import Memory
from services.agent.next_start import Launch, installs_options, why_writable
from services.agent.option_file import OptionFile, find_program
from services.agent.process import Identity, Process, owner_of
from services.agent.replication_source import ReplicationSource
from services.agent.self_fence import Group, SelfFence
from services.agent.server_keys import read_key_fingerprints
from services.agent.settings import AgentSettings, ServerSettings
from services.agent.virtual_ip import VirtualIp
from services.shared.runtime.clock import boot_id

log = logging.getLogger(__name__)

_SEARCH_S: Final = 0.2
"""Interval at which a port without a listener is checked."""
_BLIND_S: Final = 5.0
"""The same if the process behind a listener was not found: that search reads all of `/proc`."""
_DRAIN_PAUSES_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4)
_DISKS_S: Final = 2.0
_NEXT_START_S: Final = 10.0
"""Interval of the check of the next start while it passes. Each run of `mariadbd` takes 13 ms of processor time."""
_ANNOUNCE_S: Final = 5.0
"""Interval at which virtual IPs are checked and announced again: a host that was cut off may have claimed them."""
_CONFIRMED_S: Final = 2.5
"""Without a newer assignment, virtual IPs stay as they are, and are not announced: they may have moved."""
_SHUTDOWN_PAUSES_S: Final = (0.01, 0.04, 0.15, 0.3, 0.5)
_RESCUE_CHECK_S, _CONNECT_S = 30.0, 4.0
"""Interval of the checks that a rescue would work, and the time for a connection, in which SYN is sent three times."""
_PART: Final = 16 << 10
"""Bytes of a file in one message; a node accepts twice as many from an agent."""
_LOAD, _REACH = "load the certificate for a rescue", "reach the rescue port of its primary"
_NO_INSTALLER: Final = "its unit lacks the `ExecStartPre` that installs the agent's option file"

Addresses = Collection[IPv4Address | IPv6Address]


class Server:
    """Create and use it in the event loop."""

    def __init__(self, settings: ServerSettings, agent: AgentSettings, memory: Memory, nodes: Group) -> None:
        self.port = settings.port
        self._settings = settings
        self._agent = agent
        self._memory = memory
        self._changed = nodes.report
        self._loop = asyncio.get_running_loop()
        self._firewall = Firewall(self.port)
        self.self_fence = SelfFence(self.port, memory, nodes, lambda: self._is_running, self._attempt)
        self._problems: dict[str, str] = {}
        self._free_percent: dict[str, int] = {}
        self._size_bytes: dict[str, int] = {}
        self._waits: set[tuple[int, str]] = set()
        self._stalled = False
        self._asks_for_rewinds = False
        self._key_fingerprints: list[str] = []
        self._offer: ReplicationSource | None = None
        self._copies = Copies(settings, lambda: self._process if self._is_running else None)
        self._option_file = OptionFile(settings, agent)
        self._option_file_lock = threading.Lock()
        self._option_file_report: OptionFileReport | None = None
        self._writable_start = ""
        self._passed_check: tuple[Process | None, OptionFileReport | None, float] = None, None, -math.inf
        """For which process and option file the check of the next start has last passed, and when."""
        self._rescue_source: tuple[str, int] | None = None
        self._rescue_source_changed = threading.Event()
        self._is_primary = False
        self._is_draining = False
        self._confirmed_s = -math.inf
        self._role_changed = asyncio.Event()
        self._virtual_ips = [
            VirtualIp(address, settings.interface, self.port, AsyncIPRoute()) for address in settings.virtual_ips
        ]
        if self._process is not None and self._process.identity != self._expected(self._process.identity):
            del memory.facts.processes[self.port]  # An operator has corrected the settings.

    @property
    def _process(self) -> Process | None:
        return self._memory.facts.processes.get(self.port)

    @property
    def _is_running(self) -> bool:
        return self._process is not None and self._is_alive(self._process)

    def report(self) -> AgentReport:
        return AgentReport(
            process=str(self._process or ""),
            running=self._is_running,
            gate_closed=self._firewall.is_blocked,
            free_percent=self._free_percent,
            size_bytes=self._size_bytes,
            stalled=self._stalled,
            virtual_ips={str(virtual_ip.address): virtual_ip.is_held for virtual_ip in self._virtual_ips},
            problems=[f"cannot {task}: {problem}" for task, problem in sorted(self._problems.copy().items())],
            rescue_port=self._settings.rescue_listener,
            has_rescue_certificate=bool(self._settings.rescue_cert_file) and _LOAD not in self._problems,
            rescue_blocked=_REACH in self._problems,
            asks_for_rewinds=self._asks_for_rewinds,
            copy=self._copies.report if self._settings.allow_copy else None,
            option_file=self._option_file_report if self._process else None,
            writable_start=self._writable_start,
            key_fingerprints=self._key_fingerprints,
            self_fence_armed=self.self_fence.is_armed,
            holds_replies=self.self_fence.is_holding,
        )

    async def run(self) -> None:
        """Watch the server until cancelled."""
        with self._attempt("reset connections"):
            sockets.check_reset()
        with self._attempt("close the port"):
            self._firewall.check()
        for watch in (self._watch_process, self._watch_disks, self._check_rescues, self._watch_option_files):
            threading.Thread(target=watch, daemon=True).start()  # Each may block for ever.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.self_fence.run())
            if self._settings.allow_copy:
                tasks.create_task(self._copies.run())
            await self._keep_virtual_ips()

    @contextmanager
    def _attempt(self, task: str) -> Iterator[None]:
        """Turn an error into a problem in the report, until the same task succeeds."""
        try:
            yield
        except (OSError, Refused) as error:
            problem = getattr(error, "strerror", "") or str(error)
            if self._problems.get(task) != problem:
                log.warning("agent.problem", extra={"port": self.port, "task": task, "problem": problem})
            self._problems[task] = problem
        else:
            self._problems.pop(task, None)

    # The process.

    def _watch_process(self) -> NoReturn:
        while True:
            process, pause_s = None, _BLIND_S
            with self._attempt("watch its process"):
                listeners = sockets.sockets_at(self.port, sockets.LISTENING)
                process = owner_of([listener.inode for listener in listeners]) if listeners else None
                if process is None and self._has_unknown(listeners):
                    raise OSError("the port belongs to none that the agent may inspect, or that has a binary log")
                if process is not None:
                    self._require_identity(process)
                pause_s = _SEARCH_S
                if process is not None:
                    self._problems.pop("watch its process", None)
                    self._loop.call_soon_threadsafe(self._note_process, process, True)
                    process.wait()
                    with self._attempt("reset connections"):
                        self._reset_sockets(listeners)
                    self._loop.call_soon_threadsafe(self._note_process, process, False)
            time.sleep(pause_s)

    def _require_identity(self, process: Process) -> None:
        """Raise `OSError` unless a process is a run of this server."""
        expected = self._expected((self._process or process).identity)
        if process.identity != expected:
            raise OSError(
                f"process {process.pid} has the port, and is {process.identity}, not {expected};"
                " if it is the server, set user, program and data_dir in agent.toml"
            )

    def _expected(self, known: Identity) -> Identity:
        """Return the identity from the settings; what they leave out is taken from a known one."""
        settings = self._settings
        program, data_dir = (path and os.path.realpath(path) for path in (settings.program, settings.data_dir))
        return Identity(settings.user or known.user, program or known.program, data_dir or known.data_dir)

    def _has_unknown(self, listeners: Sequence[sockets.Socket]) -> bool:
        """Return whether a listener does not belong to the last process, which may be dying."""
        last = self._process
        known = last.listeners if last is not None and last.boot_id == boot_id() else frozenset()
        return any(listener.inode not in known for listener in listeners)

    def _note_process(self, process: Process, running: bool) -> None:
        facts = {"port": self.port, "server_process": str(process)}
        if running:
            log.info("agent.process_found", extra=facts)
        else:
            log.warning("agent.process_ended", extra=facts)
        self._memory.facts.processes[self.port] = process
        self._memory.save()
        self._changed()

    def _reset_sockets(self, listeners: Sequence[sockets.Socket]) -> None:
        """Close the sockets of a dying process, as the kernel will when it has freed the memory.

        Nodes and replicas then see the death themselves, so no decision rests on a report. The listeners go first,
        because their clients reconnect at once. Data that was sent to a replica is delivered before its reset.
        """
        sockets.reset(listeners)
        for pause_s in _DRAIN_PAUSES_S:
            connections = sockets.sockets_at(self.port, sockets.CONNECTED)
            if sockets.sockets_at(self.port, sockets.LISTENING):  # The connections may be those of the next process.
                return
            sockets.reset(connection for connection in connections if not connection.unacknowledged)
            if not any(connection.unacknowledged for connection in connections):
                return
            time.sleep(pause_s)

    def _watch_disks(self) -> NoReturn:
        while True:
            if (process := self._process) is not None:
                with self._attempt("read its disks"):
                    earlier, self._waits = self._waits, process.storage_waits() if self._is_running else set()
                    self._stalled = bool(earlier & self._waits)
                    self._asks_for_rewinds = drop_in_marker(Path(self._agent.data_dir), self.port).exists()
                    self._key_fingerprints = read_key_fingerprints(Path(process.identity.data_dir))
                    directories = {
                        process.identity.data_dir,
                        *(str(Path(index).parent) for index in process.log_indexes),
                    }
                    usage = {directory: os.statvfs(directory) for directory in directories}
                    self._free_percent = {name: 100 * of.f_bavail // (of.f_blocks or 1) for name, of in usage.items()}
                    self._size_bytes = {name: of.f_blocks * of.f_frsize for name, of in usage.items()}
            time.sleep(_DISKS_S)

    def _watch_option_files(self) -> NoReturn:
        while True:
            self._read_option_files()
            time.sleep(_DISKS_S)

    def _read_option_files(self) -> None:
        with self._option_file_lock:
            process, report = self._process if self._is_running else None, None
            if self._settings.allow_option_file:
                with self._attempt("keep the option file"):
                    report = self._report_option_file(process)
            *checked, check_s = self._passed_check
            if checked != [process, report] or time.monotonic() - check_s >= _NEXT_START_S:
                self._check_next_start(process, report)
            self._option_file_report = report

    def _check_next_start(self, process: Process | None, report: OptionFileReport | None) -> None:
        self._passed_check = None, None, -math.inf
        with self._attempt("read its option files"), suppress(FileNotFoundError, ProcessLookupError):
            self._writable_start = self._why_starts_writable(process, report) if process else ""
            if not self._writable_start:
                self._passed_check = process, report, time.monotonic()

    def _report_option_file(self, process: Process | None) -> OptionFileReport:
        """Raise `Refused` if a start of the server has not installed the file."""
        request, installed = self._option_file.requested(), self._option_file.installed()
        if request.options != installed and process is not None and str(process) != request.process:
            raise Refused("the last start of the server has not installed it; see the log of the server's unit")
        return OptionFileReport(options=request.options, installed=installed)

    def _why_starts_writable(self, process: Process, report: OptionFileReport | None) -> str:
        if not Path(process.identity.data_dir, "aria_log_control").exists():  # MySQL persists its settings.
            return ""
        is_pending = report is not None and "read_only" in report.options and "read_only" not in report.installed
        if (program := find_program(self._settings)) is None:  # Nothing is known, but no file can be installed either.
            return "mariadbd was not found; set program in agent.toml" if is_pending else ""
        launch = Launch.of(process.pid)
        if not (problem := why_writable(program, launch)) or not is_pending:
            return problem
        problem = why_writable(program, launch, self._option_file.path)
        if installs_options(launch, self.port, is_only_server=len(self._agent.servers) == 1):
            return problem
        return problem or _NO_INSTALLER

    def _check_rescues(self) -> NoReturn:
        """Find what would prevent a rescue from or to this server, long before one is needed."""
        while True:
            self._rescue_source_changed.clear()
            if self._settings.rescue_cert_file:
                with self._attempt(_LOAD):
                    self._rescue_tls()
            with self._attempt(_REACH):
                if (source := self._rescue_source) is not None:
                    _check_route(*source)
            self._rescue_source_changed.wait(_RESCUE_CHECK_S)

    def _rescue_tls(self) -> ssl.SSLContext:
        """Return the context of a rescue, or raise `OSError`. The files are read each time, since they are renewed."""
        server, own = self._settings, self._agent.tls
        files = server.rescue_cert_file, server.rescue_key_file or None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*(files if server.rescue_cert_file else (own.cert_file, own.key_file)), password="")
        return context

    # The desired state.

    def assign(self, assignment: pb.Assignment) -> None:
        is_primary = assignment.is_primary
        source = (assignment.rescue_host, assignment.rescue_port) if assignment.rescue_host else None
        if source != self._rescue_source:
            self._rescue_source = source
            self._rescue_source_changed.set()
        if is_primary is not self._is_primary or not self._is_confirmed:
            self._role_changed.set()
        self._is_primary, self._confirmed_s = is_primary, time.monotonic()

    @property
    def _is_confirmed(self) -> bool:
        return time.monotonic() - self._confirmed_s < _CONFIRMED_S

    def set_port_rule(self, wanted: pb.Assignment.Gate.ValueType, nodes: Addresses) -> None:
        was_blocked = self._firewall.is_blocked
        if wanted == pb.Assignment.GATE_CLOSE or (wanted == pb.Assignment.GATE_KEEP and was_blocked):
            with self._attempt("close the port"):
                self._firewall.block(nodes)
        elif wanted == pb.Assignment.GATE_OPEN and self._firewall.may_be_blocked:
            with self._attempt("close the port"):
                self._firewall.unblock()
        if self._firewall.is_blocked != was_blocked:
            log.info("agent.gate_changed", extra={"port": self.port, "closed": not was_blocked})

    def drain(self, remaining_ms: int) -> None:
        """Let new connections to the virtual IPs wait for at most this time; 0 admits them again."""
        if self._virtual_ips and (remaining_ms or self._is_draining):
            with self._attempt("close the port"):
                self._firewall.defer([virtual_ip.address for virtual_ip in self._virtual_ips], remaining_ms * 10**6)
            self._is_draining = bool(remaining_ms)

    async def _keep_virtual_ips(self) -> NoReturn:
        while True:
            is_urgent = self._role_changed.is_set()
            self._role_changed.clear()
            for virtual_ip in self._virtual_ips:
                was_held = virtual_ip.is_held
                with self._attempt(f"manage {virtual_ip.address}"):
                    await virtual_ip.read()
                    if self._is_confirmed:
                        await (virtual_ip.hold() if self._is_primary else virtual_ip.release())
                if virtual_ip.is_held != was_held:
                    log.info("agent.virtual_ip", extra={"address": str(virtual_ip.address), "held": not was_held})
                    self._changed()
            with suppress(TimeoutError):  # The first announcement is repeated soon, because it may get lost.
                await asyncio.wait_for(self._role_changed.wait(), _SEARCH_S if is_urgent else _ANNOUNCE_S)

    # Actions.

    async def fence(self, action: pb.AgentAction.Fence, nodes: Addresses) -> pb.AgentResult:
        """Make sure that the server acknowledges no more commits; raise `Refused` or `OSError`."""
        process = self._process
        kills = process is not None and str(process) == action.process and self._is_alive(process)
        if kills and process is not None:
            process.kill()
        for pause_s in _SHUTDOWN_PAUSES_S:  # A normal shutdown closes its connections after its listener.
            with suppress(Refused):
                self._require_ended()
                break
            if not sockets.sockets_at(self.port, sockets.LISTENING):
                await asyncio.sleep(pause_s)
        process = self._require_ended()
        self.set_port_rule(pb.Assignment.GATE_CLOSE, nodes)
        self._require_ended()  # A restart may have come before the port was blocked.
        port = "admits only nodes" if self._firewall.is_blocked else f"stays open ({self._problems['close the port']})"
        state = "was killed" if kills else "is shutting down" if self._is_alive(process) else "has ended"
        return pb.AgentResult(outcome=f"process {process.pid} {state}; its port {port}")

    def _is_alive(self, process: Process) -> bool:
        return process.boot_id == boot_id() and process.is_running()

    def _require_ended(self) -> Process:
        """Return the last process; raise `Refused` unless it has ended, and no other one listens.

        A normal shutdown counts once the port has no socket left: it may go on for minutes, but acknowledges nothing.
        """
        process, listeners = self._process, sockets.sockets_at(self.port, sockets.LISTENING)
        if process is None:
            raise Refused("the agent has never seen its process")
        if self._is_alive(process) and (listeners or sockets.sockets_at(self.port, sockets.CONNECTED)):
            raise Refused(f"process {process.pid} is running")
        if self._has_unknown(listeners):
            raise Refused("it has restarted, or another process has its port")
        return process

    async def serve_log(self, action: pb.AgentAction.ServeLog) -> pb.AgentResult:
        """Offer a replica the transactions that it lacks; raise `Refused` or `OSError`."""
        process, deadline_s = self._require_ended(), time.monotonic() + action.timeout.ToNanoseconds() / 1e9

        def offer() -> pb.AgentResult:
            paths = files_of(process, action.log_file)
            seen = action.history
            history = History(seen.server_id, seen.server_uuid, seen.gtid_set) if action.HasField("history") else None
            tail = find_tail(paths, action.gtid_set, action.log_file, action.log_position, deadline_s, history)
            doubt = tail.doubt or tail.why_behind(action.gtid_set)
            result = pb.AgentResult(gtid_set=tail.gtid_set, doubt=doubt, rebooted=process.boot_id != boot_id())
            if tail.spans:
                if self._offer is not None:
                    self._offer.close()
                port, tls = self._settings.rescue_listener, self._rescue_tls()
                self._offer = source = ReplicationSource(tail, action.server_id, port, tls, deadline_s)
                result.port, result.password = source.port, source.password
            return result

        result = await asyncio.to_thread(offer)
        if self._require_ended() != process:
            raise Refused("it has restarted")
        return result

    async def copy(self, order: pb.CopyOrder) -> pb.AgentResult:
        """Carry out a step of a copy from or to this server; raise `Refused` or `OSError`."""
        if not self._settings.allow_copy:
            raise Refused("agent.toml does not allow copies of this server")
        return await self._copies.execute(order)

    async def write_option_file(self, options: Mapping[str, str]) -> pb.AgentResult:
        """Store the options for the next start of this server; raise `Refused` or `OSError`."""
        if not self._settings.allow_option_file:
            raise Refused("agent.toml does not allow an option file for this server")
        if not self._is_running:  # Otherwise a start that is under way would seem to have ignored the request.
            raise Refused("the agent does not see the server running")
        path = self._option_file.path
        await asyncio.to_thread(self._option_file.request, dict(options), str(self._process))
        await asyncio.to_thread(self._read_option_files)
        return pb.AgentResult(outcome=f"its next start gets these options from {path}")

    def read_tail(self, action: pb.AgentAction.ReadTail) -> pb.AgentResult:
        """Return a part of the file that a rewind has saved; raise `Refused` or `OSError`. Blocks."""
        with saved_tail(Path(self._agent.data_dir), action.recovery_id).open("rb") as file:
            return pb.AgentResult(data=os.pread(file.fileno(), _PART, action.offset))


def _check_route(host: str, port: int) -> None:
    """Raise `OSError` unless a connection arrives at a port. Nothing listens there yet, so a refusal counts."""
    try:
        with suppress(ConnectionRefusedError):
            socket.create_connection((host, port), _CONNECT_S).close()
    except OSError as error:
        raise OSError(f"port {port} of {host}: {error.strerror or error}; open it in the firewall") from None
