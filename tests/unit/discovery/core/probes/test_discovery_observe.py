from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.discovery.core.probes.observe import ProbeRows, parse_group_state, parse_probe
from services.discovery.core.probes.replica_reports import (
    MAX_IDLE,
    MAX_REPLICAS,
    parse_replica_reports,
    with_distinct_clients,
)
from services.discovery.core.probes.statements import select_dynamic, select_static
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.read_only import parse_switch, read_only_of
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.identity import mariadb_server_uuid
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, GroupMember, GroupState, SemiSync
from services.shared.topology.server import GroupMemberRole as Role
from tests.unit.discovery.fleets import at, key

STATIC = {
    "version": "9.7.0",
    "version_comment": "MySQL Community Server - GPL",
    "hostname": "host1",
    "server_id": 101,
    "log_bin": 1,
    "log_replica_updates": 1,
    "binlog_format": "ROW",
    "server_uuid": "3E11FA47-71CA-11E1-9E33-C80AA9429562",
    "purged": "",
}
DYNAMIC = {"read_only": 1, "super_read_only": 0, "executed": "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5,\nx"}


def rows(**more: Any) -> ProbeRows:
    return ProbeRows(dynamic=DYNAMIC, replication=(), **more)


def probed(*, flavor: Flavor = Flavor.MYSQL, previous: Instance | None = None, **more: Any) -> Instance:
    return parse_probe(previous or Instance(key("a")), flavor, rows(**more), at(0))


def test_identity_and_settings_are_read() -> None:
    found = probed(static=STATIC)
    assert found.server_uuid == "3e11fa47-71ca-11e1-9e33-c80aa9429562"
    assert (found.server_id, found.version, found.hostname) == (101, "9.7.0", "host1")
    assert (found.log_bin, found.log_replica_updates, found.binlog_format) == (True, True, "ROW")
    assert (found.read_only, found.super_read_only) == (True, False)
    assert found.executed_gtid_set == "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5,x"


def test_names_that_would_fill_or_break_the_store_are_refused_or_cut() -> None:
    assert len(probed(static={**STATIC, "hostname": "x" * 1_000_000}).hostname) == 255
    with pytest.raises(ValueError, match="not a server UUID"):
        probed(static={**STATIC, "server_uuid": "x" * 37})


def test_what_was_not_read_now_stays_as_it_was() -> None:
    before = probed(static=STATIC, replicas=[{"Host": "b", "Port": 3306}])
    after = probed(previous=before)
    assert after == before


def test_member_whose_group_cannot_be_read_for_a_moment_stays_in_it() -> None:
    """Without its group, a secondary would be a server without a source, in a cluster of its own."""
    group = GroupState("g", single_primary=True, members=(GroupMember(key("a"), "uuid-a"),))
    member = replace(probed(static=STATIC), group=group)
    assert probed(previous=member, wsrep=()).group == group
    assert probed(previous=member, wsrep=(), group_members=()).is_outside_group
    galera = replace(member, group=GroupState("g", single_primary=False))
    assert probed(previous=galera, wsrep=()).is_outside_group


@pytest.mark.parametrize(
    ("primary", "roles"),
    [("uuid-b", [Role.SECONDARY, Role.PRIMARY]), ("", [Role.PRIMARY, Role.PRIMARY]), (None, [Role.UNKNOWN] * 2)],
    ids=["one primary", "each is a primary", "no group plugin"],
)
def test_roles_of_group_members_are_derived_on_mysql_5_7(primary: str | None, roles: list[Role]) -> None:
    rows = [
        {"MEMBER_ID": f"uuid-{name}", "MEMBER_HOST": name, "MEMBER_PORT": 3306, "MEMBER_STATE": "ONLINE"}
        for name in "ab"
    ]
    shown = [{**row, "VIEW_ID": "1:2", "PRIMARY_ID": primary} for row in rows]
    group = parse_group_state(None, "uuid-a", shown, {"group_replication_group_name": "g"})
    assert group is not None
    assert [member.role for member in group.members] == roles


def test_mariadb_gets_an_identity_and_has_no_super_read_only() -> None:
    static = {name: value for name, value in STATIC.items() if name not in ("server_uuid", "purged")}
    dynamic = {"read_only": 0, "executed": "0-1-5", "binlog_pos": "0-1-4"}
    found = parse_probe(Instance(key("a")), Flavor.MARIADB, ProbeRows(dynamic, (), static=static), at(0))
    assert found.server_uuid == mariadb_server_uuid(key("a"), 101)
    assert found.super_read_only is None
    assert (found.executed_gtid_set, found.binlog_gtid_position, found.gtid_mode) == ("0-1-5", "0-1-4", "")


@pytest.mark.parametrize(
    ("rows", "threads", "found"),
    [
        pytest.param([{"Host": "b", "Port": 3307}], [], [("b", 3307)], id="reports_itself"),
        pytest.param([{"Host": "b", "Port": 0}], [], [("b", 3306)], id="without_port"),
        pytest.param([{"Host": "", "Port": 3307}], ["10.0.0.2:5555"], [("10.0.0.2", 3307)], id="by_its_dump_thread"),
        pytest.param([{"Host": "", "Port": 3307}], [""], [], id="dump_thread_without_host"),
        pytest.param([{"Host": "b", "Port": 3307}], ["10.0.0.2:5555"], [("b", 3307)], id="nothing_to_guess"),
        pytest.param([{"Host": "a", "Port": 3306}], [], [], id="never_itself"),
        pytest.param([{"Host": "B.", "Port": 3307}], [], [("b", 3307)], id="in_another_spelling"),
        pytest.param([{"Host": "", "Port": 3307}], ["DB2:5555"], [("db2", 3307)], id="client_in_another_spelling"),
    ],
)
def test_replicas_are_found(rows: list[dict[str, Any]], threads: list[str], found: list[tuple[str, int]]) -> None:
    clients = [{"client": client} for client in threads]
    reports = parse_replica_reports(key("a"), rows, clients)
    assert [report.key for report in reports] == [InstanceKey(*one) for one in found]
    assert all(report.guessed is not any(row["Host"] for row in rows) for report in reports)


@pytest.mark.parametrize("host", [pytest.param("10.0.0.1", id="named"), pytest.param("", id="guessed")])
def test_server_that_reports_any_number_of_replicas_is_believed_some(host: str) -> None:
    rows = [{"Server_Id": number, "Host": host, "Port": number} for number in range(1, 20_000)]
    clients = [{"client": f"10.1.{number // 250}.{number % 250}:1"} for number in range(20_000)]
    assert len(parse_replica_reports(key("a"), rows, clients)) == MAX_REPLICAS


def test_registered_replicas_that_read_no_binary_log_are_told_apart() -> None:
    """One connection can register any number; the real ones must not be lost among them."""

    def row(host: str, port: int, uuid: str) -> dict[str, Any]:
        return {"Server_Id": port, "Host": host, "Port": port, "Replica_UUID": uuid}

    rows = [row("evil", number, f"U-{number}") for number in range(1, 1_000)]
    rows += [row("evil", number, "") for number in range(1_000, 2_000)]
    rows += [row("evil", 2_000, "Twice"), row("b", 1, "Twice"), row("c", 1, "Once")]
    threads = [{"uuid": uuid} for uuid in ("twice", "once", None, "read")]
    found = parse_replica_reports(key("a"), rows, (), threads)
    assert [report.key.host for report in found if not report.idle] == ["c"]
    assert len(found) == 1 + MAX_IDLE
    mariadb = [row("d", 1, ""), row("e", 1, "u")]
    assert not any(
        report.idle for report in parse_replica_reports(key("a"), mariadb, (), [{"uuid": None}, {"uuid": "u"}])
    )
    assert all(report.idle for report in parse_replica_reports(key("a"), mariadb, (), [{"uuid": "read"}]))
    assert not any(report.idle for report in parse_replica_reports(key("a"), mariadb, ())), "threads are not visible"


def test_reports_say_who_the_replicas_are() -> None:
    rows = [
        {"Host": "b", "Port": 3306, "Server_Id": 2, "Source_Id": 1, "Replica_UUID": "2B"},
        {"Host": "", "Port": 3306, "Server_id": 3, "Slave_UUID": "3C"},
    ]
    assert parse_replica_reports(key("a"), rows, [{"client": "c:5000"}]) == (
        ReportedReplica(key("b"), "2b", 2),
        ReportedReplica(key("c"), "3c", 3, guessed=True),
    )


@pytest.mark.parametrize(
    ("source", "replica"),
    [pytest.param("source", "replica", id="present_words"), pytest.param("master", "slave", id="old_words")],
)
def test_semi_sync_is_read_in_both_wordings(source: str, replica: str) -> None:
    variables = {
        f"rpl_semi_sync_{source}_enabled": "ON",
        f"rpl_semi_sync_{source}_wait_for_{replica}_count": "2",
        f"rpl_semi_sync_{source}_timeout": "10000",
        f"rpl_semi_sync_{replica}_enabled": "OFF",
    }
    status = {
        f"Rpl_semi_sync_{source}_status": "OFF",
        f"Rpl_semi_sync_{source}_clients": "1",
        f"Rpl_semi_sync_{replica}_status": "OFF",
        "Uptime": "77",
    }
    found = probed(semi_sync=named(variables), status=named(status))
    assert found.semi_sync == SemiSync(True, False, 2, 1, timedelta(seconds=10), False, False, read_time=at(0))
    assert found.uptime == timedelta(seconds=77)


def named(values: dict[str, str]) -> list[dict[str, str]]:
    return [{"Variable_name": name, "Value": value} for name, value in values.items()]


def test_semi_sync_status_of_an_earlier_probe_is_not_taken_for_one_of_this() -> None:
    """A failover proves from it that nothing was lost: old, it would prove what is not true."""
    variables = named({"rpl_semi_sync_source_enabled": "ON"})
    before = probed(semi_sync=variables, status=named({"Rpl_semi_sync_source_status": "ON", "Uptime": "7"}))
    after = probed(previous=before)
    assert (before.semi_sync.source_status, after.semi_sync.source_status) == (True, None)
    assert (after.semi_sync.source_enabled, after.uptime) == (True, before.uptime)


def test_semi_sync_without_plugin_is_unknown() -> None:
    assert probed(semi_sync=[], status=named({"Uptime": "1"})).semi_sync == SemiSync()


def test_mariadb_waits_for_one_acknowledgement() -> None:
    found = probed(flavor=Flavor.MARIADB, semi_sync=named({"rpl_semi_sync_master_enabled": "ON"}))
    assert found.semi_sync.wait_for_replica_count == 1


def test_binary_log_that_is_off_has_no_position() -> None:
    assert probed(binary_log=[{"File": "b.000001", "Position": 4}]).binlog_position == BinlogPosition("b.000001", 4)
    assert probed(binary_log=[]).binlog_position is None


@pytest.mark.parametrize(
    ("value", "state"),
    [
        pytest.param(1, True, id="one"),
        pytest.param("ON", True, id="on"),
        pytest.param(0, False, id="zero"),
        pytest.param("OFF", False, id="off"),
        pytest.param("NO_LOCK", True, id="level of read_only"),
        pytest.param("WARN", None, id="other"),
        pytest.param(None, None, id="absent"),
    ],
)
def test_switch_of_unknown_state_is_unknown(value: object, state: bool | None) -> None:
    assert parse_switch(value) is state


READ_ONLY = [
    pytest.param({"read_only": 0, "super_read_only": 0}, (False, False), id="MySQL: off"),
    pytest.param({"read_only": 1, "super_read_only": 0}, (True, False), id="MySQL: on"),
    pytest.param({"read_only": 1, "super_read_only": 1}, (True, True), id="MySQL: super"),
    pytest.param({"read_only": 1}, (True, None), id="MariaDB: one"),
    pytest.param({"read_only": "OFF", "super_read_only": None}, (False, None), id="MariaDB: off"),
    pytest.param({"read_only": "NO_LOCK"}, (True, None), id="MariaDB: no locks"),
    pytest.param({"read_only": "NO_LOCK_NO_ADMIN", "super_read_only": None}, (True, True), id="MariaDB: nobody"),
    pytest.param({"read_only": "SOMETHING_NEW"}, (None, None), id="unknown"),
]


@pytest.mark.parametrize(("row", "found"), READ_ONLY)
def test_read_only_has_more_values_than_two(row: dict[str, object], found: tuple[bool | None, bool | None]) -> None:
    assert read_only_of(row) == found
    if "super_read_only" not in row:
        seen = parse_probe(Instance(key("a")), Flavor.MARIADB, ProbeRows({"executed": "0-1-5", **row}, ()), at(0))
        assert (seen.read_only, seen.super_read_only) == found


def test_statements_ask_for_what_the_flavor_has() -> None:
    mysql, mariadb = Dialect.for_server(Flavor.MYSQL, "8.0.20"), Dialect.for_server(Flavor.MARIADB, "10.5.2-MariaDB")
    assert "@@GLOBAL.log_slave_updates" in select_static(mysql)
    assert "@@GLOBAL.super_read_only" in select_dynamic(mysql)
    assert "server_uuid" not in select_static(mariadb)
    assert "@@GLOBAL.gtid_current_pos" in select_dynamic(mariadb)


def test_every_probe_reads_the_gtid_mode() -> None:
    assert "@@GLOBAL.gtid_mode" in select_dynamic(Dialect.for_server(Flavor.MYSQL, "8.4.2"))
    before, routine = Instance(key("a"), gtid_mode="OFF"), ProbeRows({**DYNAMIC, "gtid_mode": "ON"}, ())
    assert parse_probe(before, Flavor.MYSQL, routine, at(0)).gtid_mode == "ON"


@pytest.mark.parametrize(
    ("counted", "uuids", "expected"),
    [
        pytest.param(2, ["a", "a"], 1, id="a reconnect"),
        pytest.param(4, ["a", "b", "a", "b"], 2, id="two reconnects"),
        pytest.param(3, ["a", "a", "x"], 2, id="beside an unknown replica"),
        pytest.param(2, ["a", "a", "x"], 2, id="a reconnect after the status was read"),
        pytest.param(3, ["a", "a"], 2, id="a hidden thread"),
        pytest.param(2, ["", None], 2, id="clients without a UUID"),
        pytest.param(2, [], 2, id="no Performance Schema"),
    ],
)
def test_semi_sync_client_counts_once_only_if_its_threads_show_one_uuid(
    counted: int, uuids: list[str | None], expected: int
) -> None:
    source = Instance(key("p"), semi_sync=SemiSync(clients=counted))
    assert with_distinct_clients(source, [{"uuid": uuid} for uuid in uuids]).semi_sync.clients == expected


@pytest.mark.parametrize(
    ("logged", "ignored", "expected"),
    [
        ("", "", ""),
        ("", "mysql,sys", ""),
        ("", "mysql,private", "binlog_ignore_db = mysql,private"),
        ("shop", "mysql", "binlog_do_db = shop"),
    ],
)
def test_binary_log_filters_count_unless_they_spare_all_application_data(
    logged: str, ignored: str, expected: str
) -> None:
    status = {"File": "b.000001", "Position": 4, "Binlog_Do_DB": logged, "Binlog_Ignore_DB": ignored}
    assert probed(binary_log=[status]).log_filters == expected
