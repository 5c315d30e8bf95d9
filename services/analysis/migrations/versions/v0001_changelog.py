"""Tables for the changes of findings, and for the last finding of each instance."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "analysis_change",
        sa.Column("number", sa.BigInteger, primary_key=True, autoincrement=False),
        sa.Column("host", sa.String(255), nullable=False),
        sa.Column("port", sa.Integer, nullable=False),
        sa.Column("cluster_id", sa.String(36), nullable=False),
        sa.Column("kind_before", sa.String(100), nullable=False),
        sa.Column("kind_after", sa.String(100), nullable=False),
        sa.Column("change_time_us", sa.BigInteger, nullable=False, index=True),
        sa.Column("lasted_us", sa.BigInteger, nullable=False),
    )
    op.create_table(
        "analysis_last",
        sa.Column("host", sa.String(255), primary_key=True),
        sa.Column("port", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("kind", sa.String(100), nullable=False),
        sa.Column("since_us", sa.BigInteger, nullable=False),
    )


def downgrade() -> None:
    op.drop_table("analysis_last")
    op.drop_table("analysis_change")
