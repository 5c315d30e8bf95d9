"""The comparison of responses as bytes, with real servers under writes."""

import asyncio
from datetime import datetime, timedelta

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.writer import Writer
from services.discovery.core.model import ProbeDepth
from services.discovery.core.scheduling.baseline import Response, make_gtid_prefix
from services.discovery.core.scheduling.schedule import Pool, ProbePriority, Rank
from services.discovery.probe.prober import PymysqlProber
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.clock import utc_now
from services.shared.runtime.system import RealSystem
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.integration.discovery.conftest import StartDiscovery
from tests.integration.discovery.discovery_world import Watch, tree_known
from tests.support.lab_servers import FLAVORS

PATIENCE = timedelta(seconds=20)


class Probed:
    """One server, and the outcomes of its probes."""

    def __init__(self, prober: PymysqlProber, server: LabInstance) -> None:
        self._prober, self.key = prober, InstanceKey.parse(server.endpoint)
        self._outcomes = asyncio.Queue[bool]()

    async def read(self) -> Instance:
        self._prober.kept(self.key)
        slot = ProbePriority(Pool.ROUTINE, Rank.LEAF)
        result = await self._prober.probe(self.key, ProbeDepth.ROUTINE, PATIENCE, slot, lambda: None)
        assert isinstance(result.outcome, Instance), result
        return result.outcome

    async def is_unchanged(self, origin: bytes, least: int = 0) -> bool:
        is_sent = self._prober.watch(self.key, origin, least, PATIENCE.total_seconds(), self)
        return is_sent and await self._outcomes.get()

    def note_unchanged(self, key: InstanceKey, response: Response, newest: int) -> None:
        self._outcomes.put_nowait(True)

    def note_other(self, key: InstanceKey, *, has_changed: bool) -> None:
        self._outcomes.put_nowait(False)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_progress_is_no_change_but_a_write_on_a_replica_is(lab: Lab, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1", flavor=flavor, semi_sync=True)
    account = fleet.credentials.reader
    connection = ConnectionSettings(account.user, account.password, read_timeout=PATIENCE)
    prober = PymysqlProber(connection, dict.fromkeys(Pool, 4), RealSystem(), lambda *_: None)
    primary, replica = Probed(prober, fleet.primary), Probed(prober, fleet["r1"])
    origin = make_gtid_prefix(await primary.read())

    async def moves_unchanged(server: Probed) -> bool:
        async def after_writes() -> None:
            count = writer.count
            await eventually(lambda: writer.count > count + 20, within=20)

        await after_writes()
        before = await server.read()
        for _ in range(3):
            await after_writes()
            if not await server.is_unchanged(origin):
                return False
        kept = prober.kept(server.key)[-1].outcome
        return isinstance(kept, Instance) and kept.executed_gtid_set != before.executed_gtid_set

    async def is_idle(server: Probed) -> bool:
        await server.read()
        return await server.is_unchanged(origin)

    try:
        with Writer((fleet.primary,)) as writer:
            await eventually(lambda: moves_unchanged(primary), within=30)
            await eventually(lambda: moves_unchanged(replica), within=30)
        await eventually(lambda: is_idle(primary), within=30)
        await eventually(lambda: is_idle(replica), within=30)
        assert not await replica.is_unchanged(origin, least=10**9), "it is behind"

        await eventually(lambda: is_idle(replica), within=30)
        await fleet["r1"].query("FLUSH PRIVILEGES")
        assert not await replica.is_unchanged(origin)
        if flavor is Flavor.MYSQL:  # MariaDB is asked what the write was.
            fleet["r1"].kill()  # The changed response itself becomes the reading.
        written = await replica.read()
        assert make_gtid_prefix(written).decode() in written.executed_gtid_set + written.binlog_gtid_position
    finally:
        await prober.close()


@pytest.mark.mysql
async def test_failure_of_a_calm_primary_comes_with_its_last_position(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    fleet = await lab.deploy("p -> r1", semi_sync=True)
    p = fleet.primary
    discovery = await start_discovery(fleet, seeds=[p.endpoint], WATCH_FROM="0", POLL="3s", PRIMARY_POLL="100ms")
    await tree_known(discovery, fleet)

    async def probe_count() -> int:
        return int((await p.query("SHOW GLOBAL STATUS LIKE 'Com_show_replicas'"))[0]["Value"])

    async def time_before_unparsed_probes() -> datetime | None:
        parsed_time, now = (await discovery.instance(p.endpoint)).gtid_read_time, utc_now()
        count = await probe_count()

        async def was_probed() -> bool:
            return await probe_count() >= count + 3

        await eventually(was_probed, within=20)
        return now if (await discovery.instance(p.endpoint)).gtid_read_time == parsed_time else None

    async with Watch(discovery, separate_readings=True) as watch:
        with Writer((p,)):
            before = await eventually(time_before_unparsed_probes, within=60)
            p.kill()
            await eventually(lambda: watch[p.endpoint].reading.has_failed, within=20)
    last = watch[p.endpoint]
    for time in (last.gtid_read_time, last.semi_sync.read_time, last.semi_sync.wait_start_time):
        assert time is not None
        assert before is not None
        assert time > before
