"""This version reads the stores of every release. Never regenerate the stores of a published one to make this pass."""

import contextlib
import gzip
import json
import sqlite3
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from services.analysis.store import ChangelogStore
from services.consensus.api import convert
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.core.state.commands import decode_command, decode_entry, encode_command
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.ports import StoredState
from services.consensus.store.loading import BOOTSTRAP, StoreIdentity
from services.consensus.store.store import StoreOptions, open_store
from services.discovery.store import SqlStore
from services.recovery.messages.convert import record_from_proto, recovery_to_proto
from tests.support.release_stores import STORES

pytestmark = pytest.mark.quick


@pytest.fixture(params=sorted(STORES.iterdir()), ids=lambda directory: directory.name)
def release(request: pytest.FixtureRequest) -> Path:
    return Path(request.param)


@pytest.fixture
def content(release: Path) -> Any:
    return json.loads((release / "content.json").read_text(encoding="utf-8"))


@pytest.fixture
def stored(release: Path, tmp_path: Path) -> Iterator[StoredState]:
    url = unpacked(release / "consensus.db.gz", tmp_path)
    with contextlib.closing(open_store(url, StoreIdentity("", 1), StoreOptions(allow_volatile=True))) as store:
        yield store.load()


def unpacked(store: Path, directory: Path) -> str:
    (directory / store.stem).write_bytes(gzip.decompress(store.read_bytes()))
    return f"sqlite:///{directory / store.stem}"


def applied(machine: Machine, entries: tuple[Entry, ...]) -> Machine:
    for entry in entries:
        if entry.index > machine.mark.applied_index:
            machine.apply(entry.index, entry.term, entry.stamp_ms, decode_entry(entry))
    return machine


def with_fields_of(expected: Any, actual: Any) -> Any:
    """Return a JSON value without the fields that later versions have added."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        return {name: with_fields_of(value, actual.get(name)) for name, value in expected.items()}
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        return list(map(with_fields_of, expected, actual, strict=False))
    return actual


def test_directory_registry_and_journal_are_read(stored: StoredState, content: Any) -> None:
    assert stored.quarantine == ""
    machine = applied(Machine(stored.mark, stored.tables), stored.entries)
    records = (record_from_proto(convert.recovery_to_proto(record)) for record in machine.journal.all())
    actual = {
        "primaries": [MessageToDict(convert.primary_to_proto(entry, "shop")) for entry in machine.directory.all()],
        "recoveries": [MessageToDict(recovery_to_proto(record.recovery)) for record in records],
        "registry": {
            kind: value
            for item in sorted(machine.registry.items().values(), key=lambda item: item.log_index)
            for kind, value in MessageToDict(item.message).items()
        },
    }
    for part, values in actual.items():
        assert with_fields_of(content[part], values) == content[part], part


def test_log_has_the_same_effect(stored: StoredState) -> None:
    """During an upgrade, members of two releases compare the digests of their states."""
    assert stored.log_mark == BOOTSTRAP
    start = Mark(BOOTSTRAP.index, BOOTSTRAP.term, configuration=stored.mark.configuration, configuration_index=1)
    entries = tuple(entry for entry in stored.entries if entry.index <= stored.mark.applied_index)
    assert applied(Machine(start), entries).mark.digest == stored.mark.digest != start.digest


def test_commands_are_encoded_as_the_release_encodes_them(stored: StoredState) -> None:
    commands = [entry.data for entry in stored.entries if entry.kind is EntryKind.COMMAND]
    assert [encode_command(decode_command(data)) for data in commands] == commands


def test_discovery_knows_the_cluster_of_each_server(release: Path, content: Any, tmp_path: Path) -> None:
    with contextlib.closing(SqlStore.open(unpacked(release / "discovery.db.gz", tmp_path))) as store:
        assert {str(instance.key): instance.cluster_id for instance in store.load().instances} == content["clusters"]


@pytest.mark.parametrize("store", sorted(STORES.glob("*/analysis.db.gz")), ids=lambda store: store.parent.name)
def test_analysis_knows_each_change_of_a_finding(store: Path, tmp_path: Path) -> None:
    url = unpacked(store, tmp_path)
    with contextlib.closing(sqlite3.connect(tmp_path / store.stem)) as raw:
        changes = raw.execute("SELECT number, port, kind_before, kind_after FROM analysis_change ORDER BY 1").fetchall()
        findings = dict(raw.execute("SELECT port, kind FROM analysis_last"))
    assert changes
    with contextlib.closing(ChangelogStore.open(url)) as opened:
        past = opened.load()
    assert [(row.number, row.instance.port, row.before.name, row.after.name) for row in past.changes] == changes
    assert {key.port: last.kind.name for key, last in past.last.items()} == findings


def test_stores_in_a_backup_are_opened(release: Path, tmp_path: Path) -> None:
    """`test_ctl_backup.py` restores a node from the same archives."""
    with tarfile.open(release / "backup.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    urls = {file.stem: f"sqlite:///{file}" for file in tmp_path.rglob("*.db")}
    for store in SqlStore.open(urls["discovery"]), ChangelogStore.open(urls["analysis"]):
        with contextlib.closing(store):
            store.load()
    options = StoreOptions(allow_volatile=True)
    with contextlib.closing(open_store(urls["consensus"], StoreIdentity("", 1), options)) as consensus:
        stored = consensus.load()
    (policy,) = applied(Machine(stored.mark, stored.tables), stored.entries).registry.all("policy")
    assert policy.value.failure_timeout.seconds == 8
