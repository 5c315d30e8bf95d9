"""The faults of a round. The method for an action has its name: it begins the fault, awaits `held`, and ends it."""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final

from lab.topology import InstanceSpec
from services.recovery.core.model import operations as op
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause
from services.shared.topology.shortfall import Lack
from tests.faults.claims import Violation
from tests.faults.plan import Action
from tests.simulation.agent import Agent
from tests.simulation.circumstances import Moment
from tests.simulation.clients import SHORT_S
from tests.simulation.cluster import Cluster, Write
from tests.simulation.fleet import Fleet
from tests.simulation.incidents import HAZARDS
from tests.simulation.model.channel import DUPLICATE_KEY, LOCK_WAIT_TIMEOUT
from tests.simulation.model.data import Data
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account, Lock, Session
from tests.simulation.node import SITES, Node
from tests.simulation.promises import health_of
from tests.simulation.rewind import STEPS
from tests.simulation.scenario import Day, Event
from tests.simulation.session import RECOVERY

_MAX_SERVERS: Final = 4
_SUDDEN: Final = (
    Action.KILL,
    Action.SHUT_DOWN,
    Action.HANG,
    Action.VANISH,
    Action.CUT_SITE,
    Action.KILL_AND_RESTART,
    Action.FAILOVER,
    Action.FREEZE_DISK,
    Action.CUT_OFF,
    Action.REBOOT,
)
"""Faults of the primary that a burst can precede."""
_PLANNED: Final = (Action.SWITCHOVER, Action.DRAIN, Action.CHANGE_REGION)
_WRONG_COMMANDS: Final = (
    "server read-only {other} off",
    "server read-only {other} off",
    "server read-only {primary} off",
    "server rebuild {other}",
    "server rebuild {primary}",
    "server rejoin {other}",
    "server rejoin {primary}",
    "adopt {other}",
    "failover {primary} --to {other}",
    "failover {primary} --to {other}",
    "switchover {primary} --to {other}",
    "failover {primary} --if-failed",
    "server replication restart {other}",
    "server replication repoint {other}",
    "server replication reset {other}",
    "server forget {primary}",
)
"""What an operator runs without looking. primacy must refuse what would do harm."""
_OF_DEAD_PRIMARY: Final = (
    Action.FAILOVER,
    Action.DOWNTIME,
    Action.RECOVERIES_OFF,
    Action.POWER_CUT,
    Action.ADD_REPLICA,
    Action.PAUSE_CLUSTER,
    Action.MAKE_WRITABLE,
    Action.WRONG_COMMAND,
    Action.KILL_AT_STATEMENT,
    Action.VANISH_AT_STATEMENT,
    Action.CANCEL,
)
"""Actions that are also possible while the primary is down."""
_TRAPS: Final = (
    Action.KILL_AT_STATEMENT,
    Action.VANISH_AT_STATEMENT,
    Action.HANG_AT_STATEMENT,
    Action.PAUSE_NODE,
    Action.SEPARATE_NODE,
    Action.EXPIRE_LEASE,
)
"""Actions that hit the sender or the receiver of a statement, and wait for it themselves."""
_REFUSALS: Final = (op.SetOfflineMode, op.SetReadOnly, op.RefuseAllWrites, op.RefuseWriteTransactions, op.SetReadLock)


class Nemesis:
    """One event; `snapshots` are copies of the servers' volumes from before the first event."""

    def __init__(self, fleet: Fleet, event: Event, snapshots: dict[Server, Data]) -> None:
        self._fleet = fleet
        self._event = event
        self._snapshots = snapshots
        self._world, self._checker, self._cluster = fleet.world, fleet.checker, fleet.clusters[0]
        self._primacy = fleet.workstation
        self._chance = random.Random(event.seed)
        self._released = asyncio.Event()
        self._title = ""
        self._target: Node | Server | None = None

    @property
    def is_kill(self) -> bool:
        return self._event.fault.action is Action.KILL

    @property
    def never_ends(self) -> bool:
        return self._event.hold_s == math.inf and self._target is not None

    def release(self) -> None:
        """Let the fault end now."""
        self._released.set()
        self._world.changed()

    async def run(self) -> None:
        fault, primary = self._event.fault, self._primary
        targets: list[Node | Server] = []
        if fault.action.hits_nodes:
            targets += (node for node in self._fleet.nodes if node.leads != fault.secondary)
        elif fault.secondary:
            replicas = (server for server in self._cluster.members if server is not primary and server.runs)
            targets += (server for server in replicas if self._event.server in ("", server.host.partition(".")[0]))
        elif primary.runs or fault.action in _OF_DEAD_PRIMARY:
            targets.append(primary)
        if fault.action.endswith("_agent") and primary not in self._fleet.agents:
            return
        if targets:
            target = self._target = self._chance.choice(targets)
            if self._event.begins_at is not None and fault.action not in _TRAPS:
                if not await self._at_statement(lambda *_: None):
                    return
            elif self._fleet.scenario.has_bursts and primary.runs and not fault.action.hits_nodes:
                await self._burst(primary)
            self._title = f"{fault.action} {target}{' for ever' if self.never_ends else ''}"
            self._world.note(self._title)
            self._checker.coverage.count("faults", str(fault))
            self._checker.on_fault()
            await getattr(self, fault.action)(target)
            self._changed()

    @property
    def _primary(self) -> Server:
        return self._cluster.published or self._cluster.rightful

    def _changed(self) -> None:
        self._checker.on_fault()
        self._world.changed()

    async def held(self) -> None:
        """Wait until the fault is to end."""
        self._changed()
        if self.never_ends and isinstance(self._target, Server):
            self._target.is_gone = True
        elif self._event.hold_s is not None:
            self._world.loop.call_later(self._event.hold_s, self.release)

        def end(_: str, key: InstanceKey, __: int, statement: str) -> None:
            if self._event.ends_at is not None and self._is_at(self._event.ends_at, key, statement):
                self.release()

        self._world.traps.append(end)
        await self._released.wait()
        self._world.traps.remove(end)
        self._world.note(f"end of {self._title}")
        self._checker.on_fault()

    async def _burst(self, primary: Server) -> None:
        """Let applications write just before a fault: in long transactions, and so much that replicas fall behind."""
        fault, chance = self._event.fault, random.Random(f"burst {self._event.seed}")
        if fault.action in _PLANNED:
            for length_s in (chance.uniform(0.1, SHORT_S - 0.1), *chance.sample((0, 0.3, 3), 2)):
                self._fleet.write_once(primary, length_s=length_s, routed=True)
        elif fault.action in _SUDDEN and not fault.secondary:
            replicas = [member for member in self._cluster.members if member is not primary]
            stalls, length_s = ExitStack(), chance.uniform(0.02, 0.4)
            for replica in replicas if chance.random() < 0.8 else chance.sample(replicas, max(len(replicas) - 1, 0)):
                stalls.enter_context(self._world.cut((primary.host, replica.host)))
            for _ in range(chance.choice((3, 3, 6, 25))):
                self._fleet.write_once(primary, length_s=chance.uniform(0, 1.2 * length_s))
            await asyncio.sleep(length_s)
            self._world.loop.call_later(0.02, stalls.close)

    async def _at_statement(self, spring: Callable[[str, InstanceKey, int], object]) -> bool:
        """Call a function between the check of the lease and a statement; return whether it was.

        That is the statement of the event's moment, or else any of the next ones.
        """
        moment, only, left_count = self._event.begins_at, "", 1
        if moment is None:
            only = self._chance.choice(("", op.SetReadOnly.__name__))  # These statements move the role.
            left_count = self._chance.choice((1, 1, 2, 2, 3) if only else (1, 2, 3, 4, 5, 6, 7, 8, 10, 12))

        def trap(host: str, key: InstanceKey, token: int, statement: str) -> None:
            nonlocal left_count
            fits = only in ("", statement) if moment is None else self._is_at(moment, key, statement)
            if fits and (left_count := left_count - 1) == 0:
                self._world.note(f"{self._event.fault.action} strikes at a statement to {key.host}")
                spring(host, key, token)
                self._changed()

        self._world.traps.append(trap)
        await self._world.until(lambda: left_count <= 0 or self._released.is_set())
        self._world.traps.remove(trap)
        return left_count <= 0

    def _is_at(self, moment: Moment, key: InstanceKey, statement: str) -> bool:
        server, recovery = self._world.server_at(key), RECOVERY.get()
        if server is None or recovery is None:
            return False
        is_primary, is_writable = server is self._cluster.published, server.admits(Account.APPLICATION)
        operations, applies = {
            Moment.FENCE: (_REFUSALS, is_writable),
            Moment.LATE_IN_FENCE: (
                (*_REFUSALS, op.SetSemiSync, op.Kill, op.KillSessions),
                is_primary and not is_writable,
            ),
            Moment.DEMOTION: ((op.ChangeSource,), is_primary),
            Moment.CLIENT_DRAIN: ((op.KillIdle,), True),
            Moment.FREEZE: ((op.StopReplica,), recovery.kind.begins_with_freeze),
            Moment.RESCUE: ((op.StartRescue,), True),
            Moment.PROMOTION: ((op.SetReadOnly,), key == recovery.successor and not (is_primary or is_writable)),
            Moment.REPOINT: ((op.ChangeSource,), not is_primary),
            Moment.DEGRADATION: ((op.Degrade,), True),
            Moment.END_OF_DEGRADATION: ((op.SetSemiSync,), is_primary and self._cluster.is_degraded),
        }[moment]
        return applies and any(operation.__name__ == statement for operation in operations)

    # Servers.

    async def kill(self, server: Server) -> None:
        server.kill()
        await self.held()
        await self._start(server)

    async def _start(self, server: Server) -> None:
        """Start a server through its unit. Outside ordinary months, a crash strikes in half of its rewinds."""
        agent = self._fleet.agents.get(server)
        if agent is None or not agent.has_drop_in:
            server.start()
            return
        crashes = self._chance.random() < 0.5 and self._fleet.scenario.day is not Day.ORDINARY
        crash_at = self._chance.choice(STEPS) if crashes else ""
        victims: list[Node | str] = ["drop-in", "host", *(node for node in self._fleet.nodes if node.leads)]
        await self.start_with_crash(agent, self._chance.choice(victims), crash_at)

    async def start_with_crash(self, agent: Agent, victim: Node | str, crash_at: str) -> bool:
        """Start a server, with a crash at one of the `STEPS` of its rewind; return whether that step was reached."""
        returns: list[asyncio.Task[None]] = []

        def crash(step: str) -> None:
            if step == crash_at and not returns:
                returns.append(self._world.spawn(self._crash_in_rewind(agent, victim, step)))

        await agent.start_server(crash)
        for task in returns:
            await task
        return bool(returns)

    async def _crash_in_rewind(self, agent: Agent, victim: Node | str, step: str) -> None:
        """Kill the leader, or only the drop-in, so that the server starts; or cut the power, and start again."""
        self._world.note(f"{victim} crashes in the rewind of {agent.server}, at: {step}")
        if isinstance(victim, Node):
            victim.kill()
        elif agent.drop_in is not None:
            agent.has_power = victim != "host"
            agent.drop_in.kill()
        if victim == "host":
            agent.kill()
        self._changed()
        await asyncio.sleep(self._chance.uniform(0.1, 2))
        if isinstance(victim, Node):
            victim.start()
        elif victim == "host":
            agent.has_power = True
            agent.start()
            await agent.start_server()
        self._changed()

    async def shut_down(self, server: Server) -> None:
        await server.shut_down()
        await self.kill(server)

    async def kill_source(self, replica: Server) -> None:
        """Kill the source of a replica if that is another replica, else the replica itself."""
        source = self._world.server_at(replica.data.channel.source) if replica.data.channel else None
        await self.kill(replica if source is None or source is self._primary else source)

    async def kill_and_restart(self, server: Server) -> None:
        """Start it again at once, as a supervisor does."""
        server.kill()
        self._changed()
        await asyncio.sleep(self._chance.choice((0.005, 0.02, 0.1, 0.5, 2)) * self._chance.uniform(0.5, 1.5))
        self._world.note(f"start {server}")
        await self._start(server)

    async def kill_ahead(self, primary: Server) -> None:
        """Kill a primary whose last transactions no replica has."""
        with ExitStack() as cuts:
            for member in self._cluster.members:
                cuts.enter_context(self._world.cut((primary.host, member.host)))
            await asyncio.sleep(self._chance.uniform(0.2, 1))
            primary.kill()
        await self.kill(primary)

    async def kill_in_transaction(self, primary: Server) -> None:
        """Kill a primary while its replicas receive a large transaction, behind which others have queued."""
        self._fleet.write_once(primary, transfer_s=1.5)
        await asyncio.sleep(self._chance.uniform(0.2, 1))
        await self.kill(primary)

    async def kill_at_statement(self, _: Server) -> None:
        """Kill the server to which primacy is sending a statement."""
        victims: list[Server] = []

        def kill(_: str, key: InstanceKey, __: int) -> None:
            victims.extend(filter(None, [self._world.server_at(key)]))
            for victim in victims:
                self._world.loop.call_later(self._chance.choice((0, 0.001)), victim.kill)

        if await self._at_statement(kill):
            await asyncio.sleep(0.002)
            await self.held()
            for victim in victims:
                victim.start()

    async def vanish_at_statement(self, _: Server) -> None:
        """Cut a server off when a statement of primacy has arrived there, and before its answer."""
        with ExitStack() as cuts:

            def cut(host: str, key: InstanceKey, _: int) -> None:
                arrival_s = 1.01 * self._world.delay_s(host, key.host)
                self._world.loop.call_later(arrival_s, cuts.enter_context, self._world.cut(key.host))

            if await self._at_statement(cut):
                await asyncio.sleep(0.05)
                await self.held()

    async def hang_at_statement(self, _: Server) -> None:
        """Stop the server to which primacy is sending a statement; it executes the statement when it continues."""
        keys: list[InstanceKey] = []
        if await self._at_statement(lambda _, key, __: keys.append(key)) and (server := self._world.server_at(keys[0])):
            await self.hang(server)

    async def blip(self, server: Server) -> None:
        """Cut a server off for less than the default failure timeout of a cluster that is not strict."""
        with self._world.cut(server.host):
            self._changed()
            await asyncio.sleep(self._chance.uniform(1, 3.5))

    async def hang(self, server: Server) -> None:
        server.hung = True
        await self.held()
        server.hung = False
        await self._start(server)  # Its agent may have killed it.

    async def vanish(self, server: Server) -> None:
        with self._world.cut(server.host):
            await self.held()

    async def cut_site(self, server: Server) -> None:
        with self._world.cut(self._world.sites[server.host]):
            await self.held()

    async def cut_off(self, server: Server) -> None:
        """Cut a server off from the nodes and the other servers; applications still reach it."""
        with ExitStack() as cuts:
            for host in (*(node.host for node in self._fleet.nodes), *(other.host for other in self._world.servers)):
                cuts.enter_context(self._world.cut((host, server.host)))
            await self.held()

    async def large_commit(self, primary: Server) -> None:
        """Log a transaction at once whose commit in the storage engine is slow, and whose transfer is slower still."""
        with Session(primary, primary.host, Account.APPLICATION, read_only=False) as session, suppress(MysqlError):
            primary.sessions.append(session)
            session.engine_commit_s = 0.5
            transaction = await primary.write(session, next(self._fleet.rows), transfer_s=1.2)
            self._checker.on_acknowledged(Write.of(primary, transaction, is_routed=False))

    async def stall_link(self, replica: Server) -> None:
        with self._world.cut((self._primary.host, replica.host)):
            await self.held()

    async def freeze_disk(self, server: Server, cause: WaitCause = WaitCause.STORAGE) -> None:
        server.stalled = cause
        await self.held()
        server.stalled = None
        server.start()

    async def fill_disk(self, server: Server) -> None:
        await self.freeze_disk(server, WaitCause.DISK_FULL)

    async def power_cut(self, _: Server) -> None:
        """Switch off the cluster, and in half of the cases the nodes too; the hosts return in any order."""
        hosts: list[Node | Server] = [
            *self._cluster.members,
            *(self._fleet.nodes if self._chance.random() < 0.5 else ()),
        ]
        cuts = {host: ExitStack() for host in hosts}
        for host, cut in cuts.items():
            cut.enter_context(self._world.cut(host.host))
        for host in hosts:
            if isinstance(host, Node):
                host.kill()
                continue
            host.lose_power()
            if host in self._fleet.agents:
                self._fleet.agents[host].kill()
        await self.held()
        self._chance.shuffle(hosts)
        for host in hosts:
            self._world.note(f"start {host}")
            cuts[host].close()
            host.start()
            if isinstance(host, Server) and host in self._fleet.agents:
                self._fleet.agents[host].start()
            self._changed()
            await asyncio.sleep(self._chance.choice((0.05, 0.5, 3, 12)) * self._chance.random())

    async def power_loss(self, server: Server) -> None:
        """Keep a host off for longer than its failover takes, so that no node sees its process end."""
        await self.reboot(server, off_s=12)

    async def reboot(self, server: Server, off_s: float = 0.2) -> None:
        """Switch one host off and on. Its agent starts at once, and its server when the fault ends."""
        agent = self._fleet.agents.get(server)
        with self._world.cut(server.host):
            server.lose_power()
            if agent is not None:
                agent.kill()
            self._changed()
            await asyncio.sleep(off_s)
        if agent is not None:
            agent.start()
        await self.kill(server)

    async def return_empty(self, server: Server) -> None:
        """Restart it without its volume."""
        self._cluster.strays.append(server)
        await self._return_with(server, server.blank_data())

    async def return_from_snapshot(self, server: Server) -> None:
        await self._return_with(server, self._snapshots.get(server, server.data).snapshot())

    async def _return_with(self, server: Server, data: Data) -> None:
        server.kill()
        server.data, server.has_lost_data = data, True
        await self.kill(server)

    async def return_elsewhere(self, server: Server) -> None:
        server.kill()
        await self.held()
        if not server.running:
            self._cluster.strays.append(server)
            server.move_to(f"new-{server.host}")
            server.start()
            if server in self._fleet.agents:
                self._fleet.agents[server].kill()
                self._fleet.agents[server].start()

    # Hazards.

    async def drop_account(self, replica: Server) -> None:
        async with self._as_reason(replica, Lack.ACCOUNT):
            replica.has_account = False
            await self.held()
            replica.has_account = True

    async def expire_certificate(self, replica: Server) -> None:
        async with self._as_reason(replica, Lack.CERTIFICATE_EXPIRED):
            replica.has_valid_certificate = False
            await self.held()
            replica.has_valid_certificate = True

    async def fill_relay_disk(self, replica: Server) -> None:
        async with self._as_reason(replica, Lack.STANDSTILL):
            replica.channel.lacks_space = True
            await self.held()
            replica.channel.lacks_space = False

    @asynccontextmanager
    async def _as_reason(self, replica: Server, lack: Lack) -> AsyncIterator[None]:
        """Require that a hazard appears in the verdict on a replica, keeps it from a promotion, and then disappears."""
        world, notice_s = self._world, HAZARDS[self._event.fault]

        def is_named() -> bool:
            verdicts = (verdict for verdict in health_of(self._fleet).replicas if verdict.endpoint == str(replica.key))
            return any(reason.code == lack.value for verdict in verdicts for reason in verdict.reasons)

        async def require_reason() -> None:
            if not await world.until(is_named, notice_s):
                self._checker.violate(Violation.FALSE_HEALTHY, f"the verdict on {replica} lacks `{lack.value}`")

        world.spawn(require_reason())
        has_alternative = len(self._cluster.members) > 2  # A reason ranks candidates; it does not block.
        yield
        self._changed()
        if replica is self._primary and has_alternative:
            self._checker.violate(Violation.NO_COMMITS, f"{replica} was promoted despite `{lack.value}`")
        if not await world.until(lambda: not is_named(), notice_s):
            self._checker.violate(Violation.FALSE_ALARM, f"the verdict on {replica} keeps `{lack.value}`")

    async def flush_privileges(self, _: Server) -> None:
        """Run it on every server. It takes a GTID despite `super_read_only`."""
        for server in (member for member in self._cluster.members if member.runs):
            with Session(server, server.host, Account.PRIVILEGED, read_only=False) as session:
                server.sessions.append(session)
                earlier = len(server.data.history)
                await server.write(session, None)
            if server.release.mariadb:
                logged = (entry for entry in server.data.history[earlier:] if entry.server_id == server.server_id)
                self._cluster.flushes.update(entry for entry in logged if entry.row is None)

    # Agents and nodes.

    async def kill_agent(self, server: Server) -> None:
        self._fleet.agents[server].kill()
        await self.held()
        self._fleet.agents[server].start()

    async def hang_agent(self, server: Server) -> None:
        process = self._fleet.agents[server].process
        assert process is not None
        with process.stopped():
            await self.held()

    async def kill_node(self, node: Node) -> None:
        node.kill()
        await self.held()
        node.start()

    async def kill_service(self, node: Node) -> None:
        node.kill([self._chance.choice(list(Service))])
        await self.held()
        node.start()

    async def set_clock_back(self, node: Node) -> None:
        await self._step_clock(node, -1)

    async def set_clock_forward(self, node: Node) -> None:
        await self._step_clock(node, 1)

    async def _step_clock(self, node: Node, sign: int) -> None:
        """Step the wall clock of a node, by the event's `step_s`. The end of the fault is the opposite step."""
        self._world.step_clock(node.host, sign * self._event.step_s)
        await self.held()
        self._world.step_clock(node.host, -sign * self._event.step_s)

    async def hang_service(self, node: Node) -> None:
        with node.processes[self._chance.choice(list(Service))].stopped():
            await self.held()

    async def hang_quorum(self, survivor: Node) -> None:
        with ExitStack() as stops:
            for node in self._fleet.nodes:
                for process in node.processes.values() if node is not survivor else ():
                    stops.enter_context(process.stopped())
            await self.held()

    async def isolate_node(self, node: Node) -> None:
        with self._world.cut(node.host):
            await self.held()

    async def pause_node(self, _: Node) -> None:
        """Stop the leader, or only its recovery, after it has checked its lease for a statement."""
        tokens: list[int] = []
        with ExitStack() as stops:

            def pause(host: str, _: InstanceKey, token: int) -> None:
                processes = next(node for node in self._fleet.nodes if node.host == host).processes
                for service in self._chance.choice((list(Service), [Service.RECOVERY])):
                    stops.enter_context(processes[service].stopped())
                tokens.append(token)

            if await self._at_statement(pause):
                await self.held()
                self._checker.after_pause(tokens[0])

    async def separate_node(self, _: Node) -> None:
        """Cut the leader off from the other nodes at a statement; it still reaches the servers."""
        with ExitStack() as cuts:

            def separate(host: str, _: InstanceKey, __: int) -> None:
                for node in self._fleet.nodes:
                    cuts.enter_context(self._world.cut((host, node.host)))

            if await self._at_statement(separate):
                await self.held()

    async def expire_lease(self, _: Server) -> None:
        """Stop the leader at a statement for longer than its lease. Its recovery continues before its consensus."""
        with ExitStack() as consensus, ExitStack() as recovery:

            def pause(host: str, _: InstanceKey, __: int) -> None:
                processes = next(node for node in self._fleet.nodes if node.host == host).processes
                consensus.enter_context(processes[Service.CONSENSUS].stopped())
                recovery.enter_context(processes[Service.RECOVERY].stopped())

            if await self._at_statement(pause):
                self._world.loop.call_later(self._chance.uniform(1.6, 2), recovery.close)
                await self.held()

    async def blind_node(self, node: Node) -> None:
        """Cut a node off from the primary, or from all servers."""
        with ExitStack() as cuts:
            for server in self._chance.choice(([self._primary], self._cluster.members)):
                cuts.enter_context(self._world.cut((node.host, server.host)))
            await self.held()

    # Clients.

    async def read_lock(self, server: Server, lock: Lock = Lock.GLOBAL_READ) -> None:
        with Session(server, server.host, Account.PRIVILEGED, read_only=False, lock=lock) as session:
            server.sessions.append(session)
            await self.held()

    async def blocked_ddl(self, replica: Server) -> None:
        await self.read_lock(replica, Lock.TABLE)

    async def long_statement(self, replica: Server) -> None:
        replica.channel.busy_until_s = self._world.now_s + 14

    # Operators.

    async def switchover(self, replica: Server) -> None:
        await self._primacy.run(f"switchover {self._primary.key} --to {replica.key}")

    async def failover(self, primary: Server) -> None:
        await self._primacy.run(f"failover {primary.key}")

    async def cancel(self, _: Server) -> None:
        for recovery_id in list(self._checker.open_recoveries):
            await self._primacy.run(f"cancel {recovery_id}")

    async def change_region(self, _: Server) -> None:
        await self._primacy.run(f"switchover {self._cluster.name} --to {self._standby}")

    async def lose_region(self, _: Server) -> None:
        """Kill or cut off all servers outside the standby, and promote that, with a lower policy if necessary."""
        cluster, command = self._cluster, f"failover {self._cluster.name} --to {self._standby}"
        lost, is_cut = (
            [server for server in cluster.members if not cluster.standby_of(server)],
            self._chance.random() < 0.5,
        )
        with ExitStack() as cuts:
            for server in lost:
                if is_cut:
                    cuts.enter_context(self._world.cut(server.host))
                else:
                    server.kill()
            self._changed()
            await asyncio.sleep(self._chance.uniform(0.1, 10))
            if not await self._primacy.run(command):
                lowered = "--loss availability-first --durability semi-sync --no-fence"
                await self._primacy.run(f"policy set {cluster.cluster_id} {lowered}")
                await self._primacy.run(command)
            await self.held()
        for server in lost:
            server.start()

    @property
    def _standby(self) -> str:
        return next(filter(None, map(self._cluster.standby_of, self._cluster.members)))

    async def relocate(self, replica: Server) -> None:
        source = self._chance.choice([server for server in self._cluster.members if server is not replica])
        await self._primacy.run(f"server relocate {replica.key} --below {source.key}")

    async def purge_logs(self, server: Server) -> None:
        """Delete all binary logs, once no connected replica reads them."""
        if await self._world.until(lambda: all(dump.sent == len(server.data.history) for dump in server.replicas), 1):
            server.data.purge()

    async def wrong_command(self, primary: Server) -> None:
        other = self._chance.choice([member for member in self._cluster.members if member is not primary] or [primary])
        await self._primacy.run(self._chance.choice(_WRONG_COMMANDS).format(primary=primary.key, other=other.key))

    async def make_writable(self, primary: Server) -> None:
        """Switch `read_only` off by SQL on another server, by preference on one that was replaced."""
        running = [member for member in self._cluster.members if member.runs and member is not primary]
        if others := [member for member in running if member in self._cluster.replaced] or running:
            server = self._chance.choice(others)
            self._world.note(f"an operator makes {server} writable")
            _open(server)
            self._cluster.touched.add(server)
            if server.data.channel is None:
                self._checker.on_promoted_by_hand(server)

    async def stop_replication(self, replica: Server) -> None:
        self._cluster.touched.add(replica)
        replica.must_stay_stopped = True
        if replica.channel.replicates:
            replica.channel.stopped_by_hand_s = self._world.now_s
        replica.spawn(replica.channel.stop(receiver=True, applier=True))

    async def restart_stopped(self, replica: Server) -> None:
        """Restart it with `skip_replica_start`."""
        replica.kill()
        await self.held()
        replica.start(skips_replica_start=True)

    async def use_up_attempts(self, replica: Server) -> None:
        if replica.channel.replicates:
            replica.spawn(replica.channel.use_up_attempts())

    async def applier_timeout(self, replica: Server) -> None:
        if replica.channel.replicates:
            replica.spawn(replica.channel.fail_applier(LOCK_WAIT_TIMEOUT))

    async def applier_error(self, replica: Server) -> None:
        """End the applier with an error about data, whose cause an operator removes before starting it."""
        if replica.channel.replicates:
            self._cluster.touched.add(replica)
            replica.must_stay_stopped = True
            replica.spawn(replica.channel.fail_applier(DUPLICATE_KEY))

    async def pause_replication(self, replica: Server) -> None:
        """Stop both threads by SQL, and start them again."""
        if replica.channel.replicates:
            await self.stop_replication(replica)
            await self.held()
            await self._start_by_sql(replica)

    async def restart_replication(self, replica: Server) -> None:
        """Run `STOP REPLICA; START REPLICA`, at which MariaDB deletes its relay log."""
        await replica.channel.stop(receiver=True, applier=True)
        await self._start_by_sql(replica)

    async def switch_semi_sync_off(self, primary: Server) -> None:
        """End the wait for replicas by SQL, which acknowledges the waiting commits."""
        primary.variables.source_enabled = primary.semi_sync_on = False
        primary.is_released_by_sql = self._cluster.is_interrupted = True
        self._changed()
        await self._world.until(lambda: primary.variables.source_enabled or not primary.running)
        primary.is_released_by_sql = False

    async def kill_sessions(self, primary: Server) -> None:
        """Kill the sessions of applications, as a proxy does after a timeout. MariaDB completes their commits."""
        primary.kill_applications_hard()

    async def restore_group(self, _: Server) -> None:
        """Back up a node now. When the fault ends, lose all nodes, restore that backup, and switch recoveries on."""
        nodes = self._fleet.nodes
        backup = next((node for node in nodes if node.leads), nodes[0]).back_up()
        await self.held()
        async with self._hands_off("setting set recoveries off", "setting set recoveries on"):
            self._cluster.is_interrupted = self._cluster.is_restored = True
            for node in nodes:
                node.restore(backup)
            for node in nodes:
                node.start()

    async def dump(self, replica: Server) -> None:
        """Stop only the SQL thread for a while, as `mysqldump --dump-replica` does."""
        if replica.channel.replicates:
            channel = replica.channel
            channel.is_dumped = replica.must_stay_stopped = True
            await channel.stop(receiver=False, applier=True)
            await self.held()
            if channel.is_dumped:
                await self._start_by_sql(replica)

    async def mend_applier(self, replica: Server) -> None:
        """End the applier with an error about data. An operator removes the cause, and starts it."""
        if replica.channel.replicates:
            await self.applier_error(replica)
            await self.held()
            await self._start_by_sql(replica)

    async def skip_transaction(self, replica: Server, *, by_sql: bool = False) -> None:
        """End the applier with an error about data. An operator skips the transaction, whose row is then missing."""
        if not replica.channel.replicates:
            return
        await self.applier_error(replica)
        await self.held()
        if replica.runs and (failed := replica.channel.failed_transaction) and failed.row is not None:
            self._cluster.edited.add(failed.row)
            if by_sql:
                replica.channel.skip_transaction()
            else:
                await self._primacy.run(f"server replication skip {replica.key}")
        await self._start_by_sql(replica)

    async def skip_by_sql(self, replica: Server) -> None:
        await self.skip_transaction(replica, by_sql=True)

    async def _start_by_sql(self, replica: Server) -> None:
        await self._world.until(lambda: not replica.hung)
        if replica.running and replica.data.channel is not None:
            replica.channel.start(receiver=True, applier=True)
        self._cluster.touched.discard(replica)

    async def stray_write(self, replica: Server) -> None:
        """Insert a row as an administrator, who switches `super_read_only` off for that statement."""
        if not replica.channel.replicates or replica.channel.is_stuck or replica.variables.source_enabled:
            return
        variables, row = replica.variables, next(self._fleet.rows)
        self._cluster.edited.add(row)
        was_on, variables.super_read_only = variables.super_read_only, False
        with Session(replica, replica.host, Account.PRIVILEGED, read_only=False) as session:
            replica.sessions.append(session)
            await replica.write(session, row)
        variables.super_read_only = was_on

    async def set_read_only(self, primary: Server) -> None:
        """Make the primary read-only by SQL, and forget about it."""
        primary.variables.assign("read_only", "ON")
        primary.origin = Origin.PERSON
        self._cluster.touched.add(primary)

    async def follow_former_primary(self, replica: Server) -> None:
        """Point a replica to a server that has been replaced, as a script with an outdated address does."""
        former = (member for member in self._cluster.members if member.runs and not member.data.channel)
        source = next((member for member in former if member is not self._primary), None)
        running = (member for member in self._cluster.members if member.runs and member is not self._primary)
        replicas = [member for member in running if member.channel.replicates]
        replica = replica if replica in replicas else next(iter(replicas), replica)
        if source is not None and replica in replicas and await remove_channel(replica):
            self._fleet.attach(replica, source)
            self._cluster.touched |= {replica}

    async def add_replica(self, primary: Server) -> None:
        """Add a fresh clone, which has no binary log from before."""
        if primary.runs and len(self._cluster.members) < _MAX_SERVERS:
            name = f"n{len(self._world.servers)}"
            replica = self._fleet.add_server(InstanceSpec(name, self._chance.choice(SITES), source="p"))
            self._cluster.members.append(replica)
            self._become_clone(replica, primary)
            await self._primacy.insist(f"discover {replica.key}")

    def _become_clone(self, server: Server, donor: Server) -> None:
        server.kill()
        server.data = donor.data.clone(server.blank_data().server_uuid)
        server.data.channel_history = [(0.0, None)]
        server.start()
        self._fleet.attach(server, donor)

    @asynccontextmanager
    async def _hands_off(self, begin: str, end: str) -> AsyncIterator[bool]:
        """Run two commands around a block; yield whether the first was accepted."""
        yield await self._primacy.run(begin)
        await self._primacy.insist(end)  # A command that is not answered may take effect all the same.

    async def pause_cluster(self, _: Server) -> None:
        async with self._hands_off(f"pause {self._cluster.cluster_id}", f"resume {self._cluster.cluster_id}"):
            await self.held()

    async def downtime(self, server: Server) -> None:
        async with self._hands_off(f"server downtime begin {server.key}", f"server downtime end {server.key}"):
            await self.held()

    async def recoveries_off(self, _: Server) -> None:
        async with self._hands_off("setting set recoveries off", "setting set recoveries on"):
            await self.held()

    async def restart_in_downtime(self, server: Server) -> None:
        """Restart it, now and then without its volume, and end its downtime as soon as it responds."""
        async with self._hands_off(
            f"server downtime begin {server.key}", f"server downtime end {server.key}"
        ) as has_begun:
            if has_begun:
                await self._chance.choice((self.shut_down, self.shut_down, self.return_empty))(server)
                self._changed()
                await asyncio.sleep(self._chance.choice((0.06, 0.3)))

    async def roll(self, _: Server) -> None:
        """Restart every server in a roll. The operator repeats a roll that stops, and in the end gives it up."""

        async def restart(endpoint: InstanceKey) -> None:
            if (server := self._world.server_at(endpoint)) is not None and server.runs:
                self._world.note(f"restart {server}")
                await server.shut_down()
                self._changed()
                await asyncio.sleep(self._chance.uniform(0.1, 4))
                server.start()
                self._changed()

        for _attempt in range(2):
            if not await self._primacy.roll(self._cluster.cluster_id, restart):
                return
            await asyncio.sleep(5)
        await self._end_drains()

    async def drain(self, server: Server) -> None:
        """Restart a server that has a reader, between a drain and an undrain. Its applier may then be slow."""
        with Session(server, self._cluster.client, Account.APPLICATION, read_only=True) as reader:
            server.sessions.append(reader)
            if is_drained := await self._primacy.run(f"drain {server.key}"):
                self._checker.statements.judge_closed(reader)
        if is_drained:
            await self.shut_down(server)
            server.channel.busy_until_s = self._world.now_s + self._chance.choice((0, 3))
            await self._primacy.run(f"undrain {server.key}")
        await self._end_drains(str(server.key))

    async def retire(self, server: Server) -> None:
        if self._is_spare(server) and await self._primacy.run(f"retire {server.key}"):
            server.kill()
            self._cluster.strays.append(server)
        await self._end_drains()

    async def add_blank(self, _: Server) -> None:
        blank = self._fleet.add_server(InstanceSpec(f"n{len(self._world.servers)}", self._chance.choice(SITES)))
        self._cluster.members.append(blank)
        self._cluster.strays.append(blank)
        for _attempt in range(2):
            if await self._primacy.run(f"add {blank.key} --cluster {self._cluster.cluster_id}"):
                return
            await asyncio.sleep(5)
        await self._end_drains()

    async def _end_drains(self, endpoint: str = "") -> None:
        """End what is left of planned work, on one server or on all, so that their remedies are printed."""
        for entry in health_of(self._fleet).planned_work.drained:
            if endpoint in ("", entry.endpoint):
                await self._primacy.insist(f"undrain {entry.endpoint} --force")
        self._checker.orders.end_planned_work(endpoint)

    async def promote_by_sql(self, replica: Server) -> None:
        """Replace a dead primary by hand. In half of the cases, recoveries are off meanwhile."""
        primary = self._primary
        if self._chance.random() < 0.5:
            async with self._hands_off("setting set recoveries off", "setting set recoveries on"):
                await self._promote(replica, primary, moves_others=self._chance.random() < 0.5)
                await asyncio.sleep(self._chance.uniform(0.1, 6))
        else:
            await self._promote(replica, primary, moves_others=self._chance.random() < 0.5)
        await self.held()
        primary.start()

    async def promote_without_nodes(self, replica: Server) -> None:
        """Replace a dead primary by hand while all nodes are down; it restarts before they do."""
        primary = self._primary
        for node in self._fleet.nodes:
            node.kill()
        await self._promote(replica, primary, moves_others=True)
        await self.held()
        primary.start()
        self._changed()
        await asyncio.sleep(self._chance.uniform(0, 2))
        for node in self._fleet.nodes:
            node.start()

    async def _promote(self, replica: Server, primary: Server, *, moves_others: bool) -> None:
        """Kill a primary, and promote a replica by SQL if the cluster still has no writer a moment later."""
        primary.kill()
        self._changed()
        await asyncio.sleep(self._chance.uniform(1, 6))
        members = [member for member in self._cluster.members if member.runs]
        has_writer = any(member.admits(Account.APPLICATION) for member in members)
        if has_writer or self._checker.open_recoveries or replica not in members or replica in self._cluster.strays:
            return
        if await self._detach(replica):
            self._world.note(f"an operator promotes {replica}")
            self._checker.on_promoted_by_hand(replica)
            self._fleet.write_directly(replica)
            for member in members if moves_others else ():
                is_replica = member.data.channel and not self._cluster.imports_on(member)
                if member is not replica and is_replica and await remove_channel(member):
                    self._cluster.touched.add(member)
                    self._fleet.attach(member, replica)

    async def _detach(self, server: Server) -> bool:
        """Remove replication from a server, and make it writable."""
        self._cluster.touched.add(server)
        if is_detached := await remove_channel(server):
            _open(server)
        return is_detached

    async def split(self, replica: Server) -> None:
        """Cut a replica off on purpose, as the primary of a new application."""
        if self._is_spare(replica) and await self._detach(replica):
            self._cluster.members.remove(replica)
            self._cluster.touched.discard(replica)
            branch = Cluster(self._world, f"branch of {replica}", [replica], replica, split_s=self._world.now_s)
            self._fleet.clusters.append(branch)
            self._fleet.write_directly(replica)

    async def move_to_other_cluster(self, replica: Server) -> None:
        """Wipe and forget a replica, attach it to the other cluster, and switch over to it there."""
        other = self._fleet.clusters[1]
        if not self._is_spare(replica):
            return
        replica.kill()
        replica.data = replica.blank_data()
        self._cluster.members.remove(replica)
        other.members.append(replica)
        await self._primacy.insist(f"server forget {replica.key}")
        self._become_clone(replica, other.rightful)
        await self._primacy.insist(f"discover {replica.key}")
        await self.held()
        await self._primacy.run(f"switchover {other.rightful.key} --to {replica.key}")

    def _is_spare(self, replica: Server) -> bool:
        """Return whether a careful operator would take a replica out of its cluster now."""
        has_replicas = any(
            member.data.channel and member.data.channel.source == replica.key for member in self._cluster.members
        )
        is_needed = len(self._cluster.members) < 3 or has_replicas or self._checker.open_recoveries
        return replica.channel.replicates and replica is not self._cluster.rightful and not is_needed


def _open(server: Server) -> None:
    """Make a server writable by SQL."""
    server.variables.assign("read_only", "OFF")
    server.variables.tx_read_only = server.variables.offline_mode = server.variables.source_enabled = False
    server.origin = Origin.PERSON


async def remove_channel(server: Server) -> bool:
    """Stop and reset replication; return False if that does not end soon."""
    stopping = server.spawn(server.channel.stop(receiver=True, applier=True))
    await asyncio.wait([stopping], timeout=5)
    if not server.runs or not server.channel.is_stopped:
        return False
    server.channel.forget_source()
    server.channel.configure(None)
    return True
