"""Create all tables."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql

revision = "1"
down_revision = None

BYTES = sa.LargeBinary().with_variant(mysql.MEDIUMBLOB(), "mysql", "mariadb")


def upgrade(op: Operations) -> None:
    op.create_table(
        "projection",
        _key("id", sa.SmallInteger()),
        _column("cluster_id", _name(128)),
        _column("origin", _name(128)),
        _column("history", _name(128)),
        _column("term", sa.BigInteger()),
        _column("revision", sa.BigInteger()),
        _column("archived", sa.BigInteger()),
        _column("writes", sa.BigInteger()),
        _column("next_fence", sa.BigInteger()),
        if_not_exists=True,
    )
    op.create_table(
        "jobs",
        _key("uid", sa.BigInteger().with_variant(sa.Integer(), "sqlite")),
        _column("id", _name(257)),
        _column("project", _name(128)),
        _column("state", _name(32)),
        _column("type", _name(32)),
        _column("priority", sa.Integer()),
        _column("total", sa.BigInteger()),
        _column("succeeded", sa.BigInteger()),
        _column("failed", sa.BigInteger()),
        _column("canceled", sa.BigInteger()),
        _column("submitted_at_ms", sa.BigInteger()),
        _column("started_at_ms", sa.BigInteger()),
        _column("ended_at_ms", sa.BigInteger()),
        _column("kept_until_ms", sa.BigInteger()),
        _column("code", _name(32)),
        _column("checksum", sa.BigInteger()),
        _column("change", sa.BigInteger()),
        _column("archived_bytes", sa.BigInteger()),
        sa.Column("info", BYTES, nullable=True),
        if_not_exists=True,
    )
    for column in ("id", "state", "code", "checksum"):
        _create_index(op, "jobs", column)
    op.create_table(
        "job_code",
        _key("digest", _name(32)),
        _column("project", _name(128)),
        _column("blobs", BYTES),
        _column("body", BYTES),
        if_not_exists=True,
    )
    op.create_table(
        "receipts",
        _key("client", _name(32)),
        _column("check_at_ms", sa.BigInteger()),
        _column("body", BYTES),
        if_not_exists=True,
    )
    _create_index(op, "receipts", "check_at_ms")
    op.create_table(
        "job_archives",
        _key("uid", sa.BigInteger()),
        _key("part", sa.Integer()),
        _column("body", BYTES),
        if_not_exists=True,
    )


def _key(name: str, kind: sa.types.TypeEngine[Any]) -> sa.Column[Any]:
    return sa.Column(name, kind, primary_key=True, autoincrement=False)


def _column(name: str, kind: sa.types.TypeEngine[Any]) -> sa.Column[Any]:
    return sa.Column(name, kind, nullable=False)


def _name(length: int) -> sa.types.TypeEngine[str]:
    exact = mysql.VARCHAR(length, charset="ascii", collation="ascii_bin")
    return sa.String(length).with_variant(exact, "mysql", "mariadb")


def _create_index(op: Operations, table: str, column: str) -> None:
    """Create an index unless it exists. MySQL, unlike MariaDB, has no CREATE INDEX IF NOT EXISTS."""
    name = f"ix_{table}_{column}"
    if not op.get_context().as_sql and sa.inspect(op.get_bind()).has_index(table, name):
        return
    op.create_index(name, table, [column])
