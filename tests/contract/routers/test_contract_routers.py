"""Every `RouterPort` answers alike: HAProxy, the stand-in for ProxySQL, and the program in `PRIMACY_LAB_PROXYSQL`."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from copy import replace
from dataclasses import dataclass
from datetime import UTC, timedelta
from functools import partial
from pathlib import Path

import pytest
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.haproxy import HaProxy
from lab.nodes.scripted_routes import HOST, RoutingNode
from lab.ports import ports_in_a_row
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration
from services.recovery.clients.gateway import GatewayClient, Haproxies
from services.recovery.ports import RouterPort
from services.recovery.settings import RecoverySettings
from services.shared.group.record import Drain, unix_ms_of
from services.shared.runtime.clock import utc_now
from services.shared.topology.key import InstanceKey
from tests.support.proxysql import PROGRAM, WRITER, LabProxysql, lab_proxysql
from tests.support.recovery.proxysql_node import ProxysqlNode
from tests.support.recovery.topologies import CLUSTER, READ, primary, replica

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(240)]

_FOLLOWING, _FAILING = RouterReport.STATE_FOLLOWING, RouterReport.STATE_FAILING
_PROXYSQLS = {"stand-in": ""} | ({"proxysql": PROGRAM} if PROGRAM else {})
_LONG = timedelta(seconds=60)


@dataclass(frozen=True, slots=True)
class _Router:
    """A router with its port, and the node that it follows. `writers` asks the router itself."""

    port: RouterPort
    cluster_id: str
    publish: Callable[[LabInstance, int], None]
    drain: Callable[[], None]
    writers: Callable[[], set[str]]
    refresh: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)
    proxysql: LabProxysql | None = None

    async def check(
        self, server: LabInstance, epoch: int, drain: timedelta | None = None, wait: timedelta = _LONG
    ) -> RouterReport:
        request = CheckRoutersRequest(
            cluster_id=self.cluster_id, epoch=epoch, server=server.endpoint, draining=drain is not None
        )
        request.wait.FromTimedelta(wait)
        request.transaction_wait.FromTimedelta(drain or timedelta())
        (report,) = await self.port.check(request) or ()
        return report

    async def await_reports(self, *states: RouterReport.State.ValueType) -> None:
        async def has_states() -> bool:
            await self.refresh()
            return tuple(report.state for report in self.port.reports()) == states

        await eventually(has_states, within=60, message=lambda: str(self.port.reports()))


@asynccontextmanager
async def _haproxy(fleet: Fleet) -> AsyncIterator[_Router]:
    node, entry = RoutingNode([server.port for server in fleet], failure_timeout_s=60), ports_in_a_row(3)
    node.progress_s = 0.1
    async with node.behind_gateway() as gateway_port:
        endpoint, cluster = f"{HOST}:{gateway_port}", RoutedCluster("shop", tuple((HOST, port) for port in node.ports))
        text = configuration(Gateways((endpoint,), entry + 2), [cluster], f"{HOST}:{entry}", "10s", Path("routes"))
        gateway = GatewayClient(RecoverySettings.model_construct(gateway_endpoint=endpoint))
        with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory, closing(gateway):
            async with HaProxy(text, Path(directory)) as proxy:
                yield _Router(
                    port := Haproxies(gateway),
                    "c1",
                    lambda server, epoch: node.publish(server.port, epoch),
                    lambda: node.drain(5, _LONG),
                    lambda: set(proxy.servers_up("shop_primary")),
                    port.refresh,
                )


@asynccontextmanager
async def _proxysql(program: str, fleet: Fleet) -> AsyncIterator[_Router]:
    keys = {server: InstanceKey.parse(server.endpoint) for server in fleet}
    replicas = (replace(replica(server.name, lag=timedelta()), key=keys[server]) for server in fleet.replicas)
    async with lab_proxysql(program) as proxysql:
        proxysql.admit(fleet.credentials.app)
        node = ProxysqlNode(proxysql.endpoint, [replace(primary(reading=READ), key=keys[fleet.primary]), *replicas])
        async with node.running():
            yield _Router(
                node.port,
                CLUSTER,
                lambda server, epoch: node.record(endpoint=keys[server], epoch=epoch, drain=None),
                lambda: node.record(drain=Drain(5, unix_ms_of(utc_now() + _LONG), 0)),
                lambda: proxysql.online(WRITER),
                proxysql=proxysql,
            )


@pytest.mark.parametrize(
    "start", [_haproxy, *(partial(_proxysql, program) for program in _PROXYSQLS.values())], ids=["haproxy", *_PROXYSQLS]
)
async def test_router_reports_its_writer_its_drain_and_which_members_it_reaches(
    lab: Lab, start: Callable[[Fleet], AbstractAsyncContextManager[_Router]]
) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    (old, new), short = fleet, timedelta(seconds=0.1)
    async with start(fleet) as router:
        await router.await_reports(_FOLLOWING)
        await eventually(lambda: router.writers() == {old.endpoint}, within=30)
        report = await router.check(new, 1)
        assert (report.state, report.primary) == (_FOLLOWING, old.endpoint)
        assert not await router.port.check(CheckRoutersRequest(cluster_id="another"))

        assert (await router.check(old, 1, drain=short, wait=short)).state != _FOLLOWING, "no drain was announced"
        router.drain()
        assert (await router.check(old, 1, drain=_LONG)).state == _FOLLOWING

        assert (await router.check(new, 2, wait=short)).state != _FOLLOWING, "nothing was published"
        publish_time = utc_now()
        router.publish(new, 2)
        report = await router.check(new, 2)
        assert (report.state, report.primary, report.epoch) == (_FOLLOWING, new.endpoint, 2)
        assert publish_time - short <= report.route_time.ToDatetime(UTC) <= utc_now()
        assert router.writers() == {new.endpoint}

        async def is_unreachable() -> bool:
            return f"cannot connect to {old.endpoint}" in (await router.check(old, 2)).error

        old.kill()  # The node does not learn of it, as with a firewall in front of the router.
        await eventually(is_unreachable, within=60)
        router.publish(old, 3)
        assert (await router.check(old, 3)).state == _FAILING
        await router.await_reports(_FOLLOWING, _FAILING)
        await old.start()
        await router.await_reports(_FOLLOWING)


@pytest.mark.parametrize("program", _PROXYSQLS.values(), ids=list(_PROXYSQLS))
async def test_drain_of_proxysql_ends_with_its_last_transaction(lab: Lab, program: str) -> None:
    fleet = await lab.deploy("p", flavor=Flavor.MARIADB)
    async with _proxysql(program, fleet) as router:
        assert router.proxysql is not None
        await router.await_reports(_FOLLOWING)
        with router.proxysql.transaction(fleet.credentials.app):
            router.drain()
            patient = asyncio.create_task(router.check(fleet.primary, 1, drain=_LONG))
            for _ in range(3):  # Checks take turns, so the patient one reads the open transaction too.
                assert "still uses" in (await router.check(fleet.primary, 1, drain=timedelta(seconds=0.3))).error
            assert not router.writers()
            assert not patient.done()
        assert (await patient).state == _FOLLOWING
