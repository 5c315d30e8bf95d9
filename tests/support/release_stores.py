"""`make release-data`: keep the stores and a backup of this version in `tests/testdata/stores`, for later versions.

A real node takes a real topology through a switchover and a failover. Its API then says what the stores contain.
"""

import asyncio
import contextlib
import gzip
import json
import shutil
import sqlite3
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from primacy.consensus.v1 import registry_pb2

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import await_protection
from lab.nodes.suite import Suite, SuiteNode
from lab.ports import ports_in_a_row
from tests.support.hosts import hosts_in
from tests.support.stored_schema import schema_of, schema_text

STORES: Final = Path(__file__).parents[1] / "testdata/stores"
"""One directory per release."""
SERVICES: Final = ("consensus", "discovery", "analysis")
BACKUP_ORIGIN: Final = Path("/tmp/primacy-backup")
"""A backup has absolute paths. Those of every release begin with this one."""
PASSPHRASE: Final = "correct horse battery staple\n"


async def _record(directory: Path) -> dict[str, Any]:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
        async with Suite(fleet, directory, nodes=1) as suite:
            node = suite.node(1)
            await suite.settled(fleet)

            async def run(command: str) -> None:
                done = await primacy(*command.split(), "--nodes", str(node.node))
                assert done.code == 0, f"{done}{suite.logs()}"

            await run(f"cluster name set {fleet.primary.endpoint} shop")
            await run("policy set shop --failure-timeout 8s --reason example")
            await await_protection(suite)
            await run(f"switchover shop --to {fleet['r1'].endpoint}")
            await run("acknowledge --all --reason example")
            await suite.settled(fleet, primary=fleet["r1"])
            await await_protection(suite)
            fleet["r1"].kill()

            async def has_failed_over() -> bool:
                recoveries = await node.recoveries()
                return sum(recovery.HasField("end_time") and recovery.epoch > 0 for recovery in recoveries) == 2

            await eventually(has_failed_over, within=60, message=suite.logs)
            await run("setting set recoveries off --reason example")
            await run(f"server downtime begin {fleet['r2'].endpoint} --for 2h --reason example")
            await eventually(lambda: _has_stored_findings(directory), within=30, message=suite.logs)
            return await _content(node)


def _has_stored_findings(directory: Path) -> bool:
    (store,) = directory.rglob("analysis.db")
    with contextlib.closing(sqlite3.connect(store)) as connection:
        return connection.execute("SELECT 1 FROM analysis_change").fetchone() is not None


async def _content(node: SuiteNode) -> dict[str, Any]:
    call = node.registry.WatchRegistry(registry_pb2.WatchRegistryRequest(), timeout=30)
    registry = await anext(aiter(call))
    call.cancel()
    # The newest item of each kind is kept.
    items = sorted(registry.changed, key=lambda item: item.ListFields()[0][1].written.log_index)
    return {
        "primaries": [MessageToDict(primary) for primary in (await node.primaries()).values()],
        "recoveries": [MessageToDict(recovery) for recovery in await node.recoveries()],
        "registry": {kind: value for item in items for kind, value in MessageToDict(item).items()},
        "clusters": {endpoint: instance.cluster_id for endpoint, instance in (await node.instances()).items()},
    }


async def _back_up() -> bytes:
    """Return the backup of a node that has one policy."""
    BACKUP_ORIGIN.mkdir()
    try:
        with hosts_in(BACKUP_ORIGIN) as hosts:
            host, archive, passphrase = hosts.new("db-a"), BACKUP_ORIGIN / "backup.tar", BACKUP_ORIGIN / "passphrase"
            await host.init(f"127.0.0.1:{ports_in_a_row(1)}")
            await host.json("policy", "set", "fleet", "--failure-timeout", "8s", "--reason", "example")
            passphrase.write_text(PASSPHRASE)
            await host.json("node", "backup", str(archive), "--passphrase-file", str(passphrase))
            return archive.read_bytes()
    finally:
        shutil.rmtree(BACKUP_ORIGIN)


def main() -> None:
    target = STORES / version("primacy")
    with tempfile.TemporaryDirectory(prefix="primacy-stores-") as directory:
        content = asyncio.run(_record(Path(directory)))
        target.mkdir(parents=True, exist_ok=True)
        for service in SERVICES:
            (store,), copy = Path(directory).rglob(f"{service}.db"), Path(directory, "copy")
            with contextlib.closing(sqlite3.connect(store)) as connection:
                connection.execute("VACUUM INTO ?", (str(copy),))
            (target / f"{service}.db.gz").write_bytes(gzip.compress(copy.read_bytes(), mtime=0))
            copy.unlink()
    (target / "backup.tar.gz").write_bytes(gzip.compress(asyncio.run(_back_up()), mtime=0))
    (target / "content.json").write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
    (target / "schema.json").write_text(schema_text(schema_of()), encoding="utf-8")
    print(f"wrote {target}")


if __name__ == "__main__":
    main()
