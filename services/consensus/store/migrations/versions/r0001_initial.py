"""All tables of the first release.

Some databases commit after each CREATE TABLE, so a first start may be interrupted between two tables: only those that
are missing are created.

Revision ID: 0001
"""

from alembic import op

from services.consensus.store.tables import metadata

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade() -> None:
    metadata.create_all(op.get_bind())


def downgrade() -> None:
    """Drop the tables, which deletes the member's store."""
    metadata.drop_all(op.get_bind())
