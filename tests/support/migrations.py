"""Compares the Alembic migrations of a service with the tables from which it creates a new store."""

from pathlib import Path
from types import ModuleType

import sqlalchemy as sa
from alembic import command
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.migration import MigrationContext
from alembic.script import ScriptDirectory


def assert_migrations_match(service: ModuleType, tables: sa.MetaData, version_table: str, newest: str) -> None:
    """Check that the migrations end at the revision `newest`, with exactly these tables."""
    config = Config()
    config.set_main_option("script_location", str(Path(service.__path__[0]) / "migrations"))
    assert ScriptDirectory.from_config(config).get_heads() == [newest]
    engine = sa.create_engine("sqlite://")
    with engine.begin() as connection:
        config.attributes["connection"] = connection
        command.upgrade(config, "head")
        context = MigrationContext.configure(connection, opts={"version_table": version_table})
        differences = compare_metadata(context, tables)
    engine.dispose()
    assert differences == []
