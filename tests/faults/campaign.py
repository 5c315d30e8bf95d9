"""Fleets for rounds: each is deployed once for all seeds that share it, and replaced when it cannot be made whole."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final

from services.shared.topology.server import Flavor
from tests.faults.outcome import Outcome
from tests.faults.plan import draw
from tests.faults.rounds import Rounds
from tests.faults.shapes import Shape, shape_of
from tests.support.lab import Lab, LabInstance
from tests.support.lab.replication import replicate
from tests.support.small_disk import small_disk
from tests.support.suite import Suite

_DISK_MB: Final = 64
"""Room for the binary logs of a fleet's life: some hundred thousand rows."""
_POLICY: Final = {"rejoin_automatically": True, "recover_read_only_primary": True, "recover_locked_semi_sync": True}
_ACKNOWLEDGES: Final = {
    Flavor.MYSQL: ("--rpl-semi-sync-replica-enabled=ON",),
    Flavor.MARIADB: ("--rpl-semi-sync-slave-enabled=ON",),
}
"""A former primary acknowledges as soon as it replicates, however often it was started since."""
_TIMERS: Final = {"HEARTBEAT": "150ms", "ELECTION_MIN": "800ms", "ELECTION_MAX": "1600ms"}
"""With the default timers nodes that share two cores with several fleets lose their leader now and then."""
_BLOCK_PERIOD: Final = timedelta(seconds=5)
"""A round has several failovers: with the default of an hour only the first would be automatic."""


async def run_rounds(seeds: Sequence[int]) -> AsyncGenerator[Outcome]:
    """Run the rounds of seeds that share a shape."""
    left = list(seeds)
    while left:
        async with _deployed(shape_of(left[0])) as (rounds, place):
            for number, seed in enumerate(tuple(left)):
                outcome = await rounds.run(draw(seed), number)
                left.pop(0)
                if outcome.violations or outcome.beyond_repair:
                    outcome.kept = _keep_logs(place, rounds.servers, seed)
                yield outcome
                if outcome.beyond_repair:
                    break


@contextlib.asynccontextmanager
async def _deployed(shape: Shape) -> AsyncIterator[tuple[Rounds, Path]]:
    """Deploy a fleet and a suite; return them, ready for rounds, and the directory of the suite."""
    async with contextlib.AsyncExitStack() as stack:
        place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-faults-")))
        names = [spec.name for specs in shape.clusters for spec in specs]
        mounts = {name: stack.enter_context(small_disk(place / name, _DISK_MB)) for name in names}
        disks = {name: mount for name, mount in mounts.items() if mount is not None}
        lab = await stack.enter_async_context(Lab())
        fleet = await lab.deploy(
            shape.topology,
            flavor=shape.flavor,
            semi_sync=shape.semi_sync,
            options=_ACKNOWLEDGES[shape.flavor] if shape.semi_sync else (),
            options_for={name: [f"--log-bin={disk}/binlog"] for name, disk in disks.items()},
        )
        if shape.co_primary:
            await replicate(fleet.primary, fleet[shape.co_primary])
        password_file = place / "replication-password"
        password_file.touch(mode=0o600)
        password_file.write_text(fleet.credentials.replication.password)
        settings = {
            **{f"PRIMACY_CONSENSUS_{name}": value for name, value in _TIMERS.items()},
            "PRIMACY_RECOVERY_REPLICATION_USER": fleet.credentials.replication.user,
            "PRIMACY_RECOVERY_REPLICATION_PASSWORD_FILE": str(password_file),
        }
        seeds = [each.endpoint for each in fleet.primaries]
        suite = Suite(fleet, place / "suite", linked=True, seeds=seeds, settings=settings)
        rounds = Rounds(shape, fleet, await stack.enter_async_context(suite), disks)
        await suite.set_policy(block_period=_BLOCK_PERIOD, **_POLICY)
        await stack.enter_async_context(rounds.directory.followed())
        await rounds.prepare()
        yield rounds, place / "suite"


def _keep_logs(place: Path, servers: Iterable[LabInstance], seed: int) -> Path:
    """Copy what the services and the servers wrote; return where to."""
    kept = Path(tempfile.mkdtemp(prefix=f"primacy-faults-{seed}-"))
    for log in place.rglob("output.log"):
        target = kept / log.relative_to(place)
        target.parent.mkdir(parents=True)
        shutil.copy(log, target)
    for server in servers:
        shutil.copy(server.error_log, kept / f"{server.name}.log")
    return kept
