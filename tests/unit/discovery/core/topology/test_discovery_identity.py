"""A server of one cluster that claims to be, or to follow, a server of another cluster."""

import asyncio
from datetime import timedelta

import pytest

from services.discovery.core.model import DirectoryEntry
from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.reading import FailureKind, SuspicionCause
from services.shared.topology.role import Role
from services.shared.topology.server import (
    Flavor,
    GroupMember,
    GroupMemberRole,
    GroupMemberState,
    GroupState,
    ServerSettings,
)
from services.shared.topology.value import altered
from tests.unit.discovery.fleets import TIMED_OUT, at, instance, key, recorded, uuid
from tests.unit.discovery.watched_fleet import Watched, run_virtually


def read(name: str, *sources: str, of: str = "", replicas: str = "") -> Instance:
    """What a probe shows at an endpoint of the server `of`, which sends its binary log to these replicas."""
    server = of or name
    seen = instance(name, *sources, server_uuid=uuid(server), server_id=ord(server[0]))
    reports = tuple(ReportedReplica(key(each), uuid(each), ord(each)) for each in replicas)
    return altered(
        seen,
        hostname=f"host-of-{server}",
        settings=ServerSettings(port=3306),
        replica_reports=reports,
        uptime=timedelta(hours=1),
        gtid_read_time=at(0),
    )


FLEET = (
    read("p", replicas="rs"),
    read("r", "p"),
    read("s", "p"),
    read("q", replicas="xy"),
    read("x", "q"),
    read("y", "q"),
)


def of_flavor(flavor: Flavor, seen: Instance) -> Instance:
    """MariaDB has no server UUID: discovery derives one from the endpoint."""
    return altered(seen, flavor=flavor, server_uuid=seen.server_uuid if flavor is Flavor.MYSQL else uuid(seen.key.host))


CLAIMS = {
    "identity": (read("x", of="p"), "it claims to be p:3306"),
    "source": (read("x", "p"), "which does not send it a binary log"),
    "identity of a replica": (read("x", "p", of="r"), "it claims to be r:3306"),
}


@pytest.mark.parametrize("claim", CLAIMS)
@pytest.mark.parametrize("flavor", [Flavor.MYSQL, Flavor.MARIADB])
def test_server_of_another_cluster_does_not_take_part_in_an_outage(claim: str, flavor: Flavor) -> None:
    """Root on one replica could keep any hung primary from being replaced, and have the replica published."""
    claimed, said = CLAIMS[claim]

    async def scenario() -> None:
        fleet = [of_flavor(flavor, each) for each in FLEET]
        async with Watched(*fleet) as watched:
            home = watched.topology.instances[key("x")].cluster_id
            watched.prober.answers[key("x")] = of_flavor(flavor, claimed)
            await asyncio.sleep(10)
            x, p = (watched.topology.instances[key(name)] for name in "xp")
            assert (x.cluster_id, x.reading.failure_kind) == (home, FailureKind.NOT_UNDERSTOOD)
            assert said in x.reading.error
            assert p.other_endpoints == ()
            watched.prober.answers[key("p")] = TIMED_OUT
            watched.poller.suspect(key("p"), SuspicionCause.CONNECTION_CLOSED)
            await asyncio.sleep(15)
            assert not watched.topology.instances[key("p")].reading.last_check_valid

    run_virtually(scenario())


@pytest.mark.parametrize("listed", ["mn", "mnx"])
def test_server_joins_the_group_of_another_cluster_only_if_that_lists_it(listed: str) -> None:
    def member(name: str, listed: str) -> Instance:
        members = tuple(GroupMember(key(each), uuid(each)) for each in listed)
        group = GroupState("group", True, GroupMemberState.ONLINE, GroupMemberRole.SECONDARY, members=members)
        return altered(read(name), group=group)

    async def scenario() -> None:
        async with Watched(*FLEET, member("m", "mn"), member("n", "mn")) as watched:
            watched.prober.answers |= {key("m"): member("m", listed), key("x"): member("x", "mnx")}
            await asyncio.sleep(10)
            x = watched.topology.instances[key("x")]
            assert x.reading.last_check_valid == (listed == "mnx"), x.reading.error

    run_virtually(scenario())


def test_replica_of_a_forgotten_primary_of_another_cluster_stays_where_it_was() -> None:
    async def scenario() -> None:
        async with Watched(*FLEET) as watched:
            watched.topology.set_directory(
                [DirectoryEntry("c", "shop", uuid("p"), 2, recorded(p=Role.PRIMARY, o=Role.DEPOSED))], at(1)
            )
            claimed = read("x", "elsewhere")
            channel = altered(claimed.channels[0], source_uuid=uuid("o"))
            watched.prober.answers[key("x")] = altered(claimed, channels=(channel,))
            await asyncio.sleep(10)
            x, y = (watched.topology.instances[key(name)] for name in "xy")
            assert x.cluster_id == y.cluster_id
            assert "unknown member of another cluster" in x.reading.error

    run_virtually(scenario())


def test_replica_that_moves_to_another_cluster_is_confirmed_by_its_new_source() -> None:
    async def scenario() -> None:
        async with Watched(*FLEET) as watched:
            watched.prober.answers[key("x")] = read("x", "p")
            watched.prober.answers[key("p")] = read("p", replicas="rsx")
            await asyncio.sleep(10)
            x, p = (watched.topology.instances[key(name)] for name in "xp")
            assert (x.cluster_id, x.reading.last_check_valid) == (p.cluster_id, True)

    run_virtually(scenario())


def test_server_with_a_copied_uuid_goes_on_when_its_cluster_changes() -> None:
    """Clones of one machine in two clusters are a mistake that must not keep either from being failed over."""

    async def scenario() -> None:
        clone = altered(read("y", "q"), server_uuid=uuid("r"))
        async with Watched(*FLEET[:-1], clone) as watched:
            watched.prober.answers[key("y")] = altered(clone, channels=read("y", "x").channels)
            await asyncio.sleep(10)
            y = watched.topology.instances[key("y")]
            assert (y.sources, y.reading.last_check_valid) == ((key("x"),), True), y.reading.error

    run_virtually(scenario())


@pytest.mark.parametrize("is_reported", [True, False])
@pytest.mark.parametrize("flavor", [Flavor.MYSQL, Flavor.MARIADB])
def test_endpoint_that_was_listed_alone_joins_the_cluster_that_reports_it(flavor: Flavor, is_reported: bool) -> None:
    """A slow first probe cannot show that an alias leads to a known MariaDB server."""

    async def scenario() -> None:
        primary = read("p", replicas="rv" if is_reported else "r")
        async with Watched(*(of_flavor(flavor, server) for server in (primary, read("r", "p"), read("v")))) as watched:
            watched.prober.answers[key("v")] = of_flavor(flavor, read("v", "p", of="r"))
            await asyncio.sleep(10)
            assert (key("v") not in watched.topology.instances) == is_reported

    run_virtually(scenario())
