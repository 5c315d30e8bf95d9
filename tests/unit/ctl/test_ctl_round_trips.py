"""A command that reads makes its independent calls at once, and asks for the status of a node only once for them."""

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import audit_pb2, consensus_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2, incident_pb2, recovery_pb2

from services.ctl.__main__ import run
from services.ctl.client import Call, Suite
from services.ctl.session import SHELL, Shell

_RESPONSES: dict[str, Callable[[], Any]] = {
    "GetStatus": lambda: consensus_pb2.GetStatusResponse(leader={"name": "node1"}, applied_index=1),
    "GetHealth": health_pb2.GetHealthResponse,
    "ListRecoveries": recovery_pb2.ListRecoveriesResponse,
    "ListAuditRecords": audit_pb2.ListAuditRecordsResponse,
    "ListIncidents": incident_pb2.ListIncidentsResponse,
    "ListChanges": analysis_pb2.ListChangesResponse,
    "ListClusters": discovery_pb2.ListClustersResponse,
    "ListInstances": discovery_pb2.ListInstancesResponse,
}


def round_trips_of(typed: str) -> list[list[str]]:
    """Return the methods that a command calls; those that wait for their responses together are in one list."""
    rounds: list[list[str]] = []
    waiting = 0

    class Nodes(Suite):
        async def at(self, endpoint: str, call: Call[Any]) -> Any:
            nonlocal waiting
            method = call.request.DESCRIPTOR.name.removesuffix("Request")
            if not waiting:
                rounds.append([])
            rounds[-1].append(method)
            waiting += 1
            for _ in range(20):  # Lets the other tasks make their calls.
                await asyncio.sleep(0)
            waiting -= 1
            return _RESPONSES[method]()

    context = copy_context()
    context.run(SHELL.set, Shell(open_suite=Nodes))
    context.run(run, typed.split())
    return list(map(sorted, rounds))


@pytest.mark.parametrize(
    ("typed", "methods"),
    [
        ("status", ["GetHealth"]),
        ("history", ["GetHealth", "ListAuditRecords", "ListIncidents", "ListRecoveries"]),
        ("history --recoveries --findings -o json", ["ListChanges", "ListRecoveries"]),
        ("server list", ["GetHealth", "ListInstances"]),
        ("cluster list --role primary", ["GetHealth", "ListClusters", "ListInstances"]),
    ],
)
def test_reads_take_one_round_trip_after_the_status(typed: str, methods: list[str]) -> None:
    assert round_trips_of(typed) == [["GetStatus"], methods]
