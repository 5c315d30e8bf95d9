"""The table for the history of instances."""

import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"


def upgrade() -> None:
    """Create the table."""
    op.create_table(
        "discovery_history",
        sa.Column("number", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True, autoincrement=True),
        sa.Column("event_us", sa.BigInteger, nullable=False),
        sa.Column("host", sa.String(255), nullable=False),
        sa.Column("port", sa.Integer, nullable=False),
        sa.Column("kind", sa.String(30), nullable=False),
        sa.Column("cluster_id", sa.String(36), nullable=False),
        sa.Column("event", sa.LargeBinary(2**24 - 1), nullable=False),
        sa.Column("state", sa.LargeBinary(2**24 - 1), nullable=True),
    )
    op.create_index("discovery_history_instance", "discovery_history", ["host", "port", "event_us"])
    op.create_index("discovery_history_time", "discovery_history", ["event_us"])


def downgrade() -> None:
    """Drop the table."""
    op.drop_table("discovery_history")
