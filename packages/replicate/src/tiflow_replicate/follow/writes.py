"""Decides which tables may have been changed by a statement that was logged as text instead of as rows."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.follow.catalog import Catalog
from tiflow_replicate.grants import Grants
from tiflow_replicate.rules import SYSTEM_SCHEMAS
from tiflow_replicate.sql import Reader, Token
from tiflow_replicate.state import Table

_MODIFIERS = ("LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "QUICK", "IGNORE", "INTO", "IF NOT EXISTS")


def tables_at_risk(catalog: Catalog, tokens: Sequence[Token], schema: str) -> tuple[list[Table], list[Table]]:
    """Return the tables whose changes by a statement are lost, and other tables that deserve a check.

    A statement may reach any table through a view, a trigger or a function. It concerns only the table that it
    names if the source shows that none of these is involved.
    """
    words = {token.name.lower() for token in tokens}
    followed = catalog.followed()
    if tokens[0].word == "REPAIR":
        return [], [table for table in followed if table.name[1].lower() in words]
    written = _written_table(tokens, schema)
    if written is None:
        return followed, []
    if written[0].lower() in SYSTEM_SCHEMAS:
        return [], []
    source, where = catalog.source, "WHERE {}_SCHEMA = %s AND {} = %s"
    kind = source.value(
        f"SELECT TABLE_TYPE FROM information_schema.TABLES {where.format('TABLE', 'TABLE_NAME')}", *written
    )
    triggers = "SELECT 1 FROM information_schema.TRIGGERS " + where.format("EVENT_OBJECT", "EVENT_OBJECT_TABLE")
    called = {first.name for first, second in pairwise(tokens) if first.name and second.word == "("}
    functions = "SELECT 1 FROM information_schema.ROUTINES WHERE ROUTINE_TYPE = 'FUNCTION' AND ROUTINE_NAME IN %s"
    if kind == "VIEW" or source.rows(triggers, *written) or source.rows(functions, ["", *called]):
        return followed, []
    if catalog.rules.wants(written):
        may_have_triggers = kind and Grants(source).missing("TRIGGER", written[0])
        if may_have_triggers:
            return followed, []
        own = [table for table in followed if table.name == written]
        return own, [] if kind else followed  # it is temporary, or was dropped since
    # Tools such as pt-table-checksum read the replicated tables, but write only to their own.
    near = [table for table in followed if table.name[0].lower() in {schema.lower(), *words}]
    return [], [] if kind else near


def _written_table(tokens: Sequence[Token], schema: str) -> Name | None:
    """Return the table that a statement writes to, if there is only one."""
    reader = Reader(tokens)
    verb = reader.take("INSERT", "REPLACE", "UPDATE", "DELETE", "CREATE TEMPORARY TABLE")
    while reader.take(*_MODIFIERS):
        pass
    if not verb or (verb == "DELETE" and not reader.take("FROM")):
        return None
    with suppress(ValueError):
        table = reader.table(schema)
        if verb not in ("UPDATE", "DELETE") or not reader.rest() or reader.take("SET", "WHERE", "ORDER", "LIMIT"):
            return table
    return None
