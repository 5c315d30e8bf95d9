"""Drives a `TableComparer` without a node."""

from contextlib import closing
from datetime import timedelta
from functools import partial

from lab import Fleet, LabInstance
from lab.accounts import Account
from lab.eventually import eventually
from services.recovery.core.model.verification import TableCursor, Verification
from services.recovery.core.rules.decision.verification import record_chunk
from services.recovery.jobs.verify.comparer import MysqlComparer
from services.recovery.ports import ComparisonWaits, TableComparer
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def comparer_of(fleet: Fleet, account: Account | None = None) -> closing[MysqlComparer]:
    login = account or fleet.credentials.reader
    return closing(MysqlComparer(ConnectionSettings(login.user, login.password, connect_timeout=timedelta(seconds=20))))


def instance_of(server: LabInstance) -> Instance:
    return Instance(InstanceKey.parse(server.endpoint), flavor=server.flavor, version=server.version)


async def compare_table(
    comparer: TableComparer, primary: Instance, replica: Instance, cursor: TableCursor
) -> Verification:
    """Return the verification of the rest of one table."""
    verification = Verification(replica.key, primary.key, "test", utc_now(), cursor=cursor)
    while verification.cursor is not None:
        step = partial(comparer.compare, primary, [replica], verification.cursor, lambda: None)
        chunks = await eventually(step, within=120, retry_on=ComparisonWaits)
        verification = record_chunk(verification, chunks[replica.key], None, utc_now())
    return verification
