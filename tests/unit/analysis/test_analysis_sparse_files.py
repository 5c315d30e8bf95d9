"""Files as people write them: what they know, and nothing else."""

import json
from pathlib import Path
from typing import Any

import pytest

from services.analysis.offline import main

ON, OFF, CONNECTING = "THREAD_STATE_ON", "THREAD_STATE_OFF", "THREAD_STATE_CONNECTING"
Written = dict[str, Any]


def one(name: str, reading: Written | None, source: str = "", io: str = ON, sql: str = ON, **more: Any) -> Written:
    """Return an instance of a file with next to nothing in it."""
    channels = [{"source": source, "io_state": io, "sql_state": sql}] if source else []
    told: Written = {"endpoint": name, "channels": channels, **more}
    return told if reading is None else {**told, "reading": reading}


VALID, INVALID = {"last_check_valid": True}, {"last_check_valid": False}
SEEN = "2026-03-01T12:00:00Z"
LATER = "2026-03-01T12:00:01Z"
MUCH_LATER = "2026-03-01T12:00:09Z"
GOOD_TIMES = {"last_checked_time": SEEN, "last_seen_time": SEEN}
BAD_TIMES = {"last_checked_time": LATER, "last_seen_time": SEEN}
NEVER = {"last_checked_time": LATER}
HANGING = {**GOOD_TIMES, "last_attempted_check_time": MUCH_LATER}


def told(values: Written, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, tuple[str, bool]]:
    """Return code and actionability of each instance there is a line about."""
    file = tmp_path / "topology.json"
    file.write_text(json.dumps(values), encoding="utf-8")
    assert main([str(file), "--output", "json"]) == 0
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    return {line["instance"]: (line["orchestrator_code"], line["actionable"]) for line in lines}


@pytest.mark.parametrize(
    ("instances", "code", "actionable"),
    [
        pytest.param([one("db0", INVALID)], "DeadMasterWithoutReplicas", False, id="flag-alone"),
        pytest.param([one("db0", {})], "DeadMasterWithoutReplicas", False, id="a-flag-left-out-as-protobuf-does"),
        pytest.param([one("db0", None)], "DeadMasterWithoutReplicas", False, id="no-reading"),
        pytest.param(
            [one("db0", INVALID), one("db1", VALID, "db0", OFF), one("db2", VALID, "db0", CONNECTING)],
            "DeadMaster",
            True,
            id="dead-primary",
        ),
        pytest.param(
            [one("db0", BAD_TIMES), one("db1", GOOD_TIMES, "db0", OFF)], "DeadMaster", True, id="times-instead-of-flags"
        ),
        pytest.param(
            [one("db0", INVALID, read_only=False), one("db1", GOOD_TIMES, "db0", OFF)],
            "DeadMaster",
            True,
            id="flag-beside-times-of-others",
        ),
        pytest.param(
            [one("db0", NEVER), one("db1", GOOD_TIMES, "db0", OFF)], "DeadMaster", False, id="never-read-is-for-people"
        ),
        pytest.param(
            [one("db0", NEVER | INVALID, read_only=False), one("db1", GOOD_TIMES, "db0", OFF)],
            "DeadMaster",
            True,
            id="of-whom-anything-is-known-was-read",
        ),
        pytest.param(
            [one("db0", HANGING), one("db1", GOOD_TIMES, "db0", OFF)], "DeadMaster", True, id="hanging-is-not-valid"
        ),
        pytest.param(
            [one("db0", BAD_TIMES), one("db1", HANGING, "db0", OFF), one("db2", GOOD_TIMES, "db0", OFF)],
            "DeadMaster",
            True,
            id="a-replica-that-hangs-is-valid-until-a-reading-fails",
        ),
        pytest.param(
            [one("db0", INVALID), one("db1", INVALID | GOOD_TIMES, "db0", OFF), one("db2", VALID, "db0", OFF)],
            "DeadMasterAndSomeReplicas",
            True,
            id="a-flag-outweighs-times",
        ),
        pytest.param(
            [one("db0", INVALID), one("db1", INVALID, "db0", OFF)], "DeadMasterAndReplicas", False, id="all-dead"
        ),
        pytest.param(
            [one("db0", INVALID), one("db1", VALID, "db0"), one("db2", VALID, "db0", OFF)],
            "UnreachableMaster",
            False,
            id="a-replica-replicates",
        ),
        pytest.param(
            [one("db0", VALID), one("db1", VALID, "db0", OFF), one("db2", INVALID, "db0")],
            "AllMasterReplicasNotReplicatingOrDead",
            False,
            id="replicas-only",
        ),
    ],
)
def test_a_file_with_next_to_nothing_in_it_is_judged(
    instances: list[Written], code: str, actionable: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert told({"instances": instances}, tmp_path, capsys)["db0:3306"] == (code, actionable)


def test_a_lonely_instance_that_was_never_read_is_left_out(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert told({"instances": [one("db0", NEVER), one("db1", GOOD_TIMES)]}, tmp_path, capsys) == {}


def test_an_intermediate_and_a_pair_need_nothing_but_their_sources(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tree = [one("db0", VALID), one("db1", INVALID, "db0"), one("db2", VALID, "db1", OFF), one("db3", VALID, "db1", OFF)]
    assert told({"instances": tree}, tmp_path, capsys)["db1:3306"] == ("DeadIntermediateMaster", True)
    pair = [one("db0", INVALID, "db1"), one("db1", VALID, "db0", OFF)]
    assert told({"instances": pair}, tmp_path, capsys)["db0:3306"] == ("DeadCoMaster", True)


def test_who_also_reads_from_its_replica_is_no_top_of_a_pair(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """What is below counts by the first source: db2 is below db0, db1 below db2, and db3 below that."""
    both = one("db2", VALID, "db0")
    both["channels"].append({"name": "back", "source": "db1", "io_state": ON, "sql_state": ON})
    lost = one("db3", VALID, "db1", CONNECTING)
    lost["channels"][0]["io_errno"] = 2003
    found = told({"instances": [one("db0", VALID), both, one("db1", VALID, "db2"), lost]}, tmp_path, capsys)
    assert "db3:3306" not in found


def test_every_field_of_a_file_may_be_null(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    nulls: Written = dict.fromkeys(
        ["server_uuid", "version", "read_only", "log_bin", "depth", "downtime", "semi_sync", "group"]
    )
    reading = {**INVALID, **dict.fromkeys(["last_seen_time", "last_checked_time", "latency", "partial_success"])}
    values = {
        "snapshot_time": None,
        "clusters": None,
        "settings": None,
        "memory": None,
        "instances": [nulls | one("db0", reading), nulls | one("db1", VALID, "db0", OFF)],
    }
    assert told(values, tmp_path, capsys)["db0:3306"] == ("DeadMaster", True)


def test_hosts_have_no_case_and_neither_do_filters_of_them(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    instances = [one("DB0", INVALID), one("Db1", VALID, "db0", OFF), one("dB2", INVALID)]
    assert told({"instances": instances}, tmp_path, capsys).keys() == {"db0:3306", "db2:3306"}
    ignoring = {"instances": instances, "settings": {"RecoveryIgnoreHostnameFilters": ["^DB2$"]}}
    assert told(ignoring, tmp_path, capsys).keys() == {"db0:3306"}


def test_a_position_without_a_time_is_the_present_one(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It was read some seconds before the snapshot was taken, and still stands there."""
    primary = one(
        "db0",
        GOOD_TIMES,
        binlog_position={"file": "binlog.000001", "position": 4},
        semi_sync={"source_enabled": True, "source_status": True, "wait_for_replica_count": 1, "clients": 0},
    )
    values = {
        "snapshot_time": "2026-03-01T12:00:04Z",
        "instances": [primary, one("db1", VALID, "db0")],
        "memory": {"instances": [{"instance": "db0", "suspect_time": "2026-03-01T11:59:52Z"}]},
    }
    assert told(values, tmp_path, capsys)["db0:3306"] == ("LockedSemiSyncMaster", False)


def test_clusters_need_not_be_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Two trees and a group are three clusters, named after their primaries; one has two writers, one a copy."""
    group = {"name": "g", "state": "GROUP_MEMBER_STATE_ONLINE"}
    instances = [
        one("a0", VALID, read_only=False),
        one("a1", VALID, "a0", read_only=False),
        one("b0", VALID, read_only=False, server_uuid="3e11fa47-71ca-11e1-9e33-c80aa9429562"),
        one("b1", VALID, "b0", read_only=True),
        one("c0", VALID, read_only=False, group={**group, "role": "GROUP_MEMBER_ROLE_PRIMARY"}),
        one("c1", VALID, read_only=True, group={**group, "role": "GROUP_MEMBER_ROLE_SECONDARY"}),
    ]
    again = one("b2", VALID, read_only=True, server_uuid="3e11fa47-71ca-11e1-9e33-c80aa9429562")
    file = tmp_path / "topology.json"
    file.write_text(json.dumps({"instances": [*instances, again], "settings": {"reduce_analysis_count": False}}))
    assert main([str(file), "--output", "json", "--advice", "--healthy"]) == 0
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    clusters = {line["instance"][:2]: line["cluster_id"] for line in lines}
    assert clusters == {name: f"{name[0]}0:3306" for name in ("a0", "a1", "b0", "b1", "b2", "c0", "c1")}
    assert [line["instance"] for line in lines if line.get("advice") == "SEVERAL_WRITABLE"] == ["a1:3306"]
    assert [line["instance"] for line in lines if line.get("advice") == "SEEN_TWICE"] == ["b2:3306"]


def test_a_byte_order_mark_is_no_fault(tmp_path: Path) -> None:
    file = tmp_path / "topology.json"
    file.write_text('{"instances": []}', encoding="utf-8-sig")
    assert main([str(file)]) == 0


def test_an_answer_of_get_topology_and_a_file_for_plans_are_files_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    snapshot = {"instances": [one("db0", INVALID), one("db1", VALID, "db0", OFF)]}
    assert "db0:3306" in told({"snapshot": snapshot, "reconstructed": False}, tmp_path, capsys)
    assert "db0:3306" in told({**snapshot, "policy": {}}, tmp_path, capsys)


@pytest.mark.parametrize(
    ("change", "field"),
    [
        pytest.param({"server_id": float("inf")}, "instances[0].server_id", id="no-number"),
        pytest.param({"depth": float("nan")}, "instances[0].depth", id="not-a-number"),
        pytest.param({"read_only": "off"}, "instances[0].read_only", id="no-boolean"),
        pytest.param(
            {"reading": {"last_seen_time": "9999-12-31T00:00:00Z"}}, "instances[0].reading.last_seen_time", id="no-time"
        ),
        pytest.param({"channels": {}}, "instances[0].channels", id="no-list"),
    ],
)
def test_what_cannot_be_read_is_named(
    change: Written, field: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "topology.json"
    for values in ({"instances": [{**one("db0", VALID), **change}]},):
        for written in (values, {"snapshot": values}):
            file.write_text(json.dumps(written, indent=1), encoding="utf-8")
            assert main([str(file)]) == 2
            out, err = capsys.readouterr()
            assert (out, len(err.splitlines())) == ("", 1)
            assert all(name in err for name in field.split("."))


def test_a_standstill_without_a_position_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "topology.json"
    memory = {"instances": [{"instance": "db0", "suspect_time": SEEN}]}
    file.write_text(json.dumps({"instances": [one("db0", VALID)], "memory": memory}), encoding="utf-8")
    assert main([str(file)]) == 2
    assert "memory.instances[0].suspect_time" in capsys.readouterr().err
