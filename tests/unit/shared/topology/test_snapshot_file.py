"""Snapshot files: what is written is read again, and what is wrong is named with its field."""

import pytest
from google.protobuf import json_format
from primacy.topology.v1 import topology_pb2 as pb

from services.ctl.output import json_line
from services.shared.offline.snapshot_file import SnapshotFileError, read_snapshot
from services.shared.topology.convert import snapshot_to_proto
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.support.recovery.topologies import mariadb_replica, primary, replica, snapshot


def test_what_the_command_line_writes_is_read_again() -> None:
    taken = snapshot(primary(), replica("a"), mariadb_replica("b"))
    assert read_snapshot(json_line(snapshot_to_proto(taken))).snapshot == taken


@pytest.mark.parametrize("original_names", [True, False])
def test_names_are_those_of_the_proto_or_in_camel_case(original_names: bool) -> None:
    message = snapshot_to_proto(snapshot(primary(), replica("a")))
    text = json_format.MessageToJson(message, preserving_proto_field_name=original_names, indent=1)
    assert snapshot_to_proto(read_snapshot(text).snapshot) == message


def test_port_that_is_not_said_is_the_usual_one() -> None:
    text = '{"instances": [{"endpoint": "a", "channels": [{"source": "p"}]}]}'
    a = read_snapshot(text).snapshot.instances[InstanceKey("a", 3306)]
    assert a.sources == (InstanceKey("p", 3306),)


@pytest.mark.parametrize("host", ["::1", "[::1]", "0:0:0:0:0:0:0:1", "::0001"])
def test_an_address_is_the_same_in_every_spelling(host: str) -> None:
    text = f'{{"instances": [{{"endpoint": "{host}", "channels": [{{"source": "{host}"}}]}}]}}'
    ((key, found),) = read_snapshot(text).snapshot.instances.items()
    assert (str(key), found.sources) == ("[::1]:3306", (key,))


def instance(rest: str) -> str:
    return f'{{"instances": [\n{{"endpoint": "a",\n{rest}}}]}}'


@pytest.mark.parametrize(
    ("says", "flavor"),
    [
        pytest.param('"version": "8.4.3"', Flavor.MYSQL, id="version"),
        pytest.param('"version": "10.11.18-MariaDB-log"', Flavor.MARIADB, id="version of MariaDB"),
        pytest.param('"version": "11.4.2", "version_comment": "MariaDB Server"', Flavor.MARIADB, id="comment"),
        pytest.param('"gtid_mode": "ON"', Flavor.MYSQL, id="GTID mode"),
        pytest.param('"executed_gtid_set": "0-1-100"', Flavor.MARIADB, id="GTIDs of MariaDB"),
        pytest.param(
            '"executed_gtid_set": "00000000-0000-0000-0000-000000000001:1-9"', Flavor.MYSQL, id="GTIDs of MySQL"
        ),
        pytest.param('"version": "8.4.3", "flavor": "FLAVOR_MARIADB"', Flavor.MARIADB, id="what is said counts"),
        pytest.param('"server_id": 1', None, id="nothing tells"),
    ],
)
def test_flavor_that_is_not_said_follows_from_the_rest(says: str, flavor: Flavor | None) -> None:
    assert read_snapshot(instance(says)).snapshot.instances[InstanceKey("a", 3306)].flavor is flavor


def test_further_member_is_read_as_its_message() -> None:
    read = read_snapshot(
        '{"instances": [],\n"more": {"file": "x"}}', {"more": pb.BinlogPosition, "absent": pb.BinlogPosition}
    )
    assert read.more == {"more": pb.BinlogPosition(file="x")}


A = "instances[0]"
WRONG = [
    pytest.param("", "", "invalid JSON", id="empty"),
    pytest.param('{"instances":\n[,]}', "", "line 2", id="no json"),
    pytest.param("[]", "", "one JSON object", id="a list"),
    pytest.param("[" * 100_000, "", "nested too deeply", id="deep"),
    pytest.param('{"instances": 3}', "instances", "expected a list", id="no list"),
    pytest.param('{"instances": [3]}', A, "expected an object", id="no object"),
    pytest.param('{"policy": {}}', "", 'no field named "policy"', id="unknown member"),
    pytest.param(instance('"foo": 1'), A, 'no field named "foo"', id="unknown field"),
    pytest.param(instance('"log_bin": "yes"'), A, "log_bin", id="boolean"),
    pytest.param(instance('"version": 8.4'), A, "version", id="string"),
    pytest.param(instance('"server_id": -1'), A, "server_id", id="number"),
    pytest.param(instance('"uptime": 5'), A, "uptime", id="duration"),
    pytest.param(instance('"reading": {"last_seen_time": "now"}'), A, "last_seen_time", id="time"),
    pytest.param(instance('"promotion_rule": "BEST"'), A, "promotion_rule", id="enum"),
    pytest.param(instance('"channels": [{}, {"source": 5}]'), A, "source", id="nested"),
    pytest.param('{"instances": [\n{"version": "8.4.0"}]}', f"{A}.endpoint", "is not host:port", id="no endpoint"),
    pytest.param('{"instances": [{\n"endpoint": "a:70000"}]}', f"{A}.endpoint", "70000", id="port"),
    pytest.param(
        '{"instances": [{"endpoint": "a"},\n{"endpoint": "a:3306"}]}',
        "instances[1].endpoint",
        "is already in instances[0]",
        id="twice",
    ),
    pytest.param(
        '{"instances": [{"endpoint": "DB1."},\n{"endpoint": "db1"}]}',
        "instances[1].endpoint",
        "is already in instances[0]",
        id="twice in two spellings",
    ),
    pytest.param('{"instances": [{\n"endpoint": "db 1"}]}', f"{A}.endpoint", "is not host:port", id="host"),
    pytest.param(
        instance('"channels": [{"source": "db1/x"}]'),
        f"{A}.channels[0].source",
        "is not host:port",
        id="source",
    ),
    pytest.param(instance('"version": "1",\n"version": "2"'), "version", "duplicate name", id="repeated name"),
    pytest.param(
        instance('"flavor": "FLAVOR_MYSQL",\n"executed_gtid_set": "0-1-2"'),
        f"{A}.executed_gtid_set",
        "GTID set of mysql",
        id="gtid set",
    ),
    pytest.param(
        instance('"flavor": "FLAVOR_MARIADB", "channels": [{"source": "p",\n"receivedGtidSet": "x"}]'),
        f"{A}.channels[0].received_gtid_set",
        "GTID set of mariadb",
        id="received set",
    ),
]


@pytest.mark.parametrize(("text", "field", "problem"), WRONG)
def test_error_names_the_instance_and_the_field(text: str, field: str, problem: str) -> None:
    with pytest.raises(SnapshotFileError) as refused:
        read_snapshot(text)
    assert refused.value.field == field
    assert problem in str(refused.value)


@pytest.mark.parametrize("source", ["null", '""', '"_"', '"//db1:3306"'])
def test_channel_without_a_source_leads_nowhere(source: str) -> None:
    """Reset, or detached: such an instance replicates from nobody."""
    read = read_snapshot(instance(f'"channels": [{{"source": {source}}}, {{"source": "p"}}]'))
    (found,) = read.snapshot.instances.values()
    assert [channel.source.host for channel in found.channels] == ["p"]
