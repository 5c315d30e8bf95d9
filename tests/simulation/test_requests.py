"""When the requests of operators take effect."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from services.recovery.controller.recoveries import HOUSEKEEPING_S
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import RecoveryOpen
from services.shared.runtime.nodes import Service
from tests.simulation.fleet import Fleet
from tests.simulation.test_promises import STRICT, THREE, run
from tests.simulation.test_roles import leader, remove_channel, set_read_only, wait


def known_fault(reason: str) -> pytest.MarkDecorator:
    """Return the mark of a test that must end with `pytest.fail`, and with no other error."""
    return pytest.mark.xfail(reason=reason, raises=pytest.fail.Exception)


@known_fault("an adoption has no step that sets the wait: only the reconciliation after the publication does")
def test_adopted_primary_waits_for_a_replica_when_it_is_published() -> None:
    waits: list[bool] = []

    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        _, r1, _ = cluster.members
        await remove_channel(r1)
        set_read_only(r1, "OFF")
        await wait(fleet, 2)
        assert await fleet.workstation.run(f"adopt {r1.key} --accept-loss"), fleet.workstation.refusal
        assert cluster.published is r1
        waits.append(r1.variables.source_enabled)

    run(script, THREE, STRICT, node_count=1)

    if not waits[0]:
        pytest.fail("the new primary acknowledges commits without a replica")


@pytest.mark.parametrize(
    "kind",
    ["change", pytest.param("rebuild", marks=known_fault("a rebuild waits before its plan, and again after it"))],
)
def test_request_waits_for_housekeeping_only_once(kind: str) -> None:
    waits_s: list[float] = []

    async def request(fleet: Fleet) -> None:
        cluster, service, start_s = fleet.clusters[0], leader(fleet).recovery, fleet.world.now_s
        assert service is not None
        requests, server = service.app.requests, cluster.members[2].key
        assert service.app._recoveries.start(cluster.cluster_id, partial(asyncio.sleep, 3 * HOUSEKEEPING_S))
        change = ChangeRequest(ChangeKind.STOP_REPLICATION, server, owner="ann")
        with pytest.raises(RecoveryOpen):
            await (requests.change(change) if kind == "change" else requests.start_rebuild(server, "", "", "ann"))
        waits_s.append(fleet.world.now_s - start_s)

    async def script(fleet: Fleet) -> None:
        await leader(fleet).processes[Service.RECOVERY].spawn(request(fleet))

    run(script, THREE, node_count=1)

    if waits_s[0] > HOUSEKEEPING_S + 1:
        pytest.fail(f"it was refused after {waits_s[0]:.1f} s")
