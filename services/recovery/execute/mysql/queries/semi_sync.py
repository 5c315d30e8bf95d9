"""The settings of semi-sync, and the commits that wait for it."""

from collections.abc import Mapping
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.session import (
    CommitWaits,
)
from services.shared.mysql import commit_waits
from services.shared.mysql.commit_waits import committed_position
from services.shared.mysql.read_only import (
    parse_switch,
)
from services.shared.mysql.replication_status import (
    reported_span,
)
from services.shared.mysql.results import Row
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync, WaitCause

SEMI_SYNC_VARIABLES: Final = "SHOW GLOBAL VARIABLES LIKE 'rpl\\_semi\\_sync\\_%'"
SEMI_SYNC_STATUS: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name LIKE 'Rpl_semi_sync_%' OR Variable_name LIKE 'Binlog_snap%'"
)


def read_semi_sync(session: SqlSession, instance: Instance) -> Instance:
    """Read the semi-synchronous settings and status of an instance; its priority stays as known.

    A replica acknowledges if the setting is on and its IO thread has adopted it.
    """
    variables, states = session.query(SEMI_SYNC_VARIABLES, SEMI_SYNC_STATUS)
    words = {_new_word(row): str(row["Value"]) for row in (*variables, *states)}
    if not variables:
        return replace(instance, semi_sync=SemiSync(priority=instance.semi_sync.priority))
    timeout_ms = _number(words, "source_timeout")
    enabled, taken_over = (parse_switch(words.get(f"replica_{name}")) for name in ("enabled", "status"))
    semi_sync = replace(
        instance.semi_sync,
        source_enabled=parse_switch(words.get("source_enabled")),
        source_status=parse_switch(words.get("source_status")),
        replica_status=taken_over,
        replica_enabled=enabled and (taken_over or not instance.replicating),
        wait_for_replica_count=1 if session.dialect.mariadb else _number(words, "source_wait_for_replica_count"),
        timeout=None if timeout_ms is None else reported_span(timeout_ms / 1000),
        wait_point=words.get("source_wait_point", ""),
        waits_without_replicas=parse_switch(words.get("source_wait_no_replica")),
        clients=_number(words, "source_clients"),
        unacknowledged_count=_number(words, "source_no_tx"),
        committed_position=committed_position(words) if session.dialect.mariadb else None,
    )
    return replace(instance, semi_sync=semi_sync)


def _new_word(row: Row) -> str:
    name = str(row["Variable_name"]).lower().removeprefix("rpl_semi_sync_")
    return name.replace("master_", "source_").replace("slave", "replica")


def _number(words: Mapping[str, str], name: str) -> int | None:
    return int(words[name]) if name in words else None


def count_commit_waits(session: SqlSession) -> CommitWaits:
    status = {_new_word(row): str(row["Value"]) for row in session.query(SEMI_SYNC_STATUS)[0]}
    names = "yes_tx", "no_tx", "tx_waits", "tx_wait_time"
    acknowledged, unacknowledged, waits, wait_us = (_number(status, f"source_{name}") or 0 for name in names)
    return CommitWaits(acknowledged, unacknowledged, waits, timedelta(microseconds=wait_us))


def has_waiting_commits(session: SqlSession) -> bool:
    return any(
        _new_word(row) == "source_wait_sessions" and int(row["Value"]) for row in session.query(SEMI_SYNC_STATUS)[0]
    )


def waiting_statements(session: SqlSession) -> set[int]:
    select = "SELECT QUERY_ID AS id FROM information_schema.processlist WHERE STATE LIKE 'Waiting for semi-sync ACK%'"
    return {int(row["id"]) for row in session.query(select)[0]}


def wait_cause(session: SqlSession) -> WaitCause | None:
    (sessions,) = session.query(commit_waits.select_sessions(session.dialect))
    return commit_waits.wait_cause(session.dialect.flavor, sessions, log_locked=True)
