"""Parses the replicas that a server reports, from the rows of `SHOW REPLICAS` and of its dump threads. Pure."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from itertools import islice, product
from typing import Any, Final

from services.shared.topology.instance import Instance, ReportedReplica
from services.shared.topology.key import DEFAULT_PORT, InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered

Row = Mapping[str, Any]
Rows = Sequence[Row]

_MAX_PORT: Final = 65535
MAX_REPLICAS: Final = 200
"""Maximum number of replicas that are read from one server. Each connection with `REPLICATION SLAVE` can register a
replica, and a hostile server can report any number."""
MAX_IDLE: Final = 8
"""Maximum number of registered replicas that are reported although they do not read the binary log."""
_MAX_READERS: Final = 50
_MAX_READER_LENGTH: Final = 100
_GH_OST_SERVER_ID: Final = 99999
"""gh-ost's default server ID. On MariaDB, whose `performance_schema` is usually off, only this ID identifies gh-ost."""


def parse_log_readers(dump_threads: Rows) -> tuple[str, ...]:
    """Return `user@host` for each client of the binary log. Most clients that are not replicas do not register."""
    readers = (f"{row.get('user') or ''}@{str(row['client']).rsplit(':', 1)[0]}" for row in dump_threads)
    return tuple(sorted(reader[:_MAX_READER_LENGTH] for reader in readers)[:_MAX_READERS])


def parse_replica_reports(
    key: InstanceKey, replica_rows: Rows, dump_threads: Rows, dump_uuids: Rows = ()
) -> tuple[ReportedReplica, ...]:
    """Return the replicas that an instance reports, by endpoint.

    For a replica without `report_host`, only the port is known. It is then combined with the host of every dump thread.
    Such a guess may lead to any server, so the caller must check the identity of the server. At most `MAX_REPLICAS` of
    each kind are returned.

    For example, a replica with port 3307 and dump threads from 10.0.0.2 and 10.0.0.3 give two guesses: 10.0.0.2:3307
    and 10.0.0.3:3307.

    Args:
        replica_rows: Rows of `SHOW REPLICAS`.
        dump_threads: Rows with a column `client`, `host:port`.
        dump_uuids: Rows of `SELECT_DUMP_UUIDS`, or no rows if that statement was not run.
    """
    idle_rows: list[Row] = []
    if dump_uuids:
        replica_rows, idle_rows = _split_active_and_idle(
            replica_rows, Counter(str(row["uuid"] or "") for row in dump_uuids)
        )
    tool_uuids = _find_tool_uuids(replica_rows, dump_uuids)
    named_rows = [row for row in replica_rows if row["Host"]][:MAX_REPLICAS]
    named_reports = {_parse_report(row, str(row["Host"]), guessed=False) for row in named_rows}
    hosts = sorted({str(row["client"]).rpartition(":")[0] for row in dump_threads if row["client"]} - {""})
    nameless_rows = [row for row in replica_rows if not row["Host"]]
    guessed_reports = {
        _parse_report(row, host, guessed=True) for row, host in islice(product(nameless_rows, hosts), MAX_REPLICAS)
    }
    idle_reports = {_parse_report(row, str(row["Host"]), guessed=False, idle=True) for row in idle_rows if row["Host"]}
    reports = (
        replace(report, log_reader=True) if _is_tool(report, tool_uuids) else report
        for report in named_reports | guessed_reports | idle_reports
        if report.key != key
    )
    return tuple(
        sorted(
            reports, key=lambda report: (report.key, report.server_uuid, report.server_id, report.guessed, report.idle)
        )
    )


def _split_active_and_idle(replica_rows: Rows, dump_thread_counts: Counter[str]) -> tuple[list[Row], list[Row]]:
    """Return the rows of the replicas that read the binary log, and the first few rows of those that only registered.

    One connection can register any number of replicas, even with the identity of a real one, but it reads the binary
    log only once.

    Args:
        replica_rows: Rows of `SHOW REPLICAS`.
        dump_thread_counts: The number of threads that send the binary log, by the server UUID of the replica.
    """
    registration_counts = Counter(map(_parse_uuid, replica_rows))
    active_rows = [
        row for row in replica_rows if registration_counts[_parse_uuid(row)] <= dump_thread_counts[_parse_uuid(row)]
    ]
    idle_rows = [
        row for row in replica_rows if registration_counts[_parse_uuid(row)] > dump_thread_counts[_parse_uuid(row)]
    ]
    return active_rows, sorted(idle_rows, key=lambda row: int(row["Port"] or 0))[:MAX_IDLE]


def _find_tool_uuids(replica_rows: Rows, dump_uuids: Rows) -> set[str]:
    """Return the UUIDs under which only tools have registered. Several tools may share the empty UUID."""
    tool_counts = Counter(str(row["uuid"] or "") for row in dump_uuids if int(row.get("is_tool") or 0))
    return {uuid for uuid, count in Counter(map(_parse_uuid, replica_rows)).items() if count <= tool_counts[uuid]}


def _is_tool(report: ReportedReplica, tool_uuids: set[str]) -> bool:
    return report.server_uuid in tool_uuids or (report.server_id == _GH_OST_SERVER_ID and not report.server_uuid)


def _parse_uuid(row: Row) -> str:
    # The name of the column depends on the MySQL version, and MariaDB has no such column.
    return str(row.get("Replica_UUID") or row.get("Slave_UUID") or "").lower()


def _parse_report(row: Row, host: str, *, guessed: bool, idle: bool = False) -> ReportedReplica:
    server_id = str(row.get("Server_Id") or row.get("Server_id") or 0)
    return ReportedReplica(
        InstanceKey.reported(host, _parse_port(row)), _parse_uuid(row), int(server_id), guessed=guessed, idle=idle
    )


def has_unnamed_replicas(replica_rows: Iterable[Row] | None) -> bool:
    """Return whether a replica reports no host, so that the dump threads must be read."""
    return any(not row["Host"] for row in replica_rows or ())


def _parse_port(row: Row) -> int:
    port = int(row["Port"] or 0)
    if port > _MAX_PORT:
        raise ValueError(f"{port} is not a port")
    return port or DEFAULT_PORT


def is_reported_as(probed: Instance, report: ReportedReplica) -> bool:
    """Return whether a server has the identity that its source reports for a replica."""
    if report.server_uuid:
        return report.server_uuid == probed.server_uuid
    return report.server_id != 0 and report.server_id == probed.server_id and bool(probed.sources)


def may_count_client_twice(previous: Instance, source: Instance) -> bool:
    """Return whether a reconnect could explain why a MySQL source counts more semi-sync clients than before."""
    # A replica that is counted twice gives at least 2 clients, so a rise from 0 to 1 needs no check.
    return source.flavor is Flavor.MYSQL and (source.semi_sync.clients or 0) > (previous.semi_sync.clients or 1)


def with_distinct_clients(source: Instance, dump_threads: Rows) -> Instance:
    """Return a source whose number of semi-sync clients counts each replica once.

    After a replica has reconnected, MySQL also counts its old dump thread for up to a second. A failover would take
    that for an unknown replica, which may have the last commits. The number only falls for threads that show the same
    server UUID, and never below the number of different clients. For example, 2 clients become 1 with the threads
    (a, a). They stay 2 with (a, a, x), and with (a) alone, because the other thread may be hidden.

    Args:
        dump_threads: Rows of `SELECT_SEMI_SYNC_CLIENTS`, which ran after the status was read.
    """
    uuids, clients = [str(row["uuid"] or "") for row in dump_threads], source.semi_sync.clients
    distinct_count = len(set(uuids) - {""}) + uuids.count("")
    if clients is None or distinct_count == len(uuids):
        return source
    count = min(clients, max(distinct_count, clients - (len(uuids) - distinct_count)))
    return altered(source, semi_sync=altered(source.semi_sync, clients=count))
