"""Which responses count as unchanged, and which of them are kept."""

from collections.abc import Callable
from typing import Any

import pytest

from services.discovery.core.probes.observe import ProbeRows, parse_probe
from services.discovery.core.scheduling.baseline import Baseline, Response, split_newest_gtid
from services.shared.mysql.results import LazyRows
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor, ServerSettings
from tests.support.wire_rows import wire_rows
from tests.unit.discovery.fleets import at, key, uuid

Results = dict[str, dict[str, Any]]
P = uuid("p")


def replica(number: int) -> Results:
    return {
        "dynamic": {"read_only": 1, "super_read_only": 1, "executed": f"{P}:1-{number}"},
        "replication": {
            "Source_Host": "p",
            "Source_Port": 3306,
            "Replica_IO_Running": "Yes",
            "Replica_SQL_Running": "Yes",
            "Read_Source_Log_Pos": number * 100,
            "Last_SQL_Errno": 0,
            "Seconds_Behind_Source": number % 2,
            "Retrieved_Gtid_Set": f"{P}:3-{number}",
            "Replica_SQL_Running_State": "x" * number * 30,
            "Of_A_Later_Version": 0,
        },
        "heartbeats": {"channel": "", "period": 2, "heartbeats": 4, "age_us": number},
        "binary_log": {"File": "b.000002", "Position": number * 100},
    }


def primary(number: int) -> Results:
    counters = {"status": "ON", "clients": 2, "no_tx": 0, "yes_tx": number, "wait_sessions": 2}
    return {
        "dynamic": {"read_only": 0, "super_read_only": 0, "executed": f"{P}:1-{number}"},
        "binary_log": {"File": "b.000002", "Position": number * 100},
        "semi_sync": {"rpl_semi_sync_source_enabled": "ON"},
        "status": {"Threads_connected": number} | {f"Rpl_semi_sync_source_{name}": counters[name] for name in counters},
    }


def sent(results: Results, **cells: object) -> dict[str, LazyRows]:
    encoded = {}
    for name, usual in results.items():
        row = {column: cells.get(column, value) for column, value in usual.items()}
        variables = [{"Variable_name": column, "Value": str(value)} for column, value in row.items()]
        encoded[name] = wire_rows(variables if name in ("semi_sync", "status") else [row])
    return encoded


def baseline_of(rows: dict[str, LazyRows], *, stands_still: bool = False) -> Baseline:
    results: dict[str, Any] = {**rows, "dynamic": rows["dynamic"][0]}
    known = Instance(key("s"), settings=ServerSettings(max_connections=100))
    server = parse_probe(known, Flavor.MYSQL, ProbeRows(**results), at(0))
    return Baseline(server, rows, f"{P}:".encode(), stands_still=stands_still)


def response(rows: dict[str, LazyRows], at_s: int = 1) -> Response:
    return Response(rows, 0, at_s, at(at_s))


@pytest.mark.parametrize(
    ("server", "cells"),
    [
        pytest.param(replica, {"executed": f"{P}:1-11,\n{uuid('s')}:1"}, id="own-write"),
        pytest.param(replica, {"executed": f"{P}:1-8:11"}, id="gap"),
        pytest.param(replica, {"executed": f"{P}:1-9"}, id="behind"),
        pytest.param(replica, {"Position": 4}, id="log-reset"),
        pytest.param(replica, {"Seconds_Behind_Source": 2}, id="lag"),
        pytest.param(replica, {"Seconds_Behind_Source": None}, id="unknown-lag"),
        pytest.param(replica, {"Last_SQL_Errno": 1062}, id="applier-error"),
        pytest.param(replica, {"age_us": 4_000_000}, id="silent-source"),
        pytest.param(replica, {"age_us": "soon"}, id="no-number"),
        pytest.param(replica, {"super_read_only": 0}, id="writable"),
        pytest.param(replica, {"Of_A_Later_Version": 1}, id="unknown-column"),
        pytest.param(primary, {"executed": f"{P}:1-8"}, id="no-commit"),
        pytest.param(primary, {"executed": f"{P}:1-7"}, id="setback"),
        pytest.param(primary, {"rpl_semi_sync_source_enabled": "OFF"}, id="semi-sync-off"),
        pytest.param(primary, {"Rpl_semi_sync_source_no_tx": 1}, id="unacknowledged-commit"),
        pytest.param(primary, {"Rpl_semi_sync_source_yes_tx": 9}, id="commit-still-waits"),
        pytest.param(primary, {"Threads_connected": 99}, id="saturated"),
    ],
)
def test_anything_but_progress_is_a_change(server: Callable[[int], Results], cells: dict[str, object]) -> None:
    least = 10 if server is replica else 0
    assert baseline_of(sent(server(8))).keep_if_unchanged(response(sent(server(11))), least)
    assert not baseline_of(sent(server(8))).keep_if_unchanged(response(sent(server(11), **cells)), least)


def test_idle_primary_is_unchanged_until_a_write_waits() -> None:
    idle = sent(primary(8), Rpl_semi_sync_source_wait_sessions=0)
    baseline, waiting = baseline_of(idle, stands_still=True), {"Command": "Query", "Time": 5, "State": "update"}
    assert baseline.keep_if_unchanged(response({**idle, "commit_waits": wire_rows([])}), 0)
    assert not baseline.keep_if_unchanged(response({**idle, "commit_waits": wire_rows([waiting])}), 0)


@pytest.mark.parametrize(
    ("server", "numbers", "kept"),
    [
        pytest.param(replica, (10, 12, 14), [3], id="the-last"),
        pytest.param(replica, (10, 10, 10), [1, 3], id="and-that-of-the-last-contact"),
        pytest.param(primary, (10, 12, 14), [2, 3], id="and-that-of-the-acknowledged-commits"),
    ],
)
def test_kept_responses(server: Callable[[int], Results], numbers: tuple[int, ...], kept: list[int]) -> None:
    baseline = baseline_of(sent(server(8)))
    assert all(
        baseline.keep_if_unchanged(response(sent(server(number)), at_s), 0) for at_s, number in enumerate(numbers, 1)
    )
    assert [taken.finished_ns for taken in baseline.take_kept_responses()] == kept
    assert not baseline.take_kept_responses()


def test_only_the_primary_may_advance_a_mariadb_position() -> None:
    rest, newest = split_newest_gtid(b"0-2-5,0-1-99", b"-1-")
    assert split_newest_gtid(b"0-2-5,0-1-100", b"-1-") == (rest, newest + 1)
    assert split_newest_gtid(b"0-2-100,0-1-99", b"-1-")[0] != rest
