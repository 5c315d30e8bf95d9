"""A first start that was interrupted while it created tables is completed by the next one."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from services.consensus.store import tables
from services.consensus.store_writes import StoreWrite
from services.shared.topology.server import Flavor
from tests.contract.store.conftest import BOOTED, Database, entries, make_schema


@pytest.fixture(params=["sqlite", pytest.param("mysql", marks=pytest.mark.mysql)])
def unfinished(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A database with two of the tables: MySQL commits after each one."""
    if request.param == "sqlite":
        made = Database(f"sqlite:///{tmp_path}/consensus.db", tmp_path)
    else:
        made = make_schema(request.getfixturevalue("servers")[Flavor.MYSQL], tmp_path)
    with made.engine().begin() as connection:
        tables.metadata.create_all(connection, tables=[tables.raft_member, tables.STATE_TABLES["state_item"]])
    yield made
    made.close()


def test_interrupted_creation_is_completed(unfinished: Database) -> None:
    store, state = unfinished.load()
    assert (state.quarantine, state.mark) == ("", BOOTED)
    store.write(StoreWrite(1, entries=entries(2)))
    store.close()
    assert unfinished.load()[1].entries == entries(2)
