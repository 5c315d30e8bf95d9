import logging
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

import services.discovery
from lab.eventually import eventually
from services.discovery.core.model import StoredTopology
from services.discovery.store import METADATA, SCHEMA_VERSION, SqlStore, StoreWriter
from services.shared.runtime.sql_store import StoreUnusable
from services.shared.topology.instance import Instance
from services.shared.topology.server import GroupState
from services.shared.topology.value import altered
from tests.support.migrations import assert_migrations_match
from tests.unit.discovery.fleets import instance, key

SOON = timedelta(milliseconds=20)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "discovery.db"


@pytest.fixture
def store(path: Path) -> Iterator[SqlStore]:
    opened = SqlStore.open(f"sqlite:///{path}")
    yield opened
    opened.close()


def reopened(path: Path) -> StoredTopology:
    store = SqlStore.open(f"sqlite:///{path}")
    try:
        return store.load()
    finally:
        store.close()


def test_new_store_is_empty_and_keeps_what_is_written(store: SqlStore, path: Path) -> None:
    assert store.load() == StoredTopology()
    a, b = instance("a"), instance("b", "a")
    store.write({a.key: a, b.key: b}, {"cluster": "a:3306"})
    store.write({a.key: None, b.key: instance("b")}, {"cluster": "other"})
    assert reopened(path) == StoredTopology((instance("b"),), {"cluster": "other"})


def test_instance_that_is_larger_than_a_column_of_mysql_is_kept_without_its_gtid_sets(store: SqlStore) -> None:
    a = altered(instance("a"), executed_gtid_set="x" * 2**24)
    store.write({a.key: a}, {})
    assert store.load() == StoredTopology((altered(a, executed_gtid_set=""),))


def test_migrations_end_with_the_schema_of_a_new_store() -> None:
    assert_migrations_match(services.discovery, METADATA, "discovery_version", SCHEMA_VERSION)


@pytest.mark.parametrize(
    "url",
    [
        pytest.param("sqlite:////no/such/directory/x.db", id="no_directory"),
        pytest.param("mysql+pymysql://user:se-cret@127.0.0.1:1/x", id="no_server"),
        pytest.param("nonsense", id="no_url"),
    ],
)
def test_store_that_cannot_be_opened_says_where_and_keeps_the_password(url: str) -> None:
    with pytest.raises(StoreUnusable) as caught:
        SqlStore.open(url)
    assert str(caught.value).startswith("store ")
    assert "se-cret" not in str(caught.value)
    assert "\n" not in str(caught.value)


def test_damaged_store_is_refused(path: Path) -> None:
    path.write_bytes(b"this is no database" * 1000)
    with pytest.raises(StoreUnusable):
        SqlStore.open(f"sqlite:///{path}")


def test_damaged_state_is_refused(store: SqlStore, path: Path) -> None:
    a = instance("a")
    store.write({a.key: a}, {})
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("UPDATE discovery_instance SET state = x'ff'")
        connection.commit()
    with pytest.raises(StoreUnusable):
        store.load()


def saved(path: Path) -> dict[str, Instance]:
    return {one.key.host: one for one in reopened(path).instances}


async def test_writer_writes_urgent_states_soon_and_others_with_them(store: SqlStore, path: Path) -> None:
    writer = StoreWriter(store, timedelta(seconds=60))
    writer.start()
    try:
        writer.save([instance("a")], urgent=False)
        assert saved(path) == {}
        writer.save([instance("b")], urgent=True)
        await eventually(lambda: set(saved(path)) == {"a", "b"}, within=5)
        writer.remove([key("a")])
        await eventually(lambda: set(saved(path)) == {"b"}, within=5)
    finally:
        writer.close()


async def test_writer_does_not_delay_a_new_member_of_a_group(store: SqlStore, path: Path) -> None:
    writer = StoreWriter(store, timedelta(seconds=60))
    writer.start()
    try:
        writer.save([altered(instance("a"), group=GroupState("g", single_primary=True))], urgent=False)
        await eventually(lambda: set(saved(path)) == {"a"}, within=5)
    finally:
        writer.close()


async def test_writer_writes_the_rest_when_it_closes(store: SqlStore, path: Path) -> None:
    writer = StoreWriter(store, timedelta(seconds=60))
    writer.start()
    writer.save([instance("a")], urgent=False)
    writer.save_alias("cluster", "a:3306")
    writer.close()
    assert reopened(path).aliases == {"cluster": "a:3306"}
    assert set(saved(path)) == {"a"}


async def test_writer_survives_a_locked_store_and_writes_later(
    store: SqlStore, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    writer = StoreWriter(store, SOON)
    with closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        writer.start()
        writer.save([instance("a")], urgent=True)
        await eventually(lambda: not writer.healthy, within=10)
        writer.save([instance("a", "p"), instance("b")], urgent=True)  # Never waits.
        other.rollback()
    try:
        await eventually(lambda: writer.healthy, within=10)
        assert saved(path) == {"a": instance("a", "p"), "b": instance("b")}
        told = [record.message for record in caplog.records if record.name == "services.discovery.store"]
        assert told == ["discovery.store_unavailable", "discovery.store_available"]
    finally:
        writer.close()
