"""Injects faults. They stay in force until the exit stack of the round ends them, the latest first."""

import asyncio
import contextlib
import copy
import random
import secrets
import signal
import time
from typing import Final

import pymysql

from lab import Account
from lab.eventually import eventually
from lab.nodes.agent import Agent
from lab.sites import CLUSTER, SITES, SQL_ERRORS, Server, Sites, subnet
from lab.sites.application import Proxy
from lab.sites.node import SERVICES, Node, NodeUnavailable, node_address
from lab.sites.server import connect
from tests.faults.checker import Checker
from tests.faults.claims import Promotion
from tests.faults.plan import Action, Fault, Reaction

_MAX_SERVERS: Final = 4
_FEW_CONNECTIONS: Final = 10
_LONG_STATEMENT_S: Final = 14
_SHUTDOWN_S: Final = 20
_MANUAL_WORK_S: Final = 6
_FENCE_S: Final = 10
_QUERY_TIMEOUT_S: Final = 2
_RESCUE_PORT: Final = 13306


class Nemesis:
    """The faults of one round; the method for an action has the action's name."""

    def __init__(self, sites: Sites, checker: Checker, chance: random.Random, undo: contextlib.AsyncExitStack) -> None:
        self._sites = sites
        self._checker = checker
        self._note = checker.outcome.note
        self._chance = chance
        self._undo = undo
        self._locks = undo.push_async_exit(contextlib.AsyncExitStack())
        self._primary = checker.first_primary
        self._agents: list[Agent] = []
        self._fences = self._count_fences()

    async def release_locks(self) -> None:
        """End the sessions that hold locks on MariaDB, before the other faults.

        Unless semi-sync depends on the locked replica, a failover waits about 90 s for its applier to stop. The port of
        the old primary stays blocked meanwhile, for longer than a start waits.
        """
        await self._locks.aclose()

    async def inject_in_rescue(self, fault: Fault) -> None:
        """Start a fault within 0.1 s after the agent of the first primary has fenced it, if it does."""
        with contextlib.suppress(AssertionError):
            await eventually(
                lambda: self._count_fences() > self._fences, within=_FENCE_S if self._primary.agent.running else 0
            )
            await asyncio.sleep(self._chance.uniform(0, 0.1))
            if fault.action.endswith("_agent"):
                self._note(f"{fault.action} {self._checker.first_primary}")
                await getattr(self, fault.action)(self._checker.first_primary)
            else:
                await self.inject(fault)

    async def cut_site_and_react(self, reaction: Reaction) -> None:
        """Cut off the site of the primary, where a driver's query timeout or an administrator then ends the waits."""
        primary, account = self._primary, self._sites.credentials.app
        sessions = await primary.sql(f"SELECT id FROM information_schema.processlist WHERE user = '{account.user}'")
        # A new connection would get no reply, and each of these is used up by its first statement.
        spares = [await asyncio.to_thread(connect, primary.host, primary.host.address, account, 1) for _ in sessions]

        def cancel(spare: pymysql.Connection, session_id: int) -> None:
            with contextlib.suppress(*SQL_ERRORS), spare:
                if reaction is Reaction.CANCEL_QUERIES:
                    spare.query(f"KILL QUERY {session_id}")

        if reaction is Reaction.STOP_SERVER:  # After the partition: until then, its agent lets no client see its start.
            self._undo.push_async_callback(self._checker.restart, primary)
        await self.inject(Fault(Action.CUT_SITE))
        await asyncio.sleep(_QUERY_TIMEOUT_S)
        self._note(f"{reaction} {primary}")
        pairs = zip(spares, sessions, strict=True)
        await asyncio.gather(*(asyncio.to_thread(cancel, spare, session["id"]) for spare, session in pairs))
        if reaction is Reaction.STOP_SERVER:
            await primary.agent.before_stop(primary.pid)
            await _stop(primary)

    async def inject(self, fault: Fault) -> bool:
        """Start a fault; return False if earlier faults have made that impossible."""
        sites = self._sites
        nodes = [node for node in sites.nodes if node not in sites.down]
        if not nodes:
            return False
        with contextlib.suppress(NodeUnavailable):
            self._primary = sites.server(await nodes[0].api.primary() or self._primary.endpoint)
        targets: list[Node | Server] = []
        if fault.action.hits_nodes:
            for node in nodes:
                with contextlib.suppress(NodeUnavailable):
                    if await node.api.leads() != fault.secondary:
                        targets.append(node)
        else:
            servers = (server for server in sites.servers if (server is self._primary) != fault.secondary)
            targets += (server for server in servers if server not in sites.down or fault.action is Action.FAILOVER)
        if not targets:
            self._note(f"{fault} has no target")
            return False
        target = self._chance.choice(targets)
        self._note(f"{fault.action} {target}")
        try:
            await getattr(self, fault.action)(target)
        except pymysql.err.OperationalError as error:
            self._note(f"{fault.action} was not possible: {error}")
            return False
        return True

    async def kill(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.push_async_callback(self._checker.restart, server)
        await server.kill()

    async def kill_ahead(self, primary: Server) -> None:
        """Kill a primary whose last transactions no replica has."""
        replicas = [
            server for server in self._sites.servers if server is not primary and server not in self._sites.down
        ]
        for replica in replicas:
            self._undo.push_async_callback(self._receive_again, replica)
            await replica.sql("STOP REPLICA IO_THREAD", timeout_s=3)
        await asyncio.sleep(self._chance.uniform(0.2, 1))
        await self.kill(primary)

    async def kill_and_restart(self, server: Server) -> None:
        """Start it again at once, as a supervisor does."""
        self._checker.last_fault_time = time.time()
        restart = asyncio.create_task(self._checker.restart(server))
        self._undo.push_async_callback(lambda: restart)

    async def kill_agent(self, server: Server) -> None:
        if server.agent.running:
            self._undo.callback(server.agent.start)
            server.agent.kill()

    async def hang_agent(self, server: Server) -> None:
        self._undo.callback(server.agent.signal, signal.SIGCONT)
        server.agent.signal(signal.SIGSTOP)

    async def isolate_agent(self, server: Server) -> None:
        for port in (SERVICES["recovery"], _RESCUE_PORT):
            self._undo.enter_context(self._sites.network.blocked(server.host.address, port))

    async def shut_down(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.push_async_callback(self._checker.restart, server)
        await _stop(server)

    async def hang(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.callback(server.signal, signal.SIGCONT)
        server.signal(signal.SIGSTOP)

    async def vanish(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.enter_context(self._sites.network.cut_off(server.host.address))

    async def cut_site(self, server: Server) -> None:
        members: list[Node | Server] = [*self._sites.nodes, *self._sites.servers]
        self._mark_down(*(member for member in members if member.site == server.site))
        self._undo.enter_context(self._sites.network.cut_off(subnet(server.site)))

    blip = cut_site

    async def freeze_disk(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.enter_context(server.disk.frozen())

    async def fill_disk(self, server: Server) -> None:
        self._mark_down(server)
        # A server aborts, or checks only once a minute whether there is space again.
        self._undo.push_async_callback(self._checker.restart, server)
        self._undo.enter_context(server.disk.full())

    async def power_cut(self, primary: Server) -> None:
        sites = self._sites
        self._mark_down(*sites.nodes, *sites.servers)
        self._undo.push_async_callback(self._restore_power)
        for node in sites.nodes:
            node.signal(signal.SIGKILL)
        self._agents = [server.agent for server in sites.servers if server.agent.running]
        for server in sites.servers:
            server.agent.reboot()
            server.signal(signal.SIGKILL)
        for proxy in sites.proxies:
            proxy.kill()
        for server in sites.servers:
            await server.kill()
            server.disk.lose_power()
        if not sites.layout.sync_binlog:
            self._checker.accept_loss(primary)

    async def kill_node(self, node: Node) -> None:
        self._signal_node(node, signal.SIGKILL, *SERVICES)

    async def kill_service(self, node: Node) -> None:
        self._signal_node(node, signal.SIGKILL, self._chance.choice(list(SERVICES)))

    async def hang_service(self, node: Node) -> None:
        self._signal_node(node, signal.SIGSTOP, self._chance.choice(list(SERVICES)))

    async def hang_quorum(self, survivor: Node) -> None:
        for node in self._sites.nodes:
            if node is not survivor:
                self._signal_node(node, signal.SIGSTOP, *SERVICES)

    async def isolate_node(self, node: Node) -> None:
        self._mark_down(node)
        self._undo.enter_context(self._sites.network.cut_off(node_address(node.site)))

    async def open_transaction(self, server: Server) -> None:
        session = server.session("BEGIN", "SELECT COUNT(*) FROM app.writes", account=self._sites.credentials.app)
        await self._undo.enter_async_context(session)

    async def read_lock(self, server: Server) -> None:
        await self._occupy(server, "FLUSH TABLES WITH READ LOCK")

    async def backup_lock(self, server: Server) -> None:
        if server.mariadb:
            await self._occupy(server, "BACKUP STAGE START", "BACKUP STAGE BLOCK_COMMIT")
        else:
            await self._occupy(server, "LOCK INSTANCE FOR BACKUP")

    async def blocked_ddl(self, replica: Server) -> None:
        """Let the applier's `ALTER TABLE` wait for the metadata lock of a report."""
        await self._occupy(replica, "BEGIN", "SELECT * FROM lab.placement")
        await self._primary.sql("ALTER TABLE lab.placement FORCE")

    async def long_statement(self, replica: Server) -> None:
        """Keep the applier executing one statement, as building an index does, but without using the CPU."""
        self._checker.busy_until[replica] = time.time() + _LONG_STATEMENT_S
        duration = f"IF(@@report_host = '{replica.host.address}', {_LONG_STATEMENT_S}, 0)"
        await self._primary.sql(
            "SET SESSION binlog_format = STATEMENT", f"REPLACE INTO lab.placement VALUES (1, SLEEP({duration}))"
        )

    async def fill_connections(self, server: Server) -> None:
        self._mark_down(server)
        self._undo.push_async_callback(self._set_connection_limit, server, await server.variable("max_connections"))
        # The limit leaves room once these sessions have ended; otherwise it could not be raised again.
        (connected,) = await server.sql("SHOW GLOBAL STATUS LIKE 'Threads_connected'")
        await self._set_connection_limit(server, str(int(connected["Value"]) + _FEW_CONNECTIONS))
        with contextlib.suppress(*SQL_ERRORS):
            for _ in range(2 * _FEW_CONNECTIONS):
                await self._undo.enter_async_context(server.session(account=self._sites.credentials.app))

    async def switchover(self, replica: Server) -> None:
        await self._command(f"switchover {CLUSTER} --to {replica} --no-wait")

    async def failover(self, primary: Server) -> None:
        await self._command(f"failover {CLUSTER} --no-wait")

    async def relocate(self, replica: Server) -> None:
        source = self._chance.choice([server for server in self._sites.servers if server is not replica])
        await self._command(f"server relocate {replica} --below {source} --step-timeout 2s")

    async def promote_by_sql(self, replica: Server) -> None:
        """Replace a dead primary by hand while recoveries are off, write to the new one, and switch them on again."""
        await self._sites.require("setting set recoveries off --reason faults")
        try:
            await self.kill(self._primary)
            start_time = time.time()
            await replica.promote()
            self._checker.record_manual(Promotion(self._primary.endpoint, replica.endpoint, start_time, time.time()))
            self._sites.direct.address = replica.host.address
            await asyncio.sleep(_MANUAL_WORK_S)
        finally:
            await self._sites.require("setting set recoveries on --reason faults")

    async def rotate_recovery_password(self, primary: Server) -> None:
        await self._rotate(primary, self._sites.credentials.management.user)

    async def rotate_replication_password(self, primary: Server) -> None:
        """Change the password but not the channels, which keep running until they reconnect."""
        await self._rotate(primary, self._sites.credentials.replication.user)

    async def add_replica(self, primary: Server) -> None:
        """Add a fresh clone, which the configuration of HAProxy does not list."""
        sites = self._sites
        if len(sites.servers) < _MAX_SERVERS:
            site = self._chance.choice(SITES)
            replica = await sites.add_server(copy.replace(sites.servers[1].spec, name="new", data_center=site))
            await sites.clone(replica, primary)
            await self._command(f"discover {replica}")

    async def purge_logs(self, server: Server) -> None:
        logs = await server.sql("FLUSH LOCAL BINARY LOGS", "SHOW BINARY LOGS", timeout_s=3)
        await server.sql(f"PURGE BINARY LOGS TO '{logs[-1]['Log_name']}'", timeout_s=3)
        server.disk.sync()  # MariaDB does not start if a power cut leaves it a checkpoint that names a purged file.

    async def stop_replication(self, replica: Server) -> None:
        """Stop the IO thread with an error: a failover starts that again, and no operator would in these rounds."""

        async def has_error() -> bool:
            return any(int(row["Last_IO_Errno"]) for row in await replica.sql("SHOW REPLICA STATUS", timeout_s=3))

        self._checker.busy_until.setdefault(replica, 0)
        alter = f"ALTER USER {self._sites.credentials.replication.user} ACCOUNT"
        await self._primary.sql("SET sql_log_bin = 0", f"{alter} LOCK", timeout_s=3)
        try:
            await replica.sql("STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD", timeout_s=3)
            with contextlib.suppress(AssertionError):  # Its source is another replica.
                await eventually(has_error, within=3)
                await replica.sql("STOP REPLICA IO_THREAD", timeout_s=3)
        finally:
            await self._primary.sql("SET sql_log_bin = 0", f"{alter} UNLOCK", timeout_s=3)
        await self._command(f"discover {replica}")  # Saves the wait for the next probe.

    def _mark_down(self, *members: Node | Server) -> None:
        self._checker.last_fault_time = time.time()
        self._undo.callback(self._sites.down.difference_update, set(members) - self._sites.down)
        self._sites.down.update(members)

    def _count_fences(self) -> int:
        return self._checker.first_primary.agent.log.count('"action": "fence"')

    async def _receive_again(self, replica: Server) -> None:
        """Start the IO thread of a replica that no failover has re-pointed."""
        with contextlib.suppress(*SQL_ERRORS):
            for channel in map(replica.distribution.row_of_today, await replica.sql("SHOW REPLICA STATUS")):
                if channel.get("Source_Host", channel.get("Master_Host")) == (await self._sites.primary()).host.address:
                    await replica.sql("START REPLICA")

    async def _restore_power(self) -> None:
        hosts: list[Server | Node | Proxy | Agent] = [
            *self._agents,
            *self._sites.servers,
            *self._sites.nodes,
            *self._sites.proxies,
        ]
        self._chance.shuffle(hosts)
        for host in hosts:
            if isinstance(host, Server):
                await self._checker.restart(host)
            else:
                self._note(f"start {host}")
                host.start()
            await asyncio.sleep(self._chance.uniform(0, 0.8))

    def _signal_node(self, node: Node, number: signal.Signals, *services: str) -> None:
        self._note(f"{number.name} to {', '.join(services)} in {node.site}")
        self._mark_down(node)
        self._undo.callback(node.start)
        self._undo.callback(node.signal, signal.SIGCONT)
        node.signal(number, services)

    async def _occupy(self, server: Server, *statements: str) -> None:
        self._checker.busy_until.setdefault(server, 0)
        await (self._locks if server.mariadb else self._undo).enter_async_context(server.session(*statements))

    async def _set_connection_limit(self, server: Server, limit: str) -> None:
        async def attempt() -> bool:
            return not server.running or not await server.sql(f"SET GLOBAL max_connections = {limit}")

        await eventually(attempt, within=30, retry_on=SQL_ERRORS)

    async def _rotate(self, primary: Server, user: str) -> None:
        account = Account(user, secrets.token_hex(8))
        await primary.sql(f"ALTER USER {user} IDENTIFIED BY '{account.password}'")
        self._sites.store_password(account)

    async def _command(self, line: str) -> None:
        result = await self._sites.command(line)
        self._note(f"primacy {line}: exit code {result.code} {result.err.strip()}")


async def _stop(server: Server) -> None:
    server.signal(signal.SIGTERM)
    await server.kill(after_s=_SHUTDOWN_S)  # As systemd does.
