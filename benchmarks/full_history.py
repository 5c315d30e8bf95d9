"""Gives a running node as much history as it keeps: copies of one real switchover, spread over its clusters."""

import asyncio
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final, NamedTuple
from uuid import uuid4

import sqlalchemy as sa
from google.protobuf import json_format
from google.protobuf.message import Message
from primacy.consensus.v1 import audit_pb2, journal_pb2, journal_pb2_grpc, state_pb2
from primacy.recovery.v1 import recovery_pb2

from lab.nodes.suite import SuiteNode
from services.analysis.core.changelog import MAX_CHANGES, FindingChange, Unwritten
from services.analysis.store import ChangelogStore
from services.consensus.core.state.audit import MAX_RECORDS, first_id
from services.discovery.store import HISTORY
from services.shared.group.record import MAX_CLOSED
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

_PERIOD: Final = timedelta(days=9)
"""Changes of findings are kept for ten days."""
_SERVER_EVENTS: Final = 50_000
"""Only their age limits the events of servers."""
_AT_ONCE: Final = 20
_AUDIT_BATCH: Final = 100


class Cluster(NamedTuple):
    cluster_id: str
    name: str
    primary: str
    replica: str


def store_url(node: SuiteNode, service: Service) -> str:
    directory: Path = node.processes[service].spec.directory
    return f"sqlite:///{next(directory.rglob(f'{service.label}*.db'))}"


async def fill_history(node: SuiteNode, switchover_id: str, clusters: Sequence[Cluster]) -> str:
    """Fill the journal, the audit log, and the changes of findings and servers; return a recovery of `clusters[0]`."""
    _fill_findings(node, clusters)
    _fill_server_events(node)
    await _fill_audit_log(node, switchover_id, clusters)
    return await _fill_journal(node, switchover_id, clusters)


def _copy(message: Message, replacements: Mapping[str, str], age: timedelta) -> bytes:
    text = json_format.MessageToJson(shifted(message, -age), indent=None)
    text = re.sub("|".join(map(re.escape, replacements)), lambda old: replacements[old[0]], text)
    return json_format.Parse(text, type(message)()).SerializeToString()


async def _fill_journal(node: SuiteNode, switchover_id: str, clusters: Sequence[Cluster]) -> str:
    journal = journal_pb2_grpc.JournalServiceStub(node.channel(Service.CONSENSUS))
    record = (await journal.GetRecord(journal_pb2.GetRecordRequest(recovery_id=switchover_id))).record
    model = recovery_pb2.Recovery.FromString(record.data)
    token = next(lease.fencing_token for lease in (await node.status()).leases if lease.name == "recovery")
    ids = [str(uuid4()) for _ in range(MAX_CLOSED)]

    async def add(number: int) -> None:
        cluster, age = clusters[number % len(clusters)], _PERIOD * (1 - number / MAX_CLOSED)
        is_back = (MAX_CLOSED - 1 - number) // len(clusters) % 2 == 0  # The role moves to and fro.
        former, successor = (cluster.replica, cluster.primary) if is_back else (cluster.primary, cluster.replica)
        names = {switchover_id: ids[number], model.cluster_id: cluster.cluster_id}
        data = _copy(model, names | {model.instance: former, model.successor: successor}, age)
        writer: dict[str, Any] = {"recovery_id": ids[number], "fencing_token": token}
        steps = [journal_pb2.StepRecord(number=step.number, phase=step.phase, data=step.data) for step in record.steps]
        await journal.RegisterRecovery(
            journal_pb2.RegisterRecoveryRequest(
                **writer, cluster_id=cluster.cluster_id, failed_instance=former, data=data, steps=steps
            )
        )
        await journal.CloseRecovery(journal_pb2.CloseRecoveryRequest(**writer, data=data))

    at_once = min(_AT_ONCE, len(clusters))  # A cluster has one open recovery at most.
    for first in range(0, MAX_CLOSED, at_once):
        await asyncio.gather(*map(add, range(first, min(first + at_once, MAX_CLOSED))))
    return ids[0]


async def _fill_audit_log(node: SuiteNode, switchover_id: str, clusters: Sequence[Cluster]) -> None:
    model = next(record for record in await node.audit_records() if record.recovery_id == switchover_id)
    records = []
    for number, cluster in enumerate(islice(cycle(clusters), MAX_RECORDS[0])):
        record = audit_pb2.AuditRecord()
        record.CopyFrom(shifted(model, -_PERIOD * (1 - number / MAX_RECORDS[0])))
        record.audit_id = first_id(record.start_time.ToMilliseconds()) + model.audit_id[len(first_id(0)) :]
        record.arguments, record.recovery_id = model.arguments.replace('"shop"', f'"{cluster.name}"'), str(uuid4())
        records.append(record)
    for first in range(0, len(records), _AUDIT_BATCH):
        await node.state.AddAuditRecords(
            state_pb2.AddAuditRecordsRequest(records=records[first : first + _AUDIT_BATCH])
        )


def _fill_findings(node: SuiteNode, clusters: Sequence[Cluster]) -> None:
    """Analysis reads its store only at its start."""
    now, kinds = datetime.now(UTC), (FindingKind.NO_PROBLEM, FindingKind.UNREACHABLE_PRIMARY)
    changes = [
        FindingChange(
            number + 1,
            InstanceKey.parse(cluster.primary),
            cluster.cluster_id,
            kinds[number % 2],
            kinds[1 - number % 2],
            now - _PERIOD * (1 - number / MAX_CHANGES),
            timedelta(minutes=1),
        )
        for number, cluster in enumerate(islice(cycle(clusters), MAX_CHANGES))
    ]
    node.processes[Service.ANALYSIS].kill()
    store = ChangelogStore.open(store_url(node, Service.ANALYSIS))
    store.write(Unwritten(tuple(changes), {}), now)
    store.close()
    node.start()


def _fill_server_events(node: SuiteNode) -> None:
    engine = sa.create_engine(store_url(node, Service.DISCOVERY))
    with engine.begin() as connection:
        columns = [column for column in HISTORY.c if column.name != "number"]
        rows = [row._asdict() for row in connection.execute(sa.select(*columns))]
        connection.execute(sa.insert(HISTORY), list(islice(cycle(rows), _SERVER_EVENTS)))
    engine.dispose()
