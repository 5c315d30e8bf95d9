"""The requests of `orchestrator-client`, as it encodes them, against a real node and real servers."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from services.shared.topology.server import Flavor
from tests.support.http import fetch


def encoded(text: str) -> str:
    """Return a text as the script encodes it: with a line feed at the end."""
    return quote(f"{text}\n", safe="~!")


def path_of(server: LabInstance) -> str:
    return f"{server.host}/{server.port}"


def ports(keys: Iterable[Any]) -> set[int]:
    return {key["Port"] for key in keys}


class Client:
    """Makes requests that must succeed."""

    def __init__(self, port: int) -> None:
        self._port = port

    async def get(self, path: str) -> Any:
        """Return the response, or its `Details` if it is an envelope."""
        content = (await fetch(self._port, f"/api/{path}", timeout_s=120)).json
        if isinstance(content, dict) and "Code" in content:
            assert content["Code"] == "OK", (path, content)
            return content["Details"]
        return content

    async def tagged(self, terms: str) -> set[int]:
        return ports(await self.get(f"tagged/?tag={encoded(terms)}"))


async def _tags(client: Client, fleet: Fleet) -> None:
    p, r1, r2 = fleet
    for server, tag in ((r1, "role=backup"), (r1, "old"), (r2, "role=web")):
        await client.get(f"tag/{path_of(server)}?tag={encoded(tag)}")
    assert await client.get(f"untag/{path_of(r1)}?tag=role=web") == []
    assert await client.get(f"tags/{path_of(r1)}") == ["old=", "role=backup"]
    assert await client.tagged("~role=web") == {r1.port}
    assert await client.tagged("!role") == {p.port}
    assert await client.tagged("role,~old") == {r2.port}
    assert ports(await client.get("untag-all?tag=role=web")) == {r2.port}
    assert ports(await client.get(f"untag/{path_of(r1)}?tag=role")) == {r1.port}
    assert await client.tagged("role") == set()


async def _lifetimes(client: Client, replica: LabInstance) -> None:
    await client.get(f"register-candidate/{path_of(replica)}/prefer")
    (rule,) = await client.get("bulk-promotion-rules")
    written, expiry = (datetime.fromisoformat(rule[name]) for name in ("LastSuggestedString", "PromotionRuleExpiry"))
    assert expiry - written == timedelta(hours=1)

    await client.get(f"begin-downtime/{path_of(replica)}/{encoded('ann')}/{encoded('a backup')}/1w")
    (downtimed,) = await eventually(lambda: client.get("downtimed/"), within=60)
    assert (downtimed["DowntimeOwner"], downtimed["DowntimeReason"]) == ("ann", "a backup")
    assert (datetime.fromisoformat(downtimed["DowntimeEndTimestamp"]) - written).days == 7
    for _ in range(2):
        await client.get(f"end-downtime/{path_of(replica)}")

    await client.get(f"begin-maintenance/{path_of(replica)}/{encoded('ann')}/{encoded('upgrade')}")
    (maintenance,) = await client.get("maintenance")
    await client.get(f"end-maintenance/{maintenance['MaintenanceId']}")
    assert await client.get("maintenance") == []


async def _moves(client: Client, fleet: Fleet) -> None:
    p, r1, r2 = fleet
    chosen = await client.get(f"regroup-replicas/{path_of(p)}")
    upper, lower = (r1, r2) if chosen["Port"] == r1.port else (r2, r1)
    assert await client.get(f"regroup-slaves-gtid/{path_of(p)}") == chosen
    assert (await client.get(f"take-master/{path_of(lower)}"))["MasterKey"]["Port"] == p.port
    assert (await client.get(f"instance/{path_of(upper)}"))["MasterKey"]["Port"] == lower.port
    assert ports(replica["Key"] for replica in await client.get(f"move-up-replicas/{path_of(lower)}/")) == {upper.port}
    assert await client.get(f"relocate-replicas/{path_of(lower)}/{path_of(p)}") == []
    await client.get(f"stop-replica/{path_of(r1)}")
    assert f"- {r1.endpoint} [null,nonreplicating," in await client.get(f"topology/{p.endpoint}")


@pytest.mark.mariadb
@pytest.mark.timeout(400)
async def test_requests_of_orchestrator_client(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
        async with Suite(fleet, tmp_path / "suite", nodes=1) as suite:
            await protect(suite, fleet, within=120)
            client = Client(suite.node(1).node.base_port + Service.GATEWAY.value)

            async def is_automated() -> Any:
                return (await client.get(f"cluster-info/{fleet.primary.endpoint}"))["HasAutomatedMasterRecovery"]

            await eventually(is_automated, within=60)
            await _tags(client, fleet)
            await _moves(client, fleet)
            await _lifetimes(client, fleet["r2"])
