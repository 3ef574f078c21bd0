"""Skips changes by the values of their rows. The target evaluates the expressions, which are SQL."""

from collections.abc import Sequence

from msgspec.structs import replace

from tiflow_replicate.binlog.events import Action, Row, Rows
from tiflow_replicate.columns import quote_name
from tiflow_replicate.config import ExpressionFilter
from tiflow_replicate.database import Blocked, Database, SqlError, quote_table, show_table
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.rules import Rules
from tiflow_replicate.sql import tokenize

ROWS_PER_QUERY = 200
_CASTS = {"date": "DATE", "datetime": "DATETIME(6)", "timestamp": "DATETIME(6)", "time": "TIME(6)", "json": "JSON"}


def without_skipped(batch: list[tuple[Shape, Rows]], rules: Rules, target: Database) -> list[tuple[Shape, Rows]]:
    """Return the batch without the changes that an expression skips. Raises Blocked if one cannot be evaluated."""
    if not rules.expression_filters:
        return batch
    groups: dict[tuple[Shape, Action], list[int]] = {}
    for index, (shape, rows) in enumerate(batch):
        groups.setdefault((shape, rows.action), []).append(index)
    result = list(batch)
    for (shape, action), indexes in groups.items():
        columns = batch[indexes[0]][1].columns
        changes = [change for index in indexes for change in batch[index][1].changes]
        skipped: set[int] = set()
        for rule in rules.expressions(shape.mapping.source):
            found = [
                _matching(target, shape, columns, expression, [change[side] or () for change in changes])
                for side, expression in _conditions(rule, action)
                if expression
            ]
            skipped |= set.intersection(*found) if found else set()
        start = 0
        for index in indexes if skipped else ():
            rows = batch[index][1]
            kept = [change for at, change in enumerate(rows.changes, start) if at not in skipped]
            result[index] = shape, replace(rows, changes=kept)
            start += len(rows.changes)
    return result


def _conditions(rule: ExpressionFilter, action: Action) -> list[tuple[int, str]]:
    """Return the expressions that must all hold, each with the row it tests: 0 before the change, 1 after."""
    if action == "update":
        return [(0, rule.update_old_value_expr), (1, rule.update_new_value_expr)]
    return [(1, rule.insert_value_expr)] if action == "insert" else [(0, rule.delete_value_expr)]


def _matching(target: Database, shape: Shape, columns: Sequence[str], expression: str, rows: list[Row]) -> set[int]:
    """Return the indexes of the rows for which the expression holds."""
    mapping, named = shape.mapping, {token.name.lower() for token in tokenize(expression)}
    in_target = {origin: mapping.target.columns[name] for name, origin in mapping.origins.items()}
    used = [(at, name, in_target.get(name.lower())) for at, name in enumerate(columns) if name.lower() in named]
    # the first part of the union has no rows, and gives the columns the collations of the target
    typed = []
    for _, name, column in used:
        value = quote_name(column.name) if column else "NULL"
        typed.append(f"{value} AS {quote_name(name)}")
    head = f"SELECT {', '.join(['0 AS tiflow_row', *typed])} FROM {quote_table(mapping.target.name)} WHERE FALSE"
    forms = [(at, f"CAST({{}} AS {_CASTS[c.type]})" if c and c.type in _CASTS else "{}") for at, _, c in used]
    found: set[int] = set()
    for start in range(0, len(rows), ROWS_PER_QUERY):
        parts = [
            "SELECT " + ",".join([str(index), *(form.format(row[at]) for at, form in forms)])
            for index, row in enumerate(rows[start : start + ROWS_PER_QUERY], start)
        ]
        try:
            query = f"SELECT tiflow_row FROM ({' UNION ALL '.join([head, *parts])}) AS t WHERE ({expression}\n)"
            found.update(int(index) for (index,) in target.rows(query))
        except SqlError as error:
            if error.is_temporary:
                raise
            raise Blocked(
                f"the expression {expression!r} cannot be evaluated for {show_table(mapping.source)}: {error.text}. "
                "Correct it in the job file, and run `tiflow job update <job> FILE`.",
                table=mapping.source,
            ) from None
    return found
