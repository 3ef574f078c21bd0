"""Add what lists show of an ended job, and room for archives of any size. Releases with 0003 ignore both."""

import sqlalchemy as sa
from alembic import op

from tiflow.meta.migrations.helpers import BYTES, add_column, drop_column

revision = "0004"
down_revision = "0003"


def upgrade() -> None:
    add_column("jobs", sa.Column("info", BYTES, nullable=True))
    op.create_table(  # last: see `schema.COMPATIBLE`
        "job_archive_parts",
        sa.Column("uid", sa.BigInteger, primary_key=True, autoincrement=False),
        sa.Column("part", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("body", BYTES, nullable=False),
        if_not_exists=True,
    )


def downgrade() -> None:
    op.drop_table("job_archive_parts", if_exists=True)
    drop_column("jobs", "info")
