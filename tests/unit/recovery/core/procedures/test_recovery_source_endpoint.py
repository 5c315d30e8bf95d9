"""Whether a replica is re-pointed to the name of its new source, or to its address, and whether that serves it."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.servers.replicate_from import (
    choose_source_endpoint,
    may_be_in_lookup,
    needs_address,
    would_be_refused,
)
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ThreadState, TlsProfile
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor, SemiSync
from tests.support.recovery.topologies import READ, UNREADABLE, P, key, primary, replica, snapshot, uuid

NAME, ADDRESS, OLD_ADDRESS = key("new"), key("10.0.0.2"), key("10.0.0.1")
NEW = primary(key=NAME, reading=READ, addresses=("fd00::2", ADDRESS.host))
BY_NAME, BY_ADDRESS = replica("r1"), replica("r2", configured_source=OLD_ADDRESS)
VERIFYING = ChannelSettings(tls_profile=TlsProfile(verify_server_certificate=True))


@pytest.mark.parametrize(
    ("server", "others", "expected"),
    [
        pytest.param(BY_NAME, [BY_ADDRESS], NAME, id="own channel has a name"),
        pytest.param(BY_ADDRESS, [BY_NAME], ADDRESS, id="own channel has an address"),
        pytest.param(
            replica("r", configured_source=OLD_ADDRESS, tls=True, settings=VERIFYING), [], NAME, id="verifies"
        ),
        pytest.param(replica("r", source=NAME, io_errno=2005), [], ADDRESS, id="lookup of this name has failed"),
        pytest.param(replica("r", source=NAME, configured_source=key("alias"), io_errno=2005), [], ADDRESS, id="alias"),
        pytest.param(replica("r", io_errno=2005), [], NAME, id="name of the dead primary is gone"),
        pytest.param(primary(), [BY_NAME, BY_ADDRESS], NAME, id="a channel of the cluster has a name"),
        pytest.param(primary(), [BY_ADDRESS], ADDRESS, id="the channels of the cluster have addresses"),
        pytest.param(primary(), [], NAME, id="former primary of a pair, reached by name"),
        pytest.param(primary(other_endpoints=(OLD_ADDRESS,)), [], ADDRESS, id="former primary, reached by address"),
    ],
)
def test_name_needs_evidence_that_servers_use_names(server: Instance, others: list[Instance], expected: object) -> None:
    assert choose_source_endpoint(server, NAME, snapshot(NEW, server, *others)) == expected


@pytest.mark.parametrize(
    ("server", "expected"), [(BY_NAME, ADDRESS), (replica("r", tls=True, settings=VERIFYING), NAME)]
)
def test_name_is_avoided_while_the_name_server_hangs(server: Instance, expected: object) -> None:
    assert choose_source_endpoint(server, NAME, snapshot(NEW, server), lambda _: True) == expected


@pytest.mark.parametrize(
    "reason", [{"configured_source": OLD_ADDRESS}, {"source": NAME, "io_errno": 2005}], ids=["address", "unresolved"]
)
@pytest.mark.parametrize(
    ("version", "ca_file", "expected"), [("11.8.9", "", ADDRESS), ("11.8.9", "ca.pem", NAME), ("10.11.18", "", NAME)]
)
def test_default_verification_of_mariadb_needs_no_name(
    reason: dict[str, Any], version: str, ca_file: str, expected: object
) -> None:
    settings = ChannelSettings(tls_profile=TlsProfile(ca_file, verify_server_certificate=True))
    server = replace(replica("r", tls=True, settings=settings, **reason), flavor=Flavor.MARIADB, version=version)
    assert choose_source_endpoint(server, NAME, snapshot(NEW, server)) == expected


@pytest.mark.parametrize(
    ("server", "expected"),
    [
        pytest.param(BY_NAME, True, id="reconnects"),
        pytest.param(replica("r", io_state=ThreadState.ON), True, id="MariaDB ends its session at the source"),
        pytest.param(replica("r", executed=90, sql_state=ThreadState.OFF), True, id="applier has stopped"),
        pytest.param(replica("r", executed=90), False, id="applier may be blocked"),
        pytest.param(replica("r", io_state=ThreadState.OFF), False, id="IO thread has stopped"),
        pytest.param(BY_ADDRESS, False, id="address"),
    ],
)
def test_slow_stop_is_attributed_to_dns_only_without_a_likelier_reason(server: Instance, expected: bool) -> None:
    assert may_be_in_lookup(server, P) is expected


@pytest.mark.parametrize("doubt", [{"addresses": ()}, {"resolves_elsewhere": True}, {"reading": UNREADABLE}])
def test_address_is_used_only_while_the_server_responds_there(doubt: dict[str, Any]) -> None:
    known = snapshot(replace(NEW, **doubt), BY_ADDRESS)

    assert choose_source_endpoint(BY_ADDRESS, NAME, known) == NAME
    assert known.known_as(ADDRESS) == ADDRESS


def test_channel_with_the_address_is_recognised() -> None:
    assert snapshot(NEW).known_as(ADDRESS) == NAME


OWN, FOREIGN = NEW.server_uuid, uuid(77)


@pytest.mark.parametrize(
    ("has", "purged", "is_refused"),
    [
        pytest.param(f"{OWN}:1-5", f"{OWN}:1-5", False, id="it is behind"),
        pytest.param(f"{OWN}:1-5,{FOREIGN}:1", "", False, id="it has an errant transaction"),
        pytest.param(f"{OWN}:1-5", f"{OWN}:1-6", True, id="it needs what is purged"),
        pytest.param(f"{OWN}:1-10", "", True, id="it has what the source has lost"),
    ],
)
def test_source_refuses_a_replica(has: str, purged: str, is_refused: bool) -> None:
    source, of_source = replace(NEW, purged_gtid_set=purged), MysqlGtidSet.parse(f"{OWN}:1-9")
    assert would_be_refused(MysqlGtidSet.parse(has), source, of_source) is is_refused


WAITING = SemiSync(source_enabled=True, source_status=True, clients=0)


@pytest.mark.parametrize(
    ("facts", "source_side", "expected"),
    [
        pytest.param({}, WAITING, True, id="commits wait"),
        pytest.param({}, replace(WAITING, clients=1), False, id="another replica acknowledges"),
        pytest.param({}, replace(WAITING, source_status=False), False, id="the source has fallen back"),
        pytest.param({"semi_sync": SemiSync()}, WAITING, False, id="it would not acknowledge"),
        pytest.param({"io_errno": 2003}, WAITING, False, id="the name resolves"),
        pytest.param({"io_state": ThreadState.OFF}, WAITING, False, id="an operator has stopped its IO thread"),
        pytest.param({"sql_state": ThreadState.OFF}, WAITING, False, id="its applier is stopped"),
        pytest.param({"executed": 99}, WAITING, False, id="its relay log is needed"),
        pytest.param({"tls": True, "settings": VERIFYING}, WAITING, False, id="it verifies the name"),
    ],
)
def test_replica_gives_up_a_name_only_if_that_lets_commits_continue(
    facts: dict[str, Any], source_side: SemiSync, expected: bool
) -> None:
    unresolved: dict[str, Any] = {"source": NAME, "io_errno": 2005, "semi_sync": SemiSync(replica_enabled=True)}
    server, source = replica("r", **unresolved | facts), replace(NEW, semi_sync=source_side)
    assert needs_address(server, source, snapshot(source, server)) is expected


@pytest.mark.parametrize(
    ("facts", "source_facts", "expected"),
    [
        pytest.param({}, {}, True, id="former address"),
        pytest.param({"configured_source": ADDRESS}, {}, False, id="present address"),
        pytest.param({"configured_source": key("alias")}, {}, False, id="another name"),
        pytest.param({"io_errno": 1045}, {}, False, id="the source has answered there"),
        pytest.param({"executed": 99}, {}, False, id="its relay log is needed"),
        pytest.param({}, {"uptime": timedelta(seconds=5)}, False, id="its next attempt may succeed"),
        pytest.param({}, {"binlog_position": None}, False, id="no restart is known"),
        pytest.param(
            {"heartbeat_age": timedelta(seconds=20)},
            {"uptime": timedelta(days=30)},
            False,
            id="a second network fails, and the log is rotated",
        ),
        pytest.param({"heartbeat_age": timedelta(seconds=1)}, {}, True, id="this node has just started"),
    ],
)
def test_replica_follows_a_source_that_has_restarted_with_another_address(
    facts: dict[str, Any], source_facts: dict[str, Any], expected: bool
) -> None:
    read, position = BinlogPosition("binlog.000001", 400), BinlogPosition("binlog.000002", 4)
    usual = {"source": NAME, "configured_source": OLD_ADDRESS, "io_errno": 2003, "read_position": read}
    server = replica("r", **usual | facts)
    source = replace(NEW, **{"uptime": timedelta(seconds=13), "binlog_position": position} | source_facts)
    assert needs_address(server, source, snapshot(source, server)) is expected
