"""A failover beside dozens of hostile replicas, over MySQL's protocol; the servers are stand-ins."""

import errno
import re
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab import Fleet
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.operations import EnableEvent, SetReadOnly
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.promote import PromoteCommand, PromoteResult
from services.recovery.core.model.steps.rebuild import CopyCommand, clone_operations
from services.recovery.execute.accounts import Credentials, ReplicationAccount
from services.recovery.execute.mysql.adapter import MysqlAdapter, MysqlExecutor, MysqlSession
from services.recovery.execute.promote import promote
from services.recovery.execute.rebuild import clone
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.recovery.execute.work import Work
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Evidence, EvidenceKind, Suspicion
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.support.hostile_server import InventedReplicas, uuid_of
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.support.recovery.fakes import FakeConsensus, FakeLease
from tests.support.recovery.lab_world import LabWorld, new_recovery
from tests.support.recovery.topologies import CLUSTER, READ, RECOVERY, UNREADABLE, gtids, primary, replica

_SOURCE = "11111111-1111-1111-1111-111111111111"
_PLACE = re.compile(r"SOURCE_HOST = '([^']+)'.*SOURCE_PORT = (\d+)")


class _Replica:
    """Keeps as much state as a failover changes."""

    version = "8.4.2"

    def __init__(self, source: InstanceKey, received: int) -> None:
        self.gtids, self.is_writable = f"{_SOURCE}:1-{received}", False
        self._source: InstanceKey | None = source
        self._receives = "Yes"

    def answer(self, statement: str, facts: Mapping[str, str] | None = None) -> Answer:
        """Answer a statement, and carry it out."""
        rows = self._rows(statement)
        facts = facts or {}
        return rows and [{**row, **{name: facts[name] for name in facts if name in row}} for row in rows]

    def _rows(self, statement: str) -> list[dict[str, str | int | None]] | None:
        if "GET_LOCK" in statement:
            return [{"got": 1, "holder": None, "mine": 1}]
        if statement.startswith("SELECT @@GLOBAL."):
            guard = "0" if self.is_writable else "1"
            values = {"server_id": "7", "executed": self.gtids, "read_only": guard, "super_read_only": guard}
            values |= {"gtid_mode": "ON", "version": self.version}
            names = (each.rpartition(" AS ")[2] for each in statement.removeprefix("SELECT ").split(", "))
            return [{name: values.get(name, "0") for name in names}]
        if statement == "SHOW REPLICA STATUS":
            return [] if self._source is None else [self._channel(self._source)]
        if statement.startswith(("SELECT", "SHOW")):
            return []
        if statement.startswith("SET GLOBAL read_only"):
            self.is_writable = statement.endswith("OFF")
        elif statement.startswith(("STOP REPLICA", "START REPLICA")):
            self._receives = "Yes" if statement.startswith("START") else "No"
        elif statement.startswith("RESET REPLICA ALL"):
            self._source = None
        elif place := _PLACE.search(statement):
            self._source = InstanceKey(place[1], int(place[2]))
        return None

    def _channel(self, source: InstanceKey) -> dict[str, str | int | None]:
        threads = {"Replica_IO_Running": self._receives, "Replica_SQL_Running": "Yes", "Auto_Position": "1"}
        sets = {"Retrieved_Gtid_Set": self.gtids, "Executed_Gtid_Set": self.gtids}
        return {"Channel_Name": "", "Source_Host": source.host, "Source_Port": str(source.port), **threads, **sets}


class _Disobedient(_Replica):
    """Answers like a replica that has stopped receiving, and never becomes writable."""

    def _rows(self, statement: str) -> list[dict[str, str | int | None]] | None:
        self._receives = "No"
        rows = super()._rows(statement)
        self.is_writable = False
        return rows


@pytest.mark.slow
async def test_failover_ends_whatever_dozens_of_replicas_do() -> None:
    with ExitStack() as stack:
        dead = stack.enter_context(socket.socket())
        dead.bind(("127.0.0.1", 0))  # Nothing listens there.
        failed = InstanceKey("127.0.0.1", dead.getsockname()[1])
        sound = [_Replica(failed, received) for received in (99, 98)]
        servers = [stack.enter_context(mysql_stand_in(each.answer)) for each in sound]
        hostile = InventedReplicas(_Disobedient(failed, 99), 40)
        stack.callback(hostile.close)
        hostile.turn(more=f"{_SOURCE}:1-1000000")

        def known(key: InstanceKey, uuid: str, state: ThreadState = ThreadState.ON) -> Instance:
            like = replica("a", 99, io_state=state)
            channels = tuple(each.from_source(failed) for each in like.channels)
            return replace(like, key=key, server_uuid=uuid, version="8.4.2", reading=READ, channels=channels)

        found = [known(each.key, uuid_of(each.key.port), ThreadState.CONNECTING) for each in servers]
        found += [known(InstanceKey("127.0.0.1", port), uuid_of(port)) for port in hostile.ports]
        refused = Evidence(None, EvidenceKind.REFUSED, utc_now(), errno.ECONNREFUSED)
        suspicion = Suspicion(refused.observe_time, evidence=(refused,))
        last: Any = {"server_uuid": _SOURCE, "executed_gtid_set": gtids(98), "suspicion": suspicion}
        found += [replace(primary(), key=failed, reading=UNREADABLE, **last)]
        clusters = {CLUSTER: Cluster(CLUSTER, "shop", failed, len(found))}
        snapshot = TopologySnapshot(1, utc_now(), clusters, {each.key: each for each in found})
        limits = StepLimits(replica=timedelta(seconds=3))
        executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("user", ""), limits))
        stack.callback(executor.stop)
        world = LabWorld(Fleet({}, None), executor, snapshot, FakeConsensus())  # type: ignore[arg-type]
        finished = await world.execute(new_recovery(failed, 7))
        assert (finished.successor, sound[0].is_writable) == (servers[0].key, True), finished.error
        assert finished.loss is not None
        assert finished.loss.state is LossState.UNKNOWN, "a silent replica may have received more"
        assert {each.instance for each in finished.candidates} == snapshot.instances.keys() - {failed}


def _shows_newer_executor(statement: str) -> Answer:
    """Answer like a server on which an executor with a newer token is active."""
    if "GET_LOCK" in statement:
        return [{"got": 1, "holder": None, "mine": 1}]
    if "session_connect_attrs" in statement:
        return [{"id": 7, "program": "primacy:999"}]
    if statement.endswith(" AS me"):
        return [{"me": "user"}]
    return [{"Id": 7, "User": "user"}] if statement == "SHOW PROCESSLIST" else None


@pytest.mark.parametrize("is_renewed", [True, False])
def test_newer_executor_that_a_server_shows_counts_only_if_the_lease_is_not_renewed(*, is_renewed: bool) -> None:
    """Root on a replica can open such a session; it would end each attempt of the failover."""
    lease = FakeLease(5, renewed=timedelta(seconds=3) if is_renewed else None)
    with mysql_stand_in(_shows_newer_executor) as server:
        session = MysqlSession(server.key, ConnectionSettings("user", ""), 5)
        session.open()
        if is_renewed:
            session.take(lease.guard())
            assert "KILL 7" in server.statements
        else:
            with pytest.raises(LeaseLost, match="newer fencing token 999"):
                session.take(lease.guard())
        session.close()


class _Cloneable(_Replica):
    """Has the clone plugin, and refuses to copy another server."""

    def answer(self, statement: str, facts: Mapping[str, str] | None = None) -> Answer:
        if "information_schema.plugins" in statement:
            return [{"status": "ACTIVE"}]
        return (3862, "refused") if statement.startswith("CLONE") else super().answer(statement, facts)


def _work[CommandT: Command](command: CommandT, session: MysqlSession, credentials: Credentials) -> Work[CommandT]:
    settings = ExecutorSettings(ConnectionSettings("user", "everything"), credentials=credentials)
    return Work(command, session, FakeLease(5).guard(), settings, MysqlAdapter(settings))


def test_server_that_copies_another_one_gets_the_password_of_the_account_for_that() -> None:
    nobody = InstanceKey("127.0.0.1", 1)
    with (
        mysql_stand_in(_Cloneable(nobody, 9).answer) as server,
        mysql_stand_in(_Cloneable(nobody, 9).answer) as donor,
    ):
        session = MysqlSession(server.key, ConnectionSettings("user", ""), 5)
        session.open()
        instance = session.read_server(replace(replica("a"), key=server.key))
        command = CopyCommand(
            Step(1, StepKind.COPY, server.key, clone_operations(donor.key), source=donor.key), RECOVERY, instance
        )
        credentials = Credentials(cloning=ReplicationAccount("copier", "little"))
        assert clone(_work(command, session, credentials)).state is StepState.FAILED
        session.close()
    (sent,) = [each for each in server.statements if each.startswith("CLONE")]
    assert sent.endswith("IDENTIFIED BY 'little'")


class _WithEvent(_Replica):
    """Has a scheduled event that belongs to `ann`."""

    def answer(self, statement: str, facts: Mapping[str, str] | None = None) -> Answer:
        if "information_schema.EVENTS" in statement:
            return [{"db": "shop", "name": "clean", "definer": "ann@%"}]
        return super().answer(statement, facts)


@pytest.mark.parametrize("definer", ["ann@%", "root@localhost"])
def test_event_that_was_replaced_since_the_plan_does_not_run_as_its_former_definer(definer: str) -> None:
    """An application that may write events would get the privileges of an administrator."""
    with mysql_stand_in(_WithEvent(InstanceKey("127.0.0.1", 1), 9).answer) as server:
        session = MysqlSession(server.key, ConnectionSettings("user", ""), 5)
        session.open()
        planned = EnableEvent("shop", "clean", definer)
        step = Step(1, StepKind.PROMOTE, server.key, (SetReadOnly(False), planned))
        command = PromoteCommand(step, RECOVERY, replace(replica("a"), key=server.key))
        result = promote(_work(command, session, Credentials()))
        session.close()
    assert result.state is StepState.DONE, result
    assert (step.statements[1] in server.statements) == (definer == "ann@%")


class _WithManyEvents(_Replica):
    """Needs a moment for each of its scheduled events."""

    def answer(self, statement: str, facts: Mapping[str, str] | None = None) -> Answer:
        if "information_schema.EVENTS" in statement:
            return [{"db": "shop", "name": str(each), "definer": "ann@%"} for each in range(100)]
        if statement.startswith("ALTER DEFINER"):
            time.sleep(0.02)
        return super().answer(statement, facts)


def test_applications_do_not_wait_for_the_events_of_one_of_them() -> None:
    """An application can have thousands, and each takes a disk write."""
    with mysql_stand_in(_WithManyEvents(InstanceKey("127.0.0.1", 1), 9).answer) as server:
        session = MysqlSession(server.key, ConnectionSettings("user", ""), 5)
        session.open()
        planned = tuple(EnableEvent("shop", str(each), "ann@%") for each in range(100))
        step = Step(1, StepKind.PROMOTE, server.key, (SetReadOnly(False), *planned))
        command = PromoteCommand(step, RECOVERY, replace(replica("a"), key=server.key))
        result = promote(_work(command, session, Credentials()))
        session.close()
    assert isinstance(result, PromoteResult)
    assert result.events_left
