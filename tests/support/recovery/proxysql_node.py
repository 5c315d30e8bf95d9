"""The part of a node that drives one ProxySQL, with a state that a test decides."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from copy import replace
from datetime import timedelta
from typing import Any

from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.integrations.proxysql.admin import Admin, ProxysqlAccount
from services.recovery.integrations.proxysql.router import Proxysql
from services.recovery.integrations.proxysql.rows import ClusterHostgroups, ServerAddress
from services.recovery.integrations.proxysql.wanted import WantedClusters
from services.shared.registry.policy import Mode, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.proxysql import PASSWORD, USER
from tests.support.recovery.topologies import CLUSTER, snapshot


class ProxysqlNode:
    """Knows the cluster `shop`, whose primary is the first server.

    Attributes:
        dns: The IP address of each host name.
    """

    def __init__(
        self,
        endpoint: str,
        servers: Sequence[Instance],
        hostgroups: Sequence[str] = ("shop=10/20",),
        addresses: Sequence[str] = (),
        mode: Mode = Mode.ACT,
        interval: timedelta = timedelta(seconds=0.2),
    ) -> None:
        self.leads, self.dns, self.state = True, dict[str, str](), NodeState(synced={"registry"})
        self.state.change_primaries([ClusterRecord(CLUSTER, "shop", servers[0].key, "", 1)], first=True)
        entries, mappings = list(map(ClusterHostgroups.parse, hostgroups)), list(map(ServerAddress.parse, addresses))
        self.wanted = WantedClusters(self.state, Policies(self.state, Policy(mode=mode)), entries, mappings)
        admin = Admin(endpoint, ProxysqlAccount(USER, lambda: PASSWORD), timedelta(seconds=20))
        self.port = Proxysql(admin, self.wanted, self._resolve, lambda: self.leads, interval)
        self.read(*servers)

    def read(self, *servers: Instance) -> None:
        self.state.replace_topology(replace(snapshot(*servers), clusters={}))
        self.port.notice()

    def record(self, **changes: Any) -> None:
        self.state.change_primaries([replace(self.state.primaries[CLUSTER], **changes)], first=False)
        self.port.notice()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(self.port.run())
            yield
            task.cancel()
        await self.port.close()

    async def _resolve(self, server: InstanceKey) -> frozenset[str] | None:
        address = server.host if server.host[0].isdigit() else self.dns.get(server.host)
        return frozenset({address}) if address else None
