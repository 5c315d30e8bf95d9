"""Schema migrations of a member's database, run at startup."""

import logging
from pathlib import Path
from typing import Final

import sqlalchemy as sa

# Lazy: without Alembic, startup is 200 ms faster and needs some MB less.
lazy from alembic import command
lazy from alembic.config import Config
lazy from alembic.util import CommandError

from services.consensus.ports import StoreRefused
from services.consensus.store.tables import metadata
from services.shared.runtime.sql_store import create_schema

NEWEST: Final = "0001"
"""The schema revision of this version; the last one in `versions/`."""


def upgrade(connection: sa.Connection) -> None:
    """Upgrade the database to `NEWEST` in the caller's transaction; raise `StoreRefused` for an unknown revision."""
    revision = revision_of(connection)
    if revision is None:
        create_schema(connection, metadata, "alembic_version", NEWEST)
    if revision in (None, NEWEST):
        return
    logging.getLogger("alembic").setLevel(logging.WARNING)

    config = Config()
    config.set_main_option("script_location", str(Path(__file__).parent))
    config.attributes["connection"] = connection
    try:
        command.upgrade(config, NEWEST)
    except CommandError as error:
        raise StoreRefused(f"the database has a schema revision that this version does not know: {error}") from error


def revision_of(connection: sa.Connection) -> str | None:
    """Return the revision of a database; None = it was never migrated."""
    if not sa.inspect(connection).has_table("alembic_version"):
        return None
    revision: str | None = connection.scalar(sa.text("SELECT version_num FROM alembic_version"))
    return revision
