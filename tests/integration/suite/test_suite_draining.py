"""Applications with pools run through a switchover on real servers: with primacy's client, and behind HAProxy."""

from __future__ import annotations

from datetime import timedelta

import pytest

from benchmarks.planned import installed, measure, switch_over
from tests.support.lab import Flavor


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_primacys_client_does_not_notice_a_switchover(flavor: Flavor) -> None:
    async with installed(flavor, node_count=1) as installation:
        await installation.suite.set_policy(client_drain_timeout=timedelta(seconds=5))  # The machine may be slow.
        metrics = await measure(installation, switch_over)

    assert metrics["python"]["application_errors"] == 0
    assert [client["lost_acknowledged_writes"] for client in metrics.values()] == [0, 0]
