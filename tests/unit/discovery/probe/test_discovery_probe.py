"""One session with a server that answers as it is told; sessions with real servers are in the integration tests."""

import asyncio
import time
from datetime import timedelta

import pytest

from services.discovery.core.model import ProbeDepth, ProbeFailure
from services.discovery.core.scheduling.schedule import Pool, ProbePriority, Rank
from services.discovery.probe.prober import PymysqlProber
from services.discovery.settings import DiscoverySettings
from services.shared.runtime import clock
from services.shared.topology.channel import ApplierWorker, BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.reading import FailureKind
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.unit.discovery.probe.answers import CONNECTION, UUID, Server, read, session_with

REFUSED: Answer = (1146, "no such table")


def test_routine_probe_is_one_round_trip() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        first = read(session)
        asked = len(server.round_trips)
        again = read(session, ProbeDepth.ROUTINE)
        read(session, ProbeDepth.BURST)
    assert len(server.round_trips) == asked + 2
    assert (again.reported_replicas, again.settings) == (first.reported_replicas, first.settings)


@pytest.mark.parametrize("depth", [ProbeDepth.ROUTINE, ProbeDepth.BURST], ids=["during a probe", "before a burst"])
def test_reset_of_the_binary_log_shows_in_gtids_and_position_at_once(depth: ProbeDepth) -> None:
    answers = Server()
    answers.replaced["SHOW BINARY LOG"] = [{"File": "b.000007", "Position": "4"}]
    reset: dict[str, Answer] = {"SELECT @@GLOBAL.read_only": [{"read_only": "0", "executed": ""}]}
    reset_during: set[str] = set()

    def answer(sql: str) -> Answer:
        if sql in reset_during:
            answers.replaced = reset
        return answers(sql)

    with mysql_stand_in(answer) as server, session_with(server) as session:
        read(session)
        if depth is ProbeDepth.BURST:
            answers.replaced = reset
        reset_during.add("SHOW BINARY LOG STATUS")
        after = read(session, depth)
    assert (after.executed_gtid_set, after.binlog_position) == ("", BinlogPosition("b.000001", 4))


def test_heartbeats_are_asked_of_replicas_and_of_one_that_has_just_become_one() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        read(session, ProbeDepth.ROUTINE)
        assert "CHANNEL_NAME" not in server.round_trips[-1]
        answers.replaced["SHOW REPLICA STATUS"] = [{"Source_Host": "p", "Source_Port": "3306", "Channel_Name": ""}]
        row: dict[str, str | None] = {"channel": "", "period": "5", "heartbeats": "3", "age_us": "1000"}
        answers.replaced["SELECT s.CHANNEL_NAME"] = [row]
        for round_trips in (2, 1):
            asked = len(server.round_trips)
            (channel,) = read(session, ProbeDepth.BURST).channels
            assert channel.heartbeat_age == timedelta(milliseconds=1)
            assert len(server.round_trips) == asked + round_trips


def test_appliers_with_an_error_are_asked_for_in_a_second_round_trip() -> None:
    answers = Server()
    replica: dict[str, str | None] = {
        "Source_Host": "p",
        "Source_Port": "3306",
        "Channel_Name": "",
        "Last_SQL_Errno": "1062",
    }
    answers.replaced["SHOW REPLICA STATUS"] = [replica]
    worker: dict[str, str | None] = {"channel": "", "worker": "3", "number": "1062", "text": "duplicate"}
    answers.replaced["SELECT CHANNEL_NAME AS channel, WORKER_ID"] = [worker]
    with mysql_stand_in(answers) as server, session_with(server) as session:
        (channel,) = read(session).channels
        asked = len(server.round_trips)
        (later,) = read(session, ProbeDepth.ROUTINE).channels
        answers.replaced["SHOW REPLICA STATUS"] = [{**replica, "Last_SQL_Errno": "0"}]
        answers.replaced["SELECT CHANNEL_NAME AS channel, WORKER_ID"] = []
        (fixed,) = read(session, ProbeDepth.ROUTINE).channels
    assert channel.failed_workers == later.failed_workers == (ApplierWorker(3, 1062, "duplicate"),)
    assert fixed.failed_workers == ()
    assert len(server.round_trips) <= asked + 4


def test_statement_that_is_refused_is_a_gap_with_what_fixes_it() -> None:
    answers = Server()
    answers.replaced["SHOW REPLICAS"] = (1227, "you need REPLICATION SLAVE")
    with mysql_stand_in(answers) as server, session_with(server) as session:
        (found,) = session.read(ProbeDepth.FULL).gaps
        (later,) = session.read(ProbeDepth.ROUTINE).gaps
        asked = server.statements.count("SHOW REPLICAS")
        answers.replaced["SHOW REPLICAS"] = []
        fixed = session.read(ProbeDepth.FULL).gaps
    assert found == later
    assert (found.what, found.error_number) == ("replicas", 1227)
    assert found.remedy == "GRANT REPLICATION SLAVE ON *.* TO 'user'"
    assert (asked, fixed) == (1, ())  # Not with each probe again, but with each full one.


def test_grant_that_is_missing_for_the_state_itself_is_named_in_the_failure() -> None:
    answers = Server()
    answers.replaced["SHOW REPLICA STATUS"] = (1227, "you need REPLICATION CLIENT")
    with mysql_stand_in(answers) as server, session_with(server) as session:
        outcome = session.read(ProbeDepth.FULL).outcome
    assert isinstance(outcome, ProbeFailure)
    assert outcome.kind is FailureKind.PRIVILEGE_MISSING
    assert outcome.problem.endswith("on the server: GRANT REPLICATION CLIENT ON *.* TO 'user'")


def test_new_connection_is_read_in_full_until_a_probe_succeeds() -> None:
    answers = Server()
    answers.replaced["SHOW REPLICA STATUS"] = REFUSED
    with mysql_stand_in(answers) as server, session_with(server) as session:
        assert isinstance(session.read(ProbeDepth.ROUTINE).outcome, ProbeFailure)
        answers.replaced.clear()
        assert read(session, ProbeDepth.ROUTINE).server_uuid == UUID
        assert session.connection_count == 1


def test_answer_of_an_unexpected_shape_is_a_failure_with_a_reason() -> None:
    answers = Server()
    answers.replaced["SHOW BINARY LOG"] = [{"Datei": "b.000001"}]
    with mysql_stand_in(answers) as server, session_with(server) as session:
        outcome = session.read(ProbeDepth.FULL).outcome
        answers.replaced.clear()
        assert isinstance(session.read(ProbeDepth.ROUTINE).outcome, Instance)
    assert isinstance(outcome, ProbeFailure)
    assert outcome.kind is FailureKind.NOT_UNDERSTOOD
    assert "File" in outcome.problem


@pytest.mark.parametrize("depth", [ProbeDepth.FULL, ProbeDepth.ROUTINE])
@pytest.mark.parametrize(
    ("statement", "column"),
    [
        pytest.param("SHOW REPLICA STATUS", "Source_Port", id="port_of_a_source"),
        pytest.param("SHOW REPLICA STATUS", "Last_IO_Errno", id="number_of_an_error"),
        pytest.param("SHOW REPLICAS", "Port", id="port_of_a_replica"),
    ],
)
def test_number_that_fits_into_no_message_is_a_failure_with_a_reason(
    depth: ProbeDepth, statement: str, column: str
) -> None:
    """It would stop the streams and the store for all instances."""
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        row: dict[str, str | None] = {"Source_Host": "p", "Source_Port": "3306", "Channel_Name": "", "Host": "r"}
        answers.replaced[statement] = [{"Port": "3306", **row, column: "99999999999"}]
        outcome = session.read(depth).outcome
    assert isinstance(outcome, ProbeFailure)
    assert outcome.kind is FailureKind.NOT_UNDERSTOOD
    assert "99999999999" in outcome.problem


def test_server_that_says_too_much_of_itself_is_a_failure_with_a_reason() -> None:
    answers = Server()
    answers.replaced["SHOW GLOBAL"] = [{"Variable_name": "report_host", "Value": "x" * (2 << 20)}]
    with mysql_stand_in(answers) as server, session_with(server) as session:
        outcome = session.read(ProbeDepth.FULL).outcome
        answers.replaced = {"SHOW REPLICA STATUS": (1064, "x" * (2 << 20))}
        refused = session.read(ProbeDepth.FULL).outcome
    assert isinstance(outcome, ProbeFailure)
    assert outcome.kind is FailureKind.NOT_UNDERSTOOD
    assert "without the GTID sets" in outcome.problem
    assert isinstance(refused, ProbeFailure)
    assert len(refused.problem) <= 1024


def test_what_a_new_connection_to_the_same_server_cannot_read_stays() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        before = read(session)
        session.close()
        answers.replaced["SHOW REPLICAS"] = REFUSED
        after = read(session)
    assert [one.host for one in after.reported_replicas] == [one.host for one in before.reported_replicas] == ["db2"]
    assert server.connections == 2


def test_nothing_stays_of_another_server_at_the_same_endpoint() -> None:
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        session.close()
        answers.uuid = "4350f323-7565-4e59-8763-4b1b83a0ce0e"
        answers.replaced["SHOW REPLICAS"] = REFUSED
        after = read(session)
    assert (after.server_uuid, after.reported_replicas) == (answers.uuid, ())


@pytest.mark.parametrize(
    ("number", "kind"),
    [
        pytest.param(1040, FailureKind.SATURATED, id="too_many_connections"),
        pytest.param(1203, FailureKind.SATURATED, id="too_many_of_the_account"),
        pytest.param(1226, FailureKind.SATURATED, id="resource_limit_of_the_account"),
        pytest.param(1205, FailureKind.TIMEOUT, id="lock_wait"),
        pytest.param(3024, FailureKind.TIMEOUT, id="mysql_statement_limit"),
        pytest.param(1969, FailureKind.TIMEOUT, id="mariadb_statement_limit"),
        pytest.param(1227, FailureKind.PRIVILEGE_MISSING, id="privilege"),
        pytest.param(1064, FailureKind.REFUSED, id="anything_else"),
    ],
)
def test_failure_says_its_kind(number: int, kind: FailureKind) -> None:
    answers = Server()
    answers.replaced["SHOW REPLICA STATUS"] = (number, "no")
    with mysql_stand_in(answers) as server, session_with(server) as session:
        outcome = session.read(ProbeDepth.FULL).outcome
    assert isinstance(outcome, ProbeFailure)
    assert (outcome.kind, outcome.number) == (kind, number)


@pytest.mark.parametrize(
    ("name", "query"),
    [
        ("lag_query", "SELECT 1; SELECT 2"),
        ("lag_query", "SELECT 1 -- of the site"),
        ("lag_query", "SELECT 1 --"),
        ("labels_query", "SELECT 1 -- of the site; SELECT 2"),
        ("labels_query", "SELECT 1 --"),
    ],
)
def test_setting_that_is_more_than_one_plain_statement_is_refused(name: str, query: str) -> None:
    with pytest.raises(ValueError, match="must be one statement"):
        DiscoverySettings.model_validate({"node": "n1", name: query})


def test_setting_may_end_in_a_semicolon() -> None:
    assert DiscoverySettings.model_validate({"node": "n1", "labels_query": "SELECT 5--1;\n"})


@pytest.mark.parametrize(
    ("pattern", "problem"),
    [("(", "not a regular expression"), ("(dc.)", "needs groups"), ("(?P<dc>.)", "needs groups")],
)
def test_host_pattern_without_known_groups_is_refused(pattern: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        DiscoverySettings(host_pattern=pattern)


def test_routine_probe_accepts_no_more_data_than_a_full_one() -> None:
    """An instance of many megabytes would delay the messages about all others."""
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        read(session)
        names = {"Source_Host": "db1", "Source_Port": "3306", "Last_IO_Error": "x" * 1024}
        answers.replaced["SHOW REPLICA STATUS"] = [
            {**names, "Channel_Name": f"{each}{'x' * 8_000}"} for each in range(200)
        ]
        outcome = session.read(ProbeDepth.ROUTINE).outcome
    assert isinstance(outcome, ProbeFailure)
    assert outcome.kind is FailureKind.NOT_UNDERSTOOD
    assert "exceed the limit" in outcome.problem


@pytest.mark.parametrize("depth", [ProbeDepth.FULL, ProbeDepth.ROUTINE])
def test_primary_with_endless_replicas_is_read_without_them(depth: ProbeDepth) -> None:
    """Any account that may replicate can register them; the primary would look dead, and be replaced."""
    answers = Server()
    with mysql_stand_in(answers) as server, session_with(server) as session:
        first = read(session)
        answers.replaced["SHOW REPLICAS"] = [{"Host": "h", "Port": "1"}] * 20_001
        reading = session.read(depth)
        assert isinstance(reading.outcome, Instance), reading.outcome
        assert [each.what for each in reading.gaps] == ["replicas"]
        assert reading.outcome.reported_replicas == first.reported_replicas
        del answers.replaced["SHOW REPLICAS"]
        assert session.read(ProbeDepth.FULL).gaps == ()


async def test_time_in_which_the_node_stood_still_does_not_count_towards_the_deadline() -> None:
    answers, loop, deadline = Server(), asyncio.get_running_loop(), timedelta(seconds=0.3)
    answers.hang.add("SHOW REPLICAS")
    prober = PymysqlProber(CONNECTION, dict.fromkeys(Pool, 1), clock, lambda *_: None)

    def stand_still() -> None:
        time.sleep(0.5)
        loop.call_later(0.01, answers.released.set)

    def on_long() -> None:
        loop.call_soon(stand_still)

    with mysql_stand_in(answers) as server:
        result = await prober.probe(
            server.key, ProbeDepth.FULL, deadline, ProbePriority(Pool.ROUTINE, Rank.LEAF), on_long
        )
        await prober.close()
    assert isinstance(result.outcome, Instance)
    assert result.latency - result.server_latency > deadline
