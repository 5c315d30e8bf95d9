"""The real prober against servers that misbehave: each probe ends in time, with a reason, and nothing breaks."""

import asyncio
import socket
import threading
from collections.abc import Callable
from datetime import timedelta

import pytest

from lab.eventually import eventually
from services.discovery.core.model import ProbeFailure
from services.discovery.core.scheduling.schedule import Pool, ProbePriority, Rank
from services.discovery.probe.operator_queries import OperatorQueries
from services.discovery.probe.prober import PymysqlProber
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind, SuspicionCause
from tests.support.calls import counted_calls
from tests.support.mysql_stand_in import mysql_stand_in
from tests.unit.discovery.probe.answers import UUID, Server
from tests.unit.discovery.probe.probers import (
    CONNECTION,
    DEADLINE,
    ROUTINE,
    SUSPECT,
    Signals,
    listener,
    probe,
)


def packet(payload: bytes, number: int = 0) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([number]) + payload


def refusal(number: int, text: str) -> bytes:
    return packet(b"\xff" + number.to_bytes(2, "little") + b"#HY000" + text.encode())


def silent(client: socket.socket) -> None:
    client.recv(1)


def trickling(client: socket.socket) -> None:
    for byte in packet(b"\x0a8.4.2" + b"x" * 10_000):
        client.sendall(bytes([byte]))
        if not threading.Event().wait(0.05) and client.fileno() < 0:
            return


def saying(data: bytes) -> Callable[[socket.socket], None]:
    def say(client: socket.socket) -> None:
        client.sendall(data)
        client.shutdown(socket.SHUT_WR)

    return say


@pytest.mark.parametrize(
    ("behave", "kind", "number"),
    [
        pytest.param(silent, FailureKind.TIMEOUT, 0, id="accepts_and_never_answers"),
        pytest.param(trickling, FailureKind.TIMEOUT, 0, id="trickles_bytes"),
        pytest.param(saying(b"SSH-2.0-OpenSSH_9.2\r\n" + b"x" * 2_000_000), FailureKind.NOT_MYSQL, 0, id="ssh"),
        pytest.param(saying(packet(b"\x09old")), FailureKind.NOT_MYSQL, 0, id="garbage_in_a_packet"),
        pytest.param(saying(refusal(1040, "Too many connections")), FailureKind.SATURATED, 1040, id="full"),
        pytest.param(saying(refusal(1130, "Host not allowed")), FailureKind.ACCESS_DENIED, 1130, id="host_refused"),
        pytest.param(saying(refusal(1129, "Host blocked")), FailureKind.ACCESS_DENIED, 1129, id="host_blocked"),
        pytest.param(saying(refusal(3955, "Blocked")), FailureKind.ACCESS_DENIED, 3955, id="too_many_failed_logins"),
        pytest.param(saying(refusal(4151, "Locked")), FailureKind.ACCESS_DENIED, 4151, id="locked_on_mariadb"),
        pytest.param(saying(b""), FailureKind.LOST, None, id="hangs_up"),
    ],
)
async def test_listener_that_is_no_healthy_server_is_a_failure_with_a_reason(
    prober: PymysqlProber, behave: Callable[[socket.socket], None], kind: FailureKind, number: int | None
) -> None:
    with listener(behave) as key:
        result = await probe(prober, key)
        assert isinstance(result.outcome, ProbeFailure)
        assert result.outcome.kind is kind
        assert result.outcome.problem
        assert number in (None, result.outcome.number)
        assert result.latency < DEADLINE * 2


async def test_name_without_address_is_told_from_a_host_that_is_down(prober: PymysqlProber) -> None:
    unknown = await probe(prober, InstanceKey("no-such-host.invalid", 3306), deadline=timedelta(seconds=20))
    assert isinstance(unknown.outcome, ProbeFailure)
    assert (unknown.outcome.kind, unknown.outcome.number) == (FailureKind.NAME_NOT_RESOLVED, 2005)
    with socket.create_server(("127.0.0.1", 0)) as gone:
        key = InstanceKey("127.0.0.1", gone.getsockname()[1])
    closed = await probe(prober, key)
    assert isinstance(closed.outcome, ProbeFailure)
    assert (closed.outcome.kind, closed.outcome.number) == (FailureKind.UNREACHABLE, 111)


@pytest.mark.parametrize("number", [1820, 1862])
async def test_expired_password_is_an_account_refused(prober: PymysqlProber, number: int) -> None:
    answers = Server()
    answers.replaced["SET SESSION"] = (number, "Your password has expired")
    with mysql_stand_in(answers) as server:
        outcome = (await probe(prober, server.key)).outcome
    assert isinstance(outcome, ProbeFailure)
    assert (outcome.kind, outcome.number) == (FailureKind.ACCESS_DENIED, number)


@pytest.mark.parametrize("intervals", [0, 100_000])
async def test_set_of_any_size_is_read(prober: PymysqlProber, intervals: int) -> None:
    spans = ":".join(str(number * 2) for number in range(1, intervals + 1))
    executed = f"{UUID}:{spans}" if intervals else ""
    answers = Server()
    answers.replaced["SELECT @@GLOBAL.read_only"] = [
        {"read_only": "0", "super_read_only": "0", "executed": executed}
    ]  # fmt: skip
    with mysql_stand_in(answers) as server:
        outcome = (await probe(prober, server.key, deadline=timedelta(seconds=20))).outcome
    assert isinstance(outcome, Instance)
    assert outcome.executed_gtid_set == executed
    assert outcome.gtid_read_time is not None  # An empty set is empty, not unknown.
    assert MysqlGtidSet.parse(outcome.executed_gtid_set).count() == intervals


async def test_text_of_four_megabytes_is_cut(prober: PymysqlProber) -> None:
    answers = Server()
    text = "x" * 4_000_000
    answers.replaced["SHOW REPLICA STATUS"] = [
        {"Source_Host": "p", "Source_Port": "3306", "Last_IO_Errno": "2003", "Last_IO_Error": text}
    ]
    answers.replaced["SHOW REPLICAS"] = (1227, text)
    with mysql_stand_in(answers) as server:
        result = await probe(prober, server.key, deadline=timedelta(seconds=20))
    assert isinstance(result.outcome, Instance)
    assert [len(channel.io_error) for channel in result.outcome.channels] == [1024]
    assert [len(gap.problem) for gap in result.gaps] == [1024]


async def test_hung_servers_fill_their_pool_and_no_other(prober: PymysqlProber) -> None:
    reached = threading.Event()

    def told(client: socket.socket) -> None:
        reached.set()
        client.recv(1)

    with listener(silent) as first, listener(silent) as second, listener(told) as third:
        long = timedelta(seconds=60)
        hung = [asyncio.create_task(probe(prober, key, SUSPECT, long)) for key in (first, second, third)]
        await eventually(lambda: _pool_usage(prober, Pool.SUSPECT) == (2, 1), within=10)
        with mysql_stand_in(Server()) as server:
            assert isinstance((await probe(prober, server.key, ROUTINE)).outcome, Instance)
        prober.prioritize(
            third, ProbePriority(Pool.BURST, Rank.PRIMARY)
        )  # Somebody waits for it now: it begins at once.
        await eventually(reached.is_set, within=10)
        assert _pool_usage(prober, Pool.BURST) == (1, 0)
        assert _pool_usage(prober, Pool.SUSPECT) == (2, 0)
        for key in (first, second, third):
            prober.forget(key)
        outcomes = [(await asyncio.wait_for(task, 20)).outcome for task in hung]
        assert all(isinstance(outcome, ProbeFailure) for outcome in outcomes)
    await eventually(lambda: _pool_usage(prober, Pool.SUSPECT) == (0, 0), within=10)


async def test_servers_that_begin_to_hang_do_not_hold_up_the_others_of_their_pool(prober: PymysqlProber) -> None:
    with listener(silent) as first, listener(silent) as second, mysql_stand_in(Server()) as server:
        hung = [asyncio.create_task(probe(prober, key, ROUTINE, timedelta(seconds=60))) for key in (first, second)]
        await eventually(lambda: prober.pools()[Pool.ROUTINE].running == 0, within=10)
        assert isinstance((await probe(prober, server.key, ROUTINE)).outcome, Instance)
        assert not any(task.done() for task in hung)
        for key in (first, second):
            prober.forget(key)
        await asyncio.wait(hung, timeout=20)


def _pool_usage(prober: PymysqlProber, pool: Pool) -> tuple[int, int]:
    state = prober.pools()[pool]
    return state.running, state.waiting


async def test_deadline_ends_a_probe_and_gives_its_place_back(prober: PymysqlProber) -> None:
    with listener(silent) as key:
        result = await probe(prober, key, deadline=timedelta(milliseconds=200))
        assert isinstance(result.outcome, ProbeFailure)
        assert result.outcome.kind is FailureKind.TIMEOUT
        await eventually(lambda: _pool_usage(prober, Pool.ROUTINE) == (0, 0), within=10)


async def test_idle_connection_that_ends_is_a_signal_with_its_cause(prober: PymysqlProber, signals: Signals) -> None:
    with mysql_stand_in(Server()) as server:
        assert isinstance((await probe(prober, server.key)).outcome, Instance)
        assert signals == []
    await eventually(lambda: signals, within=10)
    assert signals == [(server.key, SuspicionCause.CONNECTION_CLOSED)]


async def test_queries_share_a_round_trip_and_a_refused_one_leaves_the_others() -> None:
    answers = Server()
    answers.replaced |= {"SELECT 1": [{"x": "1"}], "SELECT 3": [{"x": "3"}]}
    queries = OperatorQueries(CONNECTION, threads=1)
    with mysql_stand_in(lambda sql: (1146, "no table") if sql == "SELECT 2" else answers(sql)) as server:
        with counted_calls() as calls:
            found = await queries.ask(server.key, {"a": "SELECT 1", "b": "SELECT 2", "c": "SELECT 3"})
        await queries.close()
    assert (list(found.rows), [gap.what for gap in found.gaps]) == (["a", "c"], ["b"])
    assert calls["send_commands"] == 2, "one sets up the session"


async def test_server_that_is_forgotten_while_an_operators_query_connects_ends_the_query() -> None:
    answers = Server()
    answers.replaced["SELECT 'east'"] = [{"x": "east"}]
    queries = OperatorQueries(ConnectionSettings("user", "", read_timeout=timedelta(seconds=30)), threads=1)
    with mysql_stand_in(lambda sql: answers("hang" if sql.startswith("SET SESSION") else sql)) as server:
        answers.hang = {"hang"}
        asked = asyncio.create_task(queries.ask(server.key, {"data_center": "SELECT 'east'"}))
        await eventually(lambda: server.statements and server.statements[-1].startswith("SET SESSION"), within=10)
        queries.forget(server.key)
        (gap,) = (await asyncio.wait_for(asked, 10)).gaps
        assert gap.what == "data_center"
        answers.hang = set()
        answers.released.set()
        found = await queries.ask(server.key, {"data_center": "SELECT 'east'"})
        assert [dict(row) for row in found.rows["data_center"]] == [{"x": "east"}]
        await queries.close()
