"""Decides which tables a statement may have changed that was logged as text instead of as rows."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.rules import SYSTEM_SCHEMAS
from tiflow_replicate.sql import Reader, Token
from tiflow_replicate.state import Table

_MODIFIERS = ("LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "QUICK", "IGNORE", "INTO")


def tables_at_risk(catalog: Catalog, tokens: Sequence[Token], schema: str) -> tuple[list[Table], list[Table]]:
    """Return the tables that a statement has probably changed, and all tables that it may have changed.

    It may reach a table that it does not name through a view, a trigger or a function.
    """
    words = {token.name.lower() for token in tokens}
    followed = catalog.followed()
    near = [table for table in followed if table.name[0].lower() in {schema.lower(), *words}]
    written = _written_table(tokens, schema)
    if written is None or catalog.rules.wants(written):
        named = [table for table in near if table.name[1].lower() in words]
        return named or near, near or followed
    if written[0].lower() in SYSTEM_SCHEMAS:
        return [], []
    # Tools such as pt-table-checksum read the replicated tables, but write only to their own.
    where = "WHERE {}_SCHEMA = %s AND {} = %s"
    source = catalog.source
    kind = source.value(
        "SELECT TABLE_TYPE FROM information_schema.TABLES " + where.format("TABLE", "TABLE_NAME"), *written
    )
    triggers = "SELECT 1 FROM information_schema.TRIGGERS " + where.format("EVENT_OBJECT", "EVENT_OBJECT_TABLE")
    called = [first.name for first, second in pairwise(tokens) if first.name and second.word == "("]
    functions = "SELECT 1 FROM information_schema.ROUTINES WHERE ROUTINE_NAME IN %s"
    if kind == "VIEW" or source.rows(triggers, *written) or (called and source.rows(functions, sorted(set(called)))):
        return [], followed
    return [], [] if kind else near


def _written_table(tokens: Sequence[Token], schema: str) -> Name | None:
    """Return the table of an INSERT, REPLACE, UPDATE or DELETE that has only one."""
    reader = Reader(tokens)
    verb = reader.take("INSERT", "REPLACE", "UPDATE", "DELETE")
    while reader.take(*_MODIFIERS):
        pass
    if not verb or (verb == "DELETE" and not reader.take("FROM")):
        return None
    with suppress(ValueError):
        table = reader.table(schema)
        if verb in ("INSERT", "REPLACE") or not reader.rest() or reader.take("SET", "WHERE", "ORDER", "LIMIT"):
            return table
    return None
