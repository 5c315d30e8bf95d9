"""What every key-value store does alike: the real ones, each on its own server, and the one the tests use."""

from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest
import pytest_asyncio
from google.protobuf.duration_pb2 import Duration
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from lab.eventually import eventually
from lab.stores import KINDS, StoreServer
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.integrations.publish.key_value_entries import StoreAddress, StoredEntries, Write, announcements
from services.recovery.integrations.publish.ports import KeyValueStore, StoreUnavailable
from services.recovery.integrations.publish.stores import StoreAccess, StorePublisher, open_store
from services.shared.topology.key import InstanceKey
from tests.support.recovery.stores import FakeResolver, FakeStore

pytestmark = pytest.mark.asyncio(loop_scope="module")

FIRST = {"": "db1:3306", "hostname": "db1", "port": "3306", "ipv4": "10.0.0.1", "token": "7"}


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["memory", *(kind.name for kind in KINDS)])
async def store(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[KeyValueStore]:
    if request.param == "memory":
        yield FakeStore()
        return
    kind = next(each for each in KINDS if each.name == request.param)
    async with StoreServer(kind, tmp_path_factory.mktemp(kind.name)) as server:
        opened = open_store(StoreAddress.parse(server.address), StoreAccess(timeout=timedelta(seconds=5)))
        try:
            await eventually(lambda: _answers(opened), within=60, retry_on=StoreUnavailable)
            yield opened
        finally:
            await opened.close()


async def _answers(store: KeyValueStore) -> bool:
    """Return whether itaccepts writes: Consul answers reads before it has elected itself."""
    await store.write("mysql/warm", Write({"token": "1"}, 0))
    return True


async def written(store: KeyValueStore, key: str, values: dict[str, str]) -> StoredEntries:
    """Write values where there are none, and return what stands there then."""
    assert await store.write(key, Write(values, 0))
    return await store.read(key)


async def test_key_that_is_not_there_says_nothing(store: KeyValueStore) -> None:
    assert await store.read("mysql/master/nobody") == StoredEntries()


async def test_check_before_a_switchover_writes_without_changing_a_value(store: KeyValueStore) -> None:
    primaries = {"c1": ClusterRecord("c1", "checked", InstanceKey("db1", 3306), "u1", epoch=1, log_index=10)}
    resolver, interval = FakeResolver({}), timedelta(hours=1)
    publisher = StorePublisher(store, resolver.addresses, "mysql", lambda: announcements(primaries, {}), interval)
    await publisher.publish("c1")
    before = await store.read("mysql/checked")

    request = CheckRoutersRequest(cluster_id="c1", epoch=1, server="db2:3306", wait=Duration(seconds=30))
    (report,) = await publisher.check(request)

    after = await store.read("mysql/checked")
    assert (report.state, after.values) == (RouterReport.STATE_FOLLOWING, before.values)
    assert after.version != before.version or store.name.startswith("consul"), "Consul keeps that of an equal value"


async def test_values_are_read_as_they_were_written(store: KeyValueStore) -> None:
    seen = await written(store, "mysql/master/shop", FIRST)

    assert seen.values == FIRST
    assert seen.version > 0


async def test_neighbours_that_begin_alike_are_not_mixed_up(store: KeyValueStore) -> None:
    await written(store, "mysql/master/cart", {"": "db1:3306", "token": "1"})
    await written(store, "mysql/master/cart2", {"": "db2:3306", "token": "2"})

    assert (await store.read("mysql/master/cart")).values == {"": "db1:3306", "token": "1"}
    assert (await store.read("mysql/master/cart2")).values == {"": "db2:3306", "token": "2"}


async def test_alias_of_any_letters_is_a_key(store: KeyValueStore) -> None:
    values = {"": "[fe80::1]:3306", "hostname": "fe80::1", "token": "3"}

    assert (await written(store, "mysql/master/größe 1%+&?#", values)).values == values


async def test_write_replaces_adds_and_empties_at_once(store: KeyValueStore) -> None:
    before = await written(store, "mysql/master/mail", FIRST)
    change = Write({"": "db2:3306", "ipv4": "", "ipv6": "::2", "token": "8"}, before.version, frozenset(before.values))

    assert await store.write("mysql/master/mail", change)

    after = await store.read("mysql/master/mail")
    assert after.values == {"": "db2:3306", "hostname": "db1", "port": "3306", "ipv4": "", "ipv6": "::2", "token": "8"}
    assert after.version != before.version or store.name.startswith("consul"), "Consul keeps that of an equal value"


async def test_overtaken_write_changes_nothing(store: KeyValueStore) -> None:
    before = await written(store, "mysql/master/blog", FIRST)
    there = frozenset(before.values)
    assert await store.write("mysql/master/blog", Write({"": "db3:3306", "token": "9"}, before.version, there))
    newer = await store.read("mysql/master/blog")

    late = Write({"": "db2:3306", "ipv6": "::2", "token": "8"}, before.version, there)

    assert not await store.write("mysql/master/blog", late)
    assert await store.read("mysql/master/blog") == newer


async def test_first_write_of_two_wins(store: KeyValueStore) -> None:
    first = await written(store, "mysql/master/news", FIRST)

    assert not await store.write("mysql/master/news", Write({"": "db2:3306", "token": "8"}, 0))
    assert await store.read("mysql/master/news") == first


async def test_store_that_is_gone_says_so_in_time(tmp_path: Path) -> None:
    for kind in KINDS:
        address = StoreAddress.parse(f"{kind.name}://127.0.0.1:1")
        store = open_store(address, StoreAccess(timeout=timedelta(milliseconds=300)))
        try:
            with pytest.raises(StoreUnavailable, match=rf"{kind.name}://127\.0\.0\.1:1"):
                await store.read("mysql/master/shop")
        finally:
            await store.close()
