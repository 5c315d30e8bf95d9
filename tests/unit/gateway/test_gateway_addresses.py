"""The address that routers get for a server."""

from copy import replace

import pytest

from services.gateway.addresses import find_displacing_replica, routed_address
from services.gateway.directory import PublishedPrimary
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading


@pytest.mark.parametrize(
    ("host", "verified", "of_name", "expected"),
    [
        pytest.param("db1", "10.0.0.2", ("10.0.0.1",), "10.0.0.2", id="outdated-lookup"),
        pytest.param("db1", "fd00::1", ("10.0.0.1", "fd00::1"), "10.0.0.1", id="dual-stack"),
        pytest.param("db1", "::ffff:10.0.0.1", (), "10.0.0.1", id="mapped"),
        pytest.param("db1", "127.0.1.1", (), "", id="own-name-on-debian"),
        pytest.param("localhost", "127.0.0.1", (), "127.0.0.1", id="localhost"),
        pytest.param("db1", "", ("10.0.0.1",), "", id="not-read"),
    ],
)
def test_routed_address(host: str, verified: str, of_name: tuple[str, ...], expected: str) -> None:
    server = Instance(InstanceKey(host, 3306), verified_address=verified, addresses=of_name)
    assert routed_address(replace(server, reading=Reading(last_check_valid=True))) == expected
    assert routed_address(server) == "", "it does not respond"


DB1, DB2 = InstanceKey("db1", 3306), InstanceKey("db2", 3306)
UP = Reading(last_check_valid=True)
DEAD = Instance(DB1, server_uuid="u1", verified_address="10.0.0.1")
REPLICA = Instance(DB2, server_uuid="u2", verified_address="10.0.0.2", reading=UP, channels=(ReplicationChannel(DB1),))
AT_ITS_ADDRESS = replace(REPLICA, verified_address="10.0.0.1")


@pytest.mark.parametrize(
    ("members", "is_displaced"),
    [
        pytest.param((DEAD, AT_ITS_ADDRESS), True, id="same address"),
        pytest.param(
            (replace(DEAD, verified_address="", addresses=("10.0.0.1",)), AT_ITS_ADDRESS), True, id="new node"
        ),
        pytest.param((replace(REPLICA, other_endpoints=(DB1,)),), True, id="further endpoint of the replica"),
        pytest.param((replace(REPLICA, key=DB1),), True, id="main endpoint of the replica"),
        pytest.param((DEAD, REPLICA), False, id="only down"),
        pytest.param((DEAD, replace(AT_ITS_ADDRESS, key=InstanceKey("db1", 3307))), False, id="same host"),
        pytest.param((DEAD, replace(AT_ITS_ADDRESS, reading=Reading())), False, id="the replica had it before"),
        pytest.param((replace(DEAD, reading=UP), AT_ITS_ADDRESS), False, id="the primary responds"),
        pytest.param((replace(DEAD, reading=UP, channels=REPLICA.channels),), False, id="co-primary"),
    ],
)
def test_replica_at_the_address_of_the_primary(members: tuple[Instance, ...], is_displaced: bool) -> None:
    primary = PublishedPrimary("c1", "shop", "db1:3306", 1, server_uuid="u1")
    assert (find_displacing_replica(primary, members) is not None) == is_displaced
