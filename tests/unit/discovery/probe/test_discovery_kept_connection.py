"""What a probe asks over a kept connection is answered without a thread, as long as nothing is out of the ordinary."""

import asyncio
from contextlib import ExitStack
from datetime import timedelta

import pytest

from lab.eventually import eventually
from services.discovery.core.model import ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.probes.statements import select_dynamic
from services.discovery.core.scheduling.schedule import MAX_SET_ASIDE, Pool
from services.discovery.probe.prober import PymysqlProber
from services.discovery.probe.session import ServerReading, Session
from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import ConnectionLost
from services.shared.mysql.results import Columns, sparing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.server import Flavor
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.unit.discovery.probe.answers import CONNECTION, UUID, Server, read, session_with
from tests.unit.discovery.probe.probers import ROUTINE


async def routine(prober: PymysqlProber, key: InstanceKey, deadline_s: float = 20) -> ProbeResult:
    return await prober.probe(key, ProbeDepth.ROUTINE, timedelta(seconds=deadline_s), ROUTINE, lambda: None)


async def answer(session: Session) -> ServerReading:
    """What a session reads without ever waiting."""
    found: list[ServerReading] = []

    def answered() -> bool:
        found.extend(filter(None, [session.answer(ProbeDepth.ROUTINE)]))
        return bool(found)

    await eventually(answered, within=10)
    return found[0]


async def test_answer_is_read_without_waiting() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        assert not session.ask(ProbeDepth.ROUTINE)  # There is no connection yet.
        before = read(session)
        assert not session.ask(ProbeDepth.BURST)
        answers.replaced["SHOW BINARY LOG"] = [{"File": "b.000002", "Position": "4"}]
        assert session.ask(ProbeDepth.ROUTINE)
        outcome = (await answer(session)).outcome
        assert server.connections == 1
    assert isinstance(outcome, Instance)
    assert outcome.binlog_position != before.binlog_position
    assert (outcome.executed_gtid_set, outcome.replica_reports) == (before.executed_gtid_set, before.replica_reports)


async def test_answer_in_pieces_is_waited_for_from_where_it_is() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        answers.hang = {"SHOW REPLICAS"}
        asked = len(server.round_trips)
        assert session.ask(ProbeDepth.ROUTINE)
        await eventually(lambda: server.statements[-1] == "SHOW REPLICAS", within=10)
        assert session.answer(ProbeDepth.ROUTINE) is None
        answers.released.set()
        assert isinstance((await asyncio.to_thread(session.read, ProbeDepth.ROUTINE)).outcome, Instance)
        assert len(server.round_trips) == asked + 1


def test_answer_without_end_does_not_keep_who_does_not_wait() -> None:
    """The event loop would serve nobody else as long as a server talks."""
    receive = sparing(lambda size: b"x" * size)
    with pytest.raises(BlockingIOError):
        sum(len(receive()) for _ in range(1000))


def test_server_that_needs_a_second_question_is_read_by_a_thread() -> None:
    answers = Server()
    answers.replaced["SHOW REPLICAS"] = [{"Host": "", "Port": "3306"}]
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        assert not session.ask(ProbeDepth.ROUTINE)
        answers.replaced.clear()
        read(session, ProbeDepth.ROUTINE)
        assert session.ask(ProbeDepth.ROUTINE)


def test_answer_to_one_question_is_never_taken_for_that_to_another() -> None:
    with mysql_stand_in(Server()) as server:
        connection = MysqlConnection.connect(server.key, CONNECTION)
        assert connection.ask("SHOW REPLICAS")
        with pytest.raises(ConnectionLost):
            connection.read_each(Columns(), "SHOW BINARY LOG STATUS")
        connection = MysqlConnection.connect(server.key, CONNECTION)
        assert connection.ask("SHOW REPLICAS")
        assert not connection.ask("SHOW REPLICAS")
        assert not connection.is_open


async def test_server_that_hangs_between_two_probes_fails_by_the_deadline(prober: PymysqlProber) -> None:
    answers = Server()
    with mysql_stand_in(answers) as server:
        await routine(prober, server.key)
        assert isinstance((await routine(prober, server.key)).outcome, Instance)
        answers.hang = {server.round_trips[-1].split(";")[0]}
        outcome = (await routine(prober, server.key, deadline_s=0.2)).outcome
        assert isinstance(outcome, ProbeFailure)
        assert outcome.kind is FailureKind.TIMEOUT
        assert prober.pools()[Pool.ROUTINE].running == 0
        answers.hang = set()
        answers.released.set()
        async with asyncio.timeout(10):
            while isinstance((await routine(prober, server.key)).outcome, ProbeFailure):
                pass  # The thread of the one that failed is about to return.
        assert server.connections == 2


async def test_answer_that_is_shorter_than_the_last_one_is_read_soon(prober: PymysqlProber) -> None:
    answers = Server()
    answers.replaced["SHOW REPLICAS"] = [{"Host": f"db{number}", "Port": "3306"} for number in range(100)]
    with mysql_stand_in(answers) as server:
        for _ in range(3):
            await routine(prober, server.key)
        answers.replaced.clear()
        result = await routine(prober, server.key)
        assert isinstance(result.outcome, Instance)
        assert [key.host for key in result.outcome.reported_replicas] == ["db2"]
        assert server.connections == 1


async def test_answer_that_is_slow_and_shorter_than_the_last_one_is_read_when_it_comes(prober: PymysqlProber) -> None:
    answers = Server()
    answers.replaced["SHOW REPLICAS"] = [{"Host": f"db{number}", "Port": "3306"} for number in range(100)]
    with mysql_stand_in(answers) as server:
        for _ in range(3):
            await routine(prober, server.key)
        answers.replaced.clear()
        answers.hang = {server.round_trips[-1].split(";")[0]}
        asked = asyncio.create_task(routine(prober, server.key, deadline_s=5))
        await asyncio.sleep(0)
        assert prober.pools()[Pool.ROUTINE].running == 1
        await eventually(lambda: prober.pools()[Pool.ROUTINE].running == 0, within=10)  # It has gone aside.
        answers.released.set()
        assert isinstance((await asked).outcome, Instance)
        assert server.connections == 1


@pytest.mark.slow
async def test_servers_that_hang_all_at_once_hold_up_nobody(prober: PymysqlProber) -> None:
    answers = Server()
    with ExitStack() as servers:
        hung = [servers.enter_context(mysql_stand_in(answers)).key for _ in range(MAX_SET_ASIDE + 4)]
        well = servers.enter_context(mysql_stand_in(Server())).key
        for key in (*hung, well):
            await routine(prober, key)
        answers.hang = {select_dynamic(Dialect.for_server(Flavor.MYSQL, "8.4.2"))}
        waiting = [asyncio.create_task(routine(prober, key, deadline_s=60)) for key in hung]
        await eventually(lambda: prober.pools()[Pool.ROUTINE].waiting == 0, within=20)
        assert isinstance((await asyncio.wait_for(routine(prober, well), 5)).outcome, Instance)
        assert not any(task.done() for task in waiting)
        for key in hung:
            prober.forget(key)
        await asyncio.wait(waiting, timeout=20)
        answers.released.set()


async def test_server_that_is_forgotten_while_it_is_asked_leaves_nothing(prober: PymysqlProber) -> None:
    answers = Server()
    with mysql_stand_in(answers) as server:
        await routine(prober, server.key)
        answers.hang = {"SHOW REPLICA STATUS"}
        asked = asyncio.create_task(routine(prober, server.key))
        await eventually(lambda: server.statements[-1] == "SHOW REPLICA STATUS", within=10)
        prober.forget(server.key)
        assert isinstance((await asyncio.wait_for(asked, 10)).outcome, ProbeFailure)
        assert prober.pools()[Pool.ROUTINE].running == 0
        answers.released.set()


async def test_connection_that_ends_while_it_is_asked_is_made_anew(prober: PymysqlProber) -> None:
    answers, ends = Server(), [False]

    def hangs_up(sql: str) -> Answer:
        if ends == [True]:
            ends.clear()
            raise ConnectionResetError
        return answers(sql)

    with mysql_stand_in(hangs_up) as server:
        await routine(prober, server.key)
        ends[0] = True
        for _ in range(2):
            assert isinstance((await routine(prober, server.key)).outcome, Instance)
            assert server.connections == 2


@pytest.mark.parametrize(("length", "hangs"), [(100_000, False), (1, True)])
async def test_server_that_is_sending_a_long_response_does_not_hang(
    prober: PymysqlProber, length: int, hangs: bool
) -> None:
    answers = Server()
    executed = f"{UUID}:" + ":".join(str(number * 2) for number in range(1, length + 1))
    answers.replaced["SELECT @@GLOBAL.read_only"] = [{"read_only": "0", "super_read_only": "0", "executed": executed}]
    with mysql_stand_in(answers) as server:
        await routine(prober, server.key)
        server.sends_for_s = 2.4
        outcome = (await routine(prober, server.key, deadline_s=1.2)).outcome
        assert isinstance(outcome, ProbeFailure) is hangs, "a few bytes now and then would only delay a verdict"


async def test_large_set_is_read_over_a_kept_connection(prober: PymysqlProber) -> None:
    answers = Server()
    executed = f"{UUID}:" + ":".join(str(number * 2) for number in range(1, 100_001))
    with mysql_stand_in(answers) as server:
        await routine(prober, server.key)
        row: dict[str, str | None] = {"read_only": "0", "super_read_only": "0", "executed": executed}
        answers.replaced["SELECT @@GLOBAL.read_only"] = [row]
        outcome = (await routine(prober, server.key)).outcome
        assert isinstance(outcome, Instance)
        assert outcome.executed_gtid_set == executed
        assert server.connections == 1
