"""Reads the state and the configuration of replication channels, for MySQL 5.7 to 9 and MariaDB 10.5 to 11. Pure.

Decisions depend on numbers and states, not on message texts, which change between versions. Only two numbers have no
column, and are taken from a text here. With an unknown wording they are unknown, and a stopped IO thread stays stopped.
A full relay log shows only in the name of the IO thread's stage; it changes no decision, only the advice.

MySQL shows the configuration in tables whose columns depend on the version: columns that a row lacks are settings that
the server does not support. MariaDB shows it in `SHOW ALL SLAVES STATUS`, except `replicate_rewrite_db`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Any, Final

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.read_only import parse_switch
from services.shared.mysql.results import Row
from services.shared.topology.channel import (
    AFTER_OTHER_WORKER,
    ApplierWorker,
    BinlogPosition,
    ChannelSettings,
    ReplicationChannel,
    ReplicationFilters,
    ThreadState,
    TlsProfile,
)
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered

_SELECT_HEARTBEATS: Final = (
    "SELECT s.CHANNEL_NAME AS channel, c.HEARTBEAT_INTERVAL AS period, s.COUNT_RECEIVED_HEARTBEATS AS heartbeats,"
    " TIMESTAMPDIFF(MICROSECOND, GREATEST(s.LAST_HEARTBEAT_TIMESTAMP, s.LAST_QUEUED_TRANSACTION_END_QUEUE_TIMESTAMP,"
    " s.QUEUEING_TRANSACTION_START_QUEUE_TIMESTAMP), NOW(6)) AS age_us,"
    " s.LAST_HEARTBEAT_TIMESTAMP > s.LAST_QUEUED_TRANSACTION_END_QUEUE_TIMESTAMP AS idle,"
    " s.QUEUEING_TRANSACTION = '' AS whole"
    " FROM performance_schema.replication_connection_status s"
    " JOIN performance_schema.replication_connection_configuration c USING (CHANNEL_NAME)"
)
"""MySQL 8.0 and later: for each channel its heartbeat period in seconds, the number of received heartbeats, and the
microseconds since the last contact with the source: a heartbeat or a transaction, because a busy source sends no
heartbeats. NULL: none yet. `whole`: no transaction is being received, whose events would be a contact without a
time of their own. `idle`: a heartbeat has followed the last whole transaction."""
_COUNT_HEARTBEATS: Final = (
    "SELECT s.CHANNEL_NAME AS channel, c.HEARTBEAT_INTERVAL AS period, s.COUNT_RECEIVED_HEARTBEATS AS heartbeats,"
    " NULL AS age_us, 0 AS whole"
    " FROM performance_schema.replication_connection_status s"
    " JOIN performance_schema.replication_connection_configuration c USING (CHANNEL_NAME)"
)
"""MySQL 5.7 shows no times of transactions: `ContactTimes` determines the time of the last contact."""

MAX_TEXT: Final = 1024
"""Maximum number of characters that are kept of an error message."""

_MAX_UINT32: Final = 2**32 - 1
RESCUE_CHANNEL: Final = "primacy_rescue"
"""The temporary channel, and its user, with which a replica fetches transactions from an agent."""
_MAX_CHANNELS: Final = 256
_UUID_LENGTH: Final = 36
_CENTURY_S: Final = 100 * 365 * 86400
_IO_STATES: Final = {"yes": ThreadState.ON, "no": ThreadState.OFF, "connecting": ThreadState.CONNECTING}
_SQL_STATES: Final = {"yes": ThreadState.ON, "no": ThreadState.OFF}
_FAILED_ATTEMPT: Final = re.compile(r"(?:This was attempt|\sretries:) (\d{1,20})")
"""In a connection error of MySQL, since 8.0.33 and before."""
_MAX_ATTEMPTS: Final = re.compile(r"maximum-retries: (\d{1,20})")
"""In a connection error of MariaDB. The limit is a startup option that no variable shows."""


def reported_span(seconds: float) -> timedelta:
    """Return a span that a server reports, limited to a century: Python cannot add or double much larger ones."""
    return timedelta(0, min(max(seconds, 0), _CENTURY_S))


def select_heartbeats(dialect: Dialect) -> str:
    """Return MySQL's statement for the time of each channel's last contact with its source."""
    return _SELECT_HEARTBEATS if dialect.names_transactions else _COUNT_HEARTBEATS


def channels_from_rows(rows: Sequence[Row]) -> tuple[ReplicationChannel, ...]:
    """Return the channels from `SHOW REPLICA STATUS`, `SHOW SLAVE STATUS` or `SHOW ALL SLAVES STATUS`, by name.

    Channels without a source (reset or never configured) and those of group replication, which have no endpoint, are
    left out. So is the channel of a rescue: its source is not a server.

    Raises:
        ValueError: A value is impossible, or there are more channels than a server can have.
    """
    if len(rows) > _MAX_CHANNELS:
        raise ValueError(f"more than {_MAX_CHANNELS} replication channels")
    channels = (_channel(row) for row in rows if _renamed(row, "Source_Host") and _number(_renamed(row, "Source_Port")))
    others = (channel for channel in channels if channel.name != RESCUE_CHANNEL)
    return tuple(sorted(others, key=lambda channel: channel.name))


def rescue_channel_from_rows(rows: Sequence[Row]) -> ReplicationChannel | None:
    """Return the channel that `channels_from_rows` leaves out; None = the server has none."""
    return next((channel for channel in map(_channel, rows) if channel.name == RESCUE_CHANNEL), None)


def with_heartbeats(
    channels: Iterable[ReplicationChannel], rows: Iterable[Row], now: datetime
) -> tuple[ReplicationChannel, ...]:
    """Return the channels with the times from `select_heartbeats`.

    Args:
        channels: Result of `channels_from_rows`.
        rows: Rows of `select_heartbeats`, read right after.
        now: Local wall-clock time of the reading. Ages are computed on the server, so its clock does not matter.
    """
    by_channel = {str(row["channel"]): row for row in rows}
    return tuple(_with_heartbeat(channel, by_channel.get(channel.name), now) for channel in channels)


class ContactTimes:
    """Derives when each channel last had contact with its source from counters: MariaDB and MySQL 5.7 report no times.

    If a heartbeat counter or a position changed between two readings, the contact counts as made at the second one;
    earlier contacts count as made at the first reading. So an age is never overstated, and a source that was already
    hung when this process started is detected, too.
    """

    def __init__(self) -> None:
        self._counters: dict[str, tuple[object, ...]] = {}
        self._heard: dict[str, datetime] = {}

    def note(self, channels: Sequence[ReplicationChannel], now: datetime) -> tuple[ReplicationChannel, ...]:
        """Return the channels as just read, each with the time of its last contact; `now` is the local wall clock."""
        for channel in channels:
            counters = (channel.received_heartbeat_count, channel.read_position, channel.received_gtid_set)
            if self._counters.get(channel.name) != counters:
                self._heard[channel.name] = now
            self._counters[channel.name] = counters
        return tuple(self._with_last_heartbeat(channel, now) for channel in channels)

    def _with_last_heartbeat(self, channel: ReplicationChannel, now: datetime) -> ReplicationChannel:
        heard = self._heard[channel.name]
        return altered(channel, last_heartbeat_time=heard, heartbeat_age=max(now - heard, timedelta()))


def _with_heartbeat(channel: ReplicationChannel, row: Row | None, now: datetime) -> ReplicationChannel:
    if row is None:
        return channel
    period, count = row["period"], row.get("heartbeats")
    # TIMESTAMPDIFF returns NULL for a zero date.
    age = None if row["age_us"] is None else reported_span(int(row["age_us"]) / 1_000_000)
    is_whole = _number(row.get("whole")) == 1
    return altered(
        channel,
        last_heartbeat_time=None if age is None else now - age,
        heartbeat_age=age,
        heartbeat_period=None if period is None else reported_span(float(period)),
        received_heartbeat_count=None if count is None else int(count),
        between_transactions=is_whole,
        idle_time=now - age if age is not None and is_whole and _number(row.get("idle")) == 1 else None,
    )


def _channel(row: Row) -> ReplicationChannel:
    using_gtid = _text(row.get("Using_Gtid"))
    io_state = _IO_STATES.get(_text(_renamed(row, "Replica_IO_Running")).lower(), ThreadState.UNKNOWN)
    io_error = _text(row.get("Last_IO_Error"))[:MAX_TEXT]
    lag = _renamed(row, "Seconds_Behind_Source")
    return ReplicationChannel(
        name=str(row.get("Channel_Name") or row.get("Connection_name") or ""),
        source=InstanceKey.reported(_text(_renamed(row, "Source_Host")), _number(_renamed(row, "Source_Port"))),
        source_uuid=_text(_renamed(row, "Source_UUID")).lower()[:_UUID_LENGTH],
        source_server_id=_number(row.get("Master_Server_Id")) if using_gtid else 0,
        never_started=_has_never_started(row),
        used_up_attempts=io_state is ThreadState.OFF and _is_last_attempt(io_error, row),
        retry_period=_retry_period(io_error, row) if io_state is ThreadState.OFF else None,
        runs_until=_runs_until(row),
        is_relay_log_full="relay log space" in _text(_renamed(row, "Replica_IO_State")),
        io_state=io_state,
        sql_state=_SQL_STATES.get(_text(_renamed(row, "Replica_SQL_Running")).lower(), ThreadState.UNKNOWN),
        io_errno=_number(row.get("Last_IO_Errno")),
        io_error=io_error,
        sql_errno=_number(row.get("Last_SQL_Errno")),
        sql_error=_text(row.get("Last_SQL_Error"))[:MAX_TEXT],
        sql_delay=reported_span(_number(row.get("SQL_Delay"))),
        gtid_positioning=_number(row.get("Auto_Position")) == 1 or using_gtid.lower() not in ("", "no"),
        using_gtid=using_gtid,
        heartbeat_period=_period(row.get("Slave_heartbeat_period")),
        tls=_text(_renamed(row, "Source_SSL_Allowed")).lower() == "yes",
        lag=None if lag is None else reported_span(int(lag)),
        remaining_delay=_period(row.get("SQL_Remaining_Delay")),
        received_gtid_set=_without_space(row.get("Retrieved_Gtid_Set") or row.get("Gtid_IO_Pos")),
        read_position=_position(_renamed(row, "Source_Log_File"), _renamed(row, "Read_Source_Log_Pos")),
        executed_position=_position(_renamed(row, "Relay_Source_Log_File"), _renamed(row, "Exec_Source_Log_Pos")),
        received_heartbeat_count=_count(row.get("Slave_received_heartbeats")),
    )


def _has_never_started(row: Row) -> bool:
    """The server ID of the source is not stored, so it is 0 until the first connection of this process."""
    threads = (_text(_renamed(row, f"Replica_{thread}_Running")).lower() for thread in ("IO", "SQL"))
    if any(thread != "no" for thread in threads) or (server_id := _renamed(row, "Source_Server_Id")) is None:
        return False
    return not any(map(_number, (server_id, row.get("Last_IO_Errno"), row.get("Last_SQL_Errno"))))


def _runs_until(row: Row) -> bool:
    """MySQL sets `SQL_AFTER_MTS_GAPS` by itself, in the recovery of a relay log."""
    has_condition = _text(row.get("Until_Condition")).upper() not in ("", "NONE", "SQL_AFTER_MTS_GAPS")
    return has_condition and _text(_renamed(row, "Replica_SQL_Running")).lower() == "yes"


def _is_last_attempt(io_error: str, row: Row) -> bool:
    attempt, limit = _FAILED_ATTEMPT.search(io_error), _count(_renamed(row, "Source_Retry_Count"))
    return attempt is not None and limit is not None and 0 < limit <= int(attempt[1])  # 0 means no limit.


def _retry_period(io_error: str, row: Row) -> timedelta | None:
    limit, interval_s = _MAX_ATTEMPTS.search(io_error), _count(row.get("Connect_Retry"))
    return reported_span(int(limit[1]) * interval_s) if limit and int(limit[1]) and interval_s else None


def _renamed(row: Row, name: str) -> Any:
    """Return a column by its current name, or by the name before MySQL 8.0.22, which MariaDB still uses."""
    return row[name] if name in row else row.get(name.replace("Source", "Master").replace("Replica", "Slave"))


def _text(value: object) -> str:
    return "" if value is None else str(value)


def _without_space(value: object) -> str:
    return "".join(_text(value).split())


def _number(value: object) -> int:
    """Return a port or an error number, 0 = none; raise `ValueError` if it is too large to be valid."""
    if type(value) is int and 0 <= value <= _MAX_UINT32:  # Nearly always.
        return value
    text = _text(value)
    number = int(text) if text.isdecimal() else 0
    if number > _MAX_UINT32:
        raise ValueError(f"{text} is too large for a port or an error number")
    return number


def _count(value: object) -> int | None:
    text = _text(value)
    return int(text) if text.isdecimal() else None


def _period(value: object) -> timedelta | None:
    text = _text(value)
    return reported_span(float(text)) if text else None


def _position(file: object, position: object) -> BinlogPosition | None:
    return BinlogPosition(name, _count(position) or 0) if (name := _text(file)) else None


SELECT_CONNECTIONS: Final = "SELECT * FROM performance_schema.replication_connection_configuration"
SELECT_APPLIERS: Final = "SELECT * FROM performance_schema.replication_applier_configuration"
"""MySQL: one row per channel."""
_SELECT_FILTERS: Final = (
    "SELECT CHANNEL_NAME, FILTER_NAME, FILTER_RULE FROM performance_schema.replication_applier_filters"
)

_LISTS: Final = {
    "REPLICATE_DO_DB": "do_databases",
    "REPLICATE_IGNORE_DB": "ignore_databases",
    "REPLICATE_DO_TABLE": "do_tables",
    "REPLICATE_IGNORE_TABLE": "ignore_tables",
    "REPLICATE_WILD_DO_TABLE": "wild_do_tables",
    "REPLICATE_WILD_IGNORE_TABLE": "wild_ignore_tables",
    "REPLICATE_REWRITE_DB": "rewrite_databases",
}
"""Kinds of filters as MySQL names them. The columns of both flavors' status have the same names in another case."""
_REWRITES: Final = re.compile(r"\(([^,]*,[^,]*)\)(?:,|\Z)")


def select_filters(dialect: Dialect) -> str:
    """Return the statement for MySQL's filters: one row per channel and kind, or else the channel status."""
    return _SELECT_FILTERS if dialect.shows_filters else dialect.show_replication_status


def with_mysql_settings(
    channels: Iterable[ReplicationChannel],
    connections: Iterable[Row],
    appliers: Iterable[Row],
    filters: Iterable[Row],
) -> tuple[ReplicationChannel, ...]:
    """Return MySQL's channels with their settings and heartbeat periods; a channel without rows is unchanged.

    Args:
        channels: Channels from the replication status.
        connections: Rows of `SELECT_CONNECTIONS`.
        appliers: Rows of `SELECT_APPLIERS`.
        filters: Rows of `select_filters`.
    """
    by_connection = {str(row["CHANNEL_NAME"]): row for row in connections}
    by_applier = {str(row["CHANNEL_NAME"]): row for row in appliers}
    rules = list(filters)
    return tuple(
        _with_rows(
            channel, by_connection[channel.name], by_applier.get(channel.name, {}), _filters(channel.name, rules)
        )
        if channel.name in by_connection
        else channel
        for channel in channels
    )


def with_status_settings(channels: Iterable[ReplicationChannel], rows: Iterable[Row]) -> tuple[ReplicationChannel, ...]:
    """Return channels with the settings in their status: all of MariaDB's, and some of MySQL's. The others stay."""
    by_name = {str(row.get("Connection_name") or row.get("Channel_Name") or ""): row for row in rows}
    return tuple(
        replace(channel, settings=_status_settings(channel.settings or ChannelSettings(), by_name[channel.name]))
        if channel.name in by_name
        else channel
        for channel in channels
    )


def _with_rows(
    channel: ReplicationChannel, connection: Row, applier: Row, filters: ReplicationFilters
) -> ReplicationChannel:
    settings = ChannelSettings(
        user=_text(connection.get("USER")),
        connect_retry=_seconds(connection.get("CONNECTION_RETRY_INTERVAL")),
        retry_count=_whole(connection.get("CONNECTION_RETRY_COUNT")),
        tls_profile=_mysql_tls(connection),
        compression_algorithms=_text(connection.get("COMPRESSION_ALGORITHM")),
        zstd_level=_whole(connection.get("ZSTD_COMPRESSION_LEVEL")),
        filters=filters,
        bind=_text(connection.get("NETWORK_INTERFACE")),
        network_namespace=_text(connection.get("NETWORK_NAMESPACE")),
        public_key_path=_text(connection.get("PUBLIC_KEY_PATH")),
        get_public_key=parse_switch(connection.get("GET_PUBLIC_KEY")),
        privilege_checks_user=_text(applier.get("PRIVILEGE_CHECKS_USER")),
        require_row_format=parse_switch(applier.get("REQUIRE_ROW_FORMAT")),
        require_primary_key_check=_text(applier.get("REQUIRE_TABLE_PRIMARY_KEY_CHECK")),
        gtid_only=parse_switch(connection.get("GTID_ONLY")),
        source_auto_failover=parse_switch(connection.get("SOURCE_CONNECTION_AUTO_FAILOVER")),
        assign_gtids=_assigned(applier),
    )
    delay, period = applier.get("DESIRED_DELAY"), connection.get("HEARTBEAT_INTERVAL")
    return replace(
        channel,
        settings=settings,
        sql_delay=channel.sql_delay if delay is None else reported_span(int(delay)),
        heartbeat_period=channel.heartbeat_period if period is None else reported_span(float(period)),
    )


def _mysql_tls(row: Row) -> TlsProfile:
    suites = row.get("TLS_CIPHERSUITES")
    return TlsProfile(
        ca_file=_text(row.get("SSL_CA_FILE")),
        ca_path=_text(row.get("SSL_CA_PATH")),
        certificate_file=_text(row.get("SSL_CERTIFICATE")),
        key_file=_text(row.get("SSL_KEY")),
        ciphers=_text(row.get("SSL_CIPHER")),
        crl_file=_text(row.get("SSL_CRL_FILE")),
        crl_path=_text(row.get("SSL_CRL_PATH")),
        versions=_text(row.get("TLS_VERSION")),
        cipher_suites=None if suites is None else _text(suites),
        verify_server_certificate=bool(parse_switch(row.get("SSL_VERIFY_SERVER_CERTIFICATE"))),
    )


def _assigned(row: Row) -> str:
    kind = _text(row.get("ASSIGN_GTIDS_TO_ANONYMOUS_TRANSACTIONS_TYPE"))
    return _text(row.get("ASSIGN_GTIDS_TO_ANONYMOUS_TRANSACTIONS_VALUE")) if kind == "UUID" else kind


def _filters(channel: str, rows: Sequence[Row]) -> ReplicationFilters:
    status = next((row for row in rows if row.get("Channel_Name") == channel), None)
    if status is not None:
        return ReplicationFilters(**_filter_lists(status))  # type: ignore[arg-type]  # Names and tuples of names.
    lists = {
        _LISTS[str(row["FILTER_NAME"])]: _rules(str(row["FILTER_NAME"]), _text(row["FILTER_RULE"]))
        for row in rows
        if str(row.get("CHANNEL_NAME")) == channel and str(row["FILTER_NAME"]) in _LISTS
    }
    return ReplicationFilters(**lists)  # type: ignore[arg-type]  # Names and tuples of names.


def _filter_lists(row: Row) -> dict[str, tuple[str, ...]]:
    """Return the filters in a row of the channel status."""
    columns = {name.lower(): value for name, value in row.items()}
    return {field: _rules(kind, _text(columns.get(kind.lower()))) for kind, field in _LISTS.items()}


def _rules(kind: str, text: str) -> tuple[str, ...]:
    """Split a list that the server has joined with commas; it quotes no name, and spaces belong to the names.

    A name with a comma therefore gives fragments: see `ReplicationFilters.ambiguous_rules`.
    """
    if kind == "REPLICATE_REWRITE_DB" and text and not _REWRITES.sub("", text):
        return tuple(pair.replace(",", "->") for pair in _REWRITES.findall(text))
    return tuple(filter(None, text.split(",")))


def _status_settings(known: ChannelSettings, row: Row) -> ChannelSettings:
    columns = {name.lower().replace("source_", "master_"): value for name, value in row.items()}
    filters = ReplicationFilters(
        **_filter_lists(row),
        do_domain_ids=_ids(columns.get("replicate_do_domain_ids")),
        ignore_domain_ids=_ids(columns.get("replicate_ignore_domain_ids")),
        ignore_server_ids=_ids(columns.get("replicate_ignore_server_ids")),
    )
    tls = replace(
        known.tls_profile or TlsProfile(),
        ca_file=_text(columns.get("master_ssl_ca_file")),
        ca_path=_text(columns.get("master_ssl_ca_path")),
        certificate_file=_text(columns.get("master_ssl_cert")),
        key_file=_text(columns.get("master_ssl_key")),
        ciphers=_text(columns.get("master_ssl_cipher")),
        crl_file=_text(columns.get("master_ssl_crl")),
        crl_path=_text(columns.get("master_ssl_crlpath")),
        verify_server_certificate=bool(parse_switch(columns.get("master_ssl_verify_server_cert"))),
    )
    return replace(
        known,
        user=_text(columns.get("master_user")),
        connect_retry=_seconds(columns.get("connect_retry")),
        retry_count=_whole(columns.get("master_retry_count", known.retry_count)),
        tls_profile=tls,
        filters=filters,
        parallel_mode=_text(columns.get("parallel_mode")),
    )


def _whole(value: Any) -> int | None:
    return None if value is None else int(value)


def _seconds(value: Any) -> timedelta | None:
    return None if value is None else reported_span(int(value))


def _ids(value: object) -> tuple[int, ...]:
    return tuple(int(part) for part in re.split(r"[,\s]+", _text(value)) if part.isdecimal())


SELECT_FAILED_WORKERS: Final = (
    "SELECT CHANNEL_NAME AS channel, WORKER_ID AS worker, LAST_ERROR_NUMBER AS number, LAST_ERROR_MESSAGE AS text"
    " FROM performance_schema.replication_applier_status_by_worker WHERE LAST_ERROR_NUMBER <> 0"
)


def with_failed_workers(
    channels: Iterable[ReplicationChannel], rows: Iterable[Mapping[str, Any]]
) -> tuple[ReplicationChannel, ...]:
    """Return the channels with the failed workers from the rows of `SELECT_FAILED_WORKERS`."""
    workers: dict[str, list[ApplierWorker]] = {}
    for row in rows:
        worker = ApplierWorker(int(row["worker"]), int(row["number"]), str(row["text"])[:MAX_TEXT])
        workers.setdefault(str(row["channel"]), []).append(worker)
    return tuple(_with_first_cause(channel, workers.get(channel.name, [])) for channel in channels)


def _with_first_cause(channel: ReplicationChannel, workers: Iterable[ApplierWorker]) -> ReplicationChannel:
    """Return a channel whose error, and whose first failed worker, show the cause of its stop.

    Example: worker 2 fails with a duplicate key (1062). Workers 1 and 3 wait to commit after it, and then fail with
    3030 on tables that have no fault. The status of the channel shows the error of any of the three.
    """
    failed = tuple(sorted(workers, key=lambda worker: (worker.error_number in AFTER_OTHER_WORKER, worker.worker_id)))
    if failed and channel.sql_errno in AFTER_OTHER_WORKER:
        channel = altered(channel, sql_errno=failed[0].error_number, sql_error=failed[0].error)
    return altered(channel, failed_workers=failed)
