"""One store is kept right, whatever happens to it."""

import asyncio
import queue
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from datetime import timedelta

import pytest

from lab.eventually import eventually
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.integrations.publish.key_value_entries import announcements
from services.recovery.integrations.publish.ports import StoreUnavailable
from services.recovery.integrations.publish.stores import StorePublisher, system_resolver
from services.shared.mysql.tcp import AddressCache, Addresses
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster
from tests.support.recovery.stores import FakeResolver, FakeStore

SHOP = ClusterRecord("c1", "shop", InstanceKey("db1", 3306), "u1", epoch=1, log_index=10)
NEXT = replace(SHOP, endpoint=InstanceKey("db2", 3306), epoch=2, log_index=20)
KEY = "mysql/master/shop"


class Directory:
    """The directory as one node knows it, and its publisher."""

    def __init__(self, store: FakeStore, interval: timedelta = timedelta(hours=1)) -> None:
        self.primaries = {"c1": SHOP}
        resolver = FakeResolver({"db1": frozenset({"10.0.0.1"}), "db2": frozenset({"10.0.0.2", "::2"})})
        self.publisher = StorePublisher(
            store, resolver.addresses, "mysql/master", lambda: announcements(self.primaries, {}), interval
        )

    def change(self, primary: ClusterRecord) -> None:
        self.primaries = {primary.cluster_id: primary}
        self.publisher.notice()


@asynccontextmanager
async def running(directory: Directory) -> AsyncIterator[Directory]:
    task = asyncio.create_task(directory.publisher.run())
    try:
        yield directory
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def says(store: FakeStore, endpoint: str) -> None:
    await eventually(lambda: store.values.get(KEY, {}).get("") == endpoint, within=5)


async def test_change_of_the_directory_reaches_the_store_at_once() -> None:
    store = FakeStore()
    async with running(Directory(store)) as directory:
        await says(store, "db1:3306")
        directory.change(NEXT)
        await says(store, "db2:3306")

    assert store.values[KEY] == {
        "": "db2:3306",
        "hostname": "db2",
        "port": "3306",
        "ipv4": "10.0.0.2",
        "ipv6": "::2",
        "epoch": "2",
        "token": "20",
        "cluster_id": "c1",
    }


async def test_store_is_left_alone_between_changes() -> None:
    store = FakeStore()
    async with running(Directory(store)) as directory:
        directory.publisher.notice()
        await says(store, "db1:3306")
        await eventually(lambda: store.reads >= 3, within=5)  # Compared, read back, and compared for the notice.
        for _ in range(50):
            await asyncio.sleep(0)
        assert store.reads == 3


async def test_difference_is_repaired_without_any_change() -> None:
    store = FakeStore()
    async with running(Directory(store, timedelta(milliseconds=10))):
        await says(store, "db1:3306")
        store.values[KEY][""] = "elsewhere:1"
        await says(store, "db1:3306")
        store.values.clear()
        await says(store, "db1:3306")


async def test_store_that_comes_back_is_brought_up_to_date() -> None:
    store = FakeStore()
    store.down = True
    async with running(Directory(store)) as directory:
        with pytest.raises(StoreUnavailable, match="memory"):
            await directory.publisher.publish("c1")
        directory.change(NEXT)
        store.down = False
        await says(store, "db2:3306")


async def test_node_that_lags_behind_does_not_undo_what_others_wrote(caplog: pytest.LogCaptureFixture) -> None:
    store = FakeStore()
    newer, older = Directory(store), Directory(store)
    newer.primaries = {"c1": NEXT}
    await newer.publisher.publish("c1")
    before = dict(store.values[KEY])

    with pytest.raises(StoreUnavailable, match="has db2:3306, epoch 2"):
        await older.publisher.publish("c1")
    async with running(older):
        await eventually(lambda: "recovery.store_inconsistent" in caplog.messages, within=5)

    assert store.values[KEY] == before


async def test_nodes_that_share_a_store_write_once() -> None:
    store = FakeStore()
    directories = [Directory(store) for _ in range(3)]

    told = await asyncio.gather(*(each.publisher.publish("c1") for each in directories))

    assert told == ["mysql/master/shop has db1:3306, epoch 1"] * 3
    assert store.writes == 1


async def test_alias_of_two_clusters_is_not_told() -> None:
    store = FakeStore()
    directory = Directory(store)
    directory.primaries["c2"] = replace(NEXT, cluster_id="c2")

    with pytest.raises(StoreUnavailable, match="2 clusters have its alias"):
        await directory.publisher.publish("c2")
    assert not store.values


def test_server_that_claims_an_alias_of_another_cluster_does_not_get_its_clients() -> None:
    claims = replace(NEXT, cluster_id="c2", alias="db9:3306")
    clusters = {name: Cluster(name, "shop", None) for name in ("c1", "c2")}
    found, problems = announcements({"c1": SHOP, "c2": claims}, clusters)
    assert found["shop"].endpoint == SHOP.endpoint
    assert list(problems) == ["c2"]


async def test_new_primary_is_published_with_its_last_address_while_dns_hangs() -> None:
    responses: queue.Queue[Addresses] = queue.Queue()
    store, cache, hour = FakeStore(), AddressCache(lambda _: responses.get()), timedelta(hours=1)
    responses.put([(socket.AF_INET, ("10.0.0.2", 3306))])
    cache.resolve(NEXT.endpoint, timeout_s=30, max_age_s=0)
    resolve = system_resolver(timedelta(seconds=20), cache)

    await StorePublisher(store, resolve, "mysql/master", lambda: announcements({"c1": NEXT}, {}), hour).publish("c1")

    responses.put([])
    assert store.values[KEY]["ipv4"] == "10.0.0.2"
