"""Stores the changelog of findings with SQLAlchemy Core. Blocking: use `ChangelogStore` from one thread."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import SQLAlchemyError

from services.analysis.core.changelog import MAX_CHANGES, RETENTION, FindingChange, Found, NotWritten, Past, Unwritten
from services.shared.runtime.clock import from_wall_us, to_wall_us
from services.shared.runtime.sql_store import open_store, reason_of, unusable
from services.shared.topology.findings import FindingKind
from services.shared.topology.key import InstanceKey

METADATA: Final = sa.MetaData()
CHANGES: Final = sa.Table(
    "analysis_change",
    METADATA,
    sa.Column("number", sa.BigInteger, primary_key=True, autoincrement=False),
    sa.Column("host", sa.String(255), nullable=False),
    sa.Column("port", sa.Integer, nullable=False),
    sa.Column("cluster_id", sa.String(36), nullable=False),
    sa.Column("kind_before", sa.String(100), nullable=False),
    sa.Column("kind_after", sa.String(100), nullable=False),
    sa.Column("change_time_us", sa.BigInteger, nullable=False, index=True),
    sa.Column("lasted_us", sa.BigInteger, nullable=False),
)
LAST: Final = sa.Table(
    "analysis_last",
    METADATA,
    sa.Column("host", sa.String(255), primary_key=True),
    sa.Column("port", sa.Integer, primary_key=True, autoincrement=False),
    sa.Column("kind", sa.String(100), nullable=False),
    sa.Column("since_us", sa.BigInteger, nullable=False),
)
VERSION_TABLE: Final = "analysis_version"
SCHEMA_VERSION: Final = "0001"
"""Newest revision in `migrations/versions`."""


class ChangelogStore:
    """The changelog in an SQL database."""

    def __init__(self, engine: sa.Engine) -> None:
        self._engine = engine

    @classmethod
    def open(cls, url: str) -> ChangelogStore:
        """Connect and migrate the schema to the newest version.

        Raises:
            StoreUnusable: The file or server does not exist, is damaged or locked, or denies access.
        """
        return cls(open_store(url, METADATA, Path(__file__).parent / "migrations", VERSION_TABLE, SCHEMA_VERSION))

    def load(self) -> Past:
        """Return the stored changelog; if it is too long, only the newest changes."""
        newest = sa.select(CHANGES).order_by(CHANGES.c.number.desc()).limit(MAX_CHANGES)
        try:
            with self._engine.connect() as connection:
                changes = connection.execute(newest).all()
                last = connection.execute(sa.select(LAST)).all()
        except (SQLAlchemyError, OSError) as error:
            raise unusable(str(self._engine.url), error) from None
        return Past(tuple(_changes(reversed(changes))), dict(_last_findings(last)))

    def write(self, news: Unwritten, now: datetime) -> None:
        try:
            with self._engine.begin() as connection:
                if news.changes:
                    numbers = [change.number for change in news.changes]
                    connection.execute(sa.delete(CHANGES).where(CHANGES.c.number.in_(numbers)))
                    connection.execute(sa.insert(CHANGES), [_change_row(change) for change in news.changes])
                    oldest = to_wall_us(now - RETENTION)
                    connection.execute(sa.delete(CHANGES).where(CHANGES.c.change_time_us < oldest))
                for key in news.last:
                    connection.execute(sa.delete(LAST).where(LAST.c.host == key.host, LAST.c.port == key.port))
                rows = [_last_finding_row(key, last) for key, last in news.last.items() if last is not None]
                if rows:
                    connection.execute(sa.insert(LAST), rows)
        except (SQLAlchemyError, OSError) as error:
            raise NotWritten(reason_of(error)) from None

    def close(self) -> None:
        self._engine.dispose()


def _changes(rows: Any) -> Iterator[FindingChange]:
    """Yield changes; skip those of a kind that this version does not know."""
    for row in rows:
        before, after = _kind(row.kind_before), _kind(row.kind_after)
        if before is not None and after is not None:
            key = InstanceKey(row.host, row.port)
            lasted = timedelta(microseconds=row.lasted_us)
            change_time = from_wall_us(row.change_time_us)
            yield FindingChange(row.number, key, row.cluster_id, before, after, change_time, lasted)


def _last_findings(rows: Any) -> Iterator[tuple[InstanceKey, Found]]:
    for row in rows:
        kind = _kind(row.kind)
        if kind is not None:
            yield InstanceKey(row.host, row.port), Found(kind, from_wall_us(row.since_us))


def _change_row(change: FindingChange) -> dict[str, object]:
    return {
        "number": change.number,
        "host": change.instance.host,
        "port": change.instance.port,
        "cluster_id": change.cluster_id,
        "kind_before": change.before.name,
        "kind_after": change.after.name,
        "change_time_us": to_wall_us(change.time),
        "lasted_us": change.lasted // timedelta(microseconds=1),
    }


def _last_finding_row(key: InstanceKey, last: Found) -> dict[str, object]:
    since_us = to_wall_us(last.since)
    return {"host": key.host, "port": key.port, "kind": last.kind.name, "since_us": since_us}


def _kind(name: str) -> FindingKind | None:
    return FindingKind.__members__.get(name)
