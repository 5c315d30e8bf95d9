"""The client libraries with real servers, and a scripted node: rare answers, and what happens without any."""

import asyncio
import json
import shutil
from functools import partial

import pytest

from lab import Flavor
from lab.eventually import eventually
from tests.contract.clients.libraries import LIBRARIES

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(600)]
REFUSING_S = 4
"""The wait of an application that is expected to get no connection."""
WRITABLE, READ_ONLY = "SET GLOBAL read_only = OFF", "SET GLOBAL read_only = ON"


@pytest.fixture
async def fleet(lab):
    return await lab.deploy("p -> r1", flavor=Flavor.MARIADB)


async def switch_over_by_hand(old, new):
    await old.execute(READ_ONLY)
    await new.execute("STOP SLAVE", WRITABLE)


async def test_first_start_without_nodes_needs_a_fallback_with_one_primary(fleet, libraries, node):
    node.is_failing, nodes, replica = True, [node.endpoint], fleet["r1"]
    async with libraries.started(fleet, nodes, wait_s=REFUSING_S) as applications:
        await applications.fail("no cached answer, and no fallback")
    # As lists are typed: with spaces, an empty item, and one server under two names.
    typed = [f" {replica.endpoint}", fleet.primary.endpoint, f"LocalHost:{fleet.primary.port}", ""]
    async with libraries.started(fleet, nodes, fallback=typed) as applications:
        await applications.reach(fleet.primary)
    await replica.execute(WRITABLE)
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("several servers are writable")
    replica.stop()
    async with libraries.started(fleet, nodes, fallback=fleet) as applications:
        await applications.reach(fleet.primary)


async def test_replica_that_starts_writable_gets_no_writes(fleet, libraries, node):
    """After a power cut, a replica may be back before its primary and before the nodes."""
    nodes, replica = [node.endpoint], fleet["r1"]
    node.publish(fleet.primary.endpoint, epoch=1, revision=1)
    await libraries.remember(fleet, nodes, fleet.primary)
    node.is_failing = True
    await asyncio.gather(fleet.primary.shutdown(), replica.shutdown())
    await replica.start("--read-only=OFF", "--skip-slave-start=OFF")
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("it has not been promoted")
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S, cluster="uncached") as applications:
        await applications.fail("it is a replica")


async def test_first_start_tells_a_restarted_primary_from_one_whose_replica_has_died(fleet, libraries, node):
    """MariaDB forgets `read_only` and semi-sync at a restart, and the silent server may have been promoted."""
    node.is_failing, nodes, primary, replica = True, [node.endpoint], fleet.primary, fleet["r1"]

    async def has_replicas(count):
        return await primary.status("Slaves_connected") == str(count)

    await asyncio.gather(primary.shutdown(), replica.shutdown())
    await primary.start("--read-only=OFF")
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("another server may have been promoted")

    await replica.start("--skip-slave-start=OFF")
    await eventually(partial(has_replicas, 1), within=60)
    await replica.shutdown()
    await eventually(partial(has_replicas, 0), within=60)
    async with libraries.started(fleet, nodes, fallback=fleet) as applications:
        await applications.reach(primary)


async def test_running_application_follows_a_switchover_by_hand_and_then_the_nodes(fleet, libraries, node):
    old, new = fleet.primary, fleet["r1"]
    node.publish(old.endpoint, epoch=1, revision=1)
    async with libraries.started(fleet, [node.endpoint], fallback=fleet) as applications:
        await applications.reach(old)
        node.is_failing = True
        await applications.lose_nodes()
        await new.execute(WRITABLE)  # A second writable server is no reason to leave a primary that works.
        await asyncio.gather(*(applications.reach(old) for _ in range(4)))

        await switch_over_by_hand(old, new)
        await applications.reach(new)

        await switch_over_by_hand(new, old)
        node.publish(old.endpoint, epoch=3, revision=3)
        node.is_failing = False
        await applications.reach(old)


@pytest.mark.parametrize("has_nodes", [True, False])
async def test_login_to_a_frozen_primary_ends_with_its_replacement(fleet, libraries, node, has_nodes):
    old, new = fleet.primary, fleet["r1"]
    node.publish(old.endpoint, epoch=1, revision=1)
    async with libraries.started(fleet, [node.endpoint], fallback=fleet) as applications:
        await applications.follow(old)
        old.stop()
        writes = asyncio.create_task(applications.reach(new))
        await eventually(node.has_renewed(len(LIBRARIES)), within=60)
        await new.execute(WRITABLE)
        if has_nodes:
            node.publish(new.endpoint, epoch=2, revision=2)
        node.is_failing = not has_nodes
        await writes


async def test_start_never_goes_back_to_an_older_epoch(fleet, libraries, node):
    old, new, nodes = fleet.primary, fleet["r1"], [node.endpoint]
    await switch_over_by_hand(old, new)
    node.publish(new.endpoint, epoch=2, revision=2, publish_time=200, former=old.endpoint)
    await libraries.remember(fleet, nodes, new)
    await old.execute(WRITABLE)
    await new.shutdown()
    node.publish(old.endpoint, epoch=1, revision=1, publish_time=100)
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("it was replaced, and has not rejoined")
        await applications.log("epoch 1 is older than 2")

    node.publish(old.endpoint, epoch=1, revision=1, publish_time=300)  # The group was installed again.
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(old)


async def test_start_finds_a_primary_that_has_taken_its_role_back(fleet, libraries, node):
    nodes, primary, replica = [node.endpoint], fleet.primary, fleet["r1"]
    node.publish(replica.endpoint, epoch=2, revision=2, former=primary.endpoint)
    await libraries.remember(fleet, nodes, replica)
    node.is_failing = True
    await primary.execute(READ_ONLY, WRITABLE, "INSERT INTO app.writes (id) VALUES (0)")
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=20) as applications:
        await applications.reach(primary)


async def test_libraries_read_each_others_cache_and_ignore_a_bad_one(fleet, libraries, node):
    nodes, primary = [node.endpoint], fleet.primary
    node.publish(primary.endpoint, epoch=1, revision=1)
    await libraries.remember(fleet, nodes, primary)
    node.is_failing = True
    first, second, *_ = files = libraries.cache_files()
    content = first.read_text()
    shutil.copy(second, first)
    second.write_text(content)
    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(primary)

    # It names a higher epoch and another server, so it would do harm if it were used.
    foreign = {"key": "shop other:14053", "time": 0, "response": {"primary": {"clusterId": "c1", "epoch": "9"}}}
    foreign["response"]["primary"]["endpoint"] = fleet["r1"].endpoint
    wrong_types = json.dumps({**json.loads(content), "response": {"primary": 7}})
    for damaged in (content[: len(content) // 2].encode(), b"\0\xff" * 99, b"[]", wrong_types, json.dumps(foreign)):
        for file in files:
            file.write_bytes(damaged if isinstance(damaged, bytes) else damaged.encode())
        async with libraries.started(fleet, nodes, fallback=fleet) as applications:
            await applications.reach(primary)
            await applications.log("ignoring")

    node.is_failing = False
    await libraries.remember(fleet, nodes, primary)
    assert [json.loads(file.read_text())["response"] for file in files] == [json.loads(content)["response"]] * len(
        files
    )


async def test_cache_that_cannot_be_written_is_only_a_warning(fleet, libraries, node):
    for library in LIBRARIES:
        libraries.cache_of(library).parent.mkdir(parents=True)
        libraries.cache_of(library).touch()
    node.publish(fleet.primary.endpoint, epoch=1, revision=1)
    async with libraries.started(fleet, [node.endpoint]) as applications:
        await applications.reach(fleet.primary)
        await applications.log("cannot save the primary")


async def test_wait_has_a_deadline_and_only_covers_what_a_failover_can_cause(fleet, libraries, node):
    nodes, primary = [node.endpoint], fleet.primary
    node.publish(primary.endpoint, epoch=1, revision=1)
    async with libraries.started(fleet, nodes, password="wrong", wait_s=3600) as applications:
        await applications.fail("Access denied")
    async with libraries.started(fleet, nodes, wait_s=REFUSING_S) as applications:
        await primary.execute(READ_ONLY)
        await applications.reach(primary, "select")
        await primary.shutdown()
        await applications.fail("refused")


async def test_closed_writes_allow_reads_also_without_nodes(fleet, libraries, node):
    nodes, primary = [node.endpoint], fleet.primary
    await primary.execute(READ_ONLY)
    node.publish(primary.endpoint, epoch=1, revision=1, writes_closed=True)
    for node.is_failing in (False, True):
        async with libraries.started(fleet, nodes, wait_s=3600) as applications:
            await applications.reach(primary, "select")


async def test_first_epoch_of_a_single_server_keeps_its_connections(fleet, libraries, node):
    primary = fleet.primary

    async def list_sessions():
        return await primary.query("SELECT id FROM information_schema.processlist WHERE user = 'app' ORDER BY id")

    async def have_first_epoch():
        return all(reply["epoch"] == 1 for reply in (await applications.call("primary")).values())

    node.publish(primary.endpoint, epoch=0, revision=1)
    async with libraries.started(fleet, [node.endpoint]) as applications:
        await applications.reach(primary)
        sessions = await list_sessions()
        node.publish(primary.endpoint, epoch=1, revision=2)
        await eventually(have_first_epoch, within=60)
        await applications.reach(primary)
        assert await list_sessions() == sessions


async def test_expiring_credential_is_logged(fleet, libraries, node):
    node.publish(fleet.primary.endpoint, epoch=1, revision=1, expiring="token:shop")
    async with libraries.started(fleet, [node.endpoint]) as applications:
        await applications.log("the credential token:shop expires")
