"""Columns of tables, and SQL expressions with which a server turns their values into literals and checksums.

All SQL here is for sessions with utf8mb4, the time zone UTC and backslash escapes.
"""

import re
from collections.abc import Sequence
from typing import Any, Self

from msgspec import Struct

#: The columns of a table in their order, as rows for `Column.of`. Parameters: schema and table.
COLUMNS_SQL = """
    SELECT COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, IFNULL(NULLIF(CHARACTER_SET_NAME, 'binary'), ''), IS_NULLABLE = 'YES',
        IFNULL(COLLATION_NAME, ''), COLUMN_DEFAULT, IFNULL(GENERATION_EXPRESSION, ''), UPPER(IFNULL(EXTRA, ''))
    FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = %s AND TABLE_NAME = %s ORDER BY ORDINAL_POSITION
"""
UTF8 = frozenset({"utf8", "utf8mb3", "utf8mb4"})
EXACT_NUMBERS = frozenset({"tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "year"})
FLOATS = frozenset({"float", "double"})

#: the types whose text needs quotes but no escapes, with their implicit defaults
_PLAIN = {
    "date": "0000-00-00",
    "time": "00:00:00",
    "datetime": "0000-00-00 00:00:00",
    "timestamp": "0000-00-00 00:00:00",
    "uuid": "00000000-0000-0000-0000-000000000000",
    "inet4": "0.0.0.0",
    "inet6": "::",
}
_MEMBER = re.compile(r"'(?:[^']|'')*'")
_SIZES = re.compile(r"\w+(?:\((\d+)(?:,(\d+))?\))?")
_OLD_UTF8 = re.compile(r"^utf8(?=_|$)")


class Column(Struct, frozen=True):
    """A column as information_schema describes it."""

    name: str
    type: str  #: in lower case, for example "int"
    full_type: str  #: for example "int(10) unsigned"
    charset: str  #: "": it is not text
    nullable: bool
    generated: bool
    has_default: bool  #: whether an INSERT may omit it
    collation: str = ""
    #: As the server prints it. MariaDB quotes strings and prints NULL as "NULL", and MySQL does neither.
    default: str | None = None
    expression: str = ""  #: a generated column's expression, as the server prints it
    stored: bool = False  #: whether it is generated and STORED
    auto_increment: bool = False

    @classmethod
    def of(cls, row: Sequence[Any]) -> Self:
        """Return the column for a row of `COLUMNS_SQL`."""
        name, kind, full_type, charset, nullable, collation, default, expression, extra = row
        auto_increment = "AUTO_INCREMENT" in extra
        return cls(
            name=name,
            type=kind.lower(),
            full_type=full_type,
            charset=_OLD_UTF8.sub("utf8mb3", charset),
            nullable=bool(nullable),
            generated=bool(expression),
            has_default=bool(default is not None or nullable or expression or auto_increment),
            collation=_OLD_UTF8.sub("utf8mb3", collation),
            default=default,
            expression=expression,
            stored="STORED" in extra or "PERSISTENT" in extra,
            auto_increment=auto_increment,
        )


def sizes(column: Column) -> tuple[int, int]:
    """Return the numbers after the name of the type, for example (8, 2) for decimal(8,2). A missing number is 0."""
    first, second = _SIZES.findall(column.full_type)[0]
    return int(first or 0), int(second or 0)


def members(column: Column) -> list[str]:
    """Return the literals of the members of an ENUM or SET."""
    return _MEMBER.findall(column.full_type)


def is_numbered(column: Column) -> bool:
    """Return whether values are written as numbers: a BIT, or a SET whose text would hide its empty member."""
    return column.type == "bit" or (column.type == "set" and "''" in members(column))


def quote_name(name: str) -> str:
    """Return the name of a schema, table or column in backticks."""
    return "`" + name.replace("`", "``") + "`"


def quote_text(text: str) -> str:
    """Return a string literal."""
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'").replace("\0", "\\0") + "'"


def literal_sql(column: Column) -> str:
    """Return an expression that formats a column's value as a literal that stores exactly that value.

    Its result is NULL only if the literal is larger than max_allowed_packet. The invalid empty value of an
    ENUM can be stored only without strict mode. For JSON, see `marked_literal_sql`.
    """
    name = quote_name(column.name)
    if column.type in EXACT_NUMBERS:
        return f"IFNULL({_number_text(name)}, 'NULL')"
    if is_numbered(column):
        return f"IFNULL({_number_text(f'CAST({name} AS UNSIGNED)')}, 'NULL')"
    if column.type in FLOATS:
        # -0 keeps its sign only with an exponent.
        return f"IFNULL(IF({name} = 0, CONCAT({name} * 1e0, 'e0'), {_float_text(column)}), 'NULL')"
    if column.type in _PLAIN:
        return f"IFNULL(CONCAT('''', {name}, ''''), 'NULL')"
    if column.charset in UTF8 or column.type == "json":
        literal = f"QUOTE(CONVERT({name} USING utf8mb4))"
    else:
        # Not converted, because some characters do not survive a round trip through Unicode.
        prefix = f"_{column.charset} " if column.charset else ""
        literal = f"IF({name} IS NULL, 'NULL', CONCAT('{prefix}X''', HEX(CAST({name} AS BINARY)), ''''))"
    if column.type == "enum" and "''" in members(column):
        return f"IF({name} + 0 = 0, '0', {literal})"  # the invalid value, which has the same name as that member
    return literal


def marked_literal_sql(column: Column) -> str:
    """Like `literal_sql`, but the JSON of MySQL is its text between two NUL characters, which no literal contains.

    Pass the result to `binlog.json.finish_literals`. Only then do all numbers in JSON keep their digits.
    """
    if column.type == "json":
        return f"IFNULL(CONCAT('\\0', CONVERT({quote_name(column.name)} USING utf8mb4), '\\0'), 'NULL')"
    return literal_sql(column)


def _number_text(number: str) -> str:
    # GROUP_CONCAT silently cuts a text to the length that the server expects, which is too short for some numbers.
    return f"CAST({number} AS CHAR(80) CHARSET utf8mb4)"


def _float_text(column: Column) -> str:
    name = quote_name(column.name)
    if column.type == "double" and "(" not in column.full_type:
        return _number_text(name)
    # Other columns print too few digits. A product is a DOUBLE, but MySQL rounds it to 22 characters with the sign.
    return f"CONCAT(IF({name} < 0, '-', ''), {_number_text(f'ABS({name} * 1e0)')})"


def can_order(column: Column) -> bool:
    """Return whether `column > literal` agrees with the order of an index on the column."""
    return column.type not in ("enum", "set")  # sorted by number, but compared by name


def digest_sql(columns: Sequence[Column]) -> str:
    """Return an expression for the CRC32 of a row.

    The result depends on the values and not on their types. It is the same in all exact numeric types, in FLOAT and
    DOUBLE, in all types with a date, in every TIME, in all types and character sets of text, and in all binary types.

    Aggregate it with SUM. With BIT_XOR, values that have changed places between two rows can cancel out.
    """
    parts = ", ".join(f"IFNULL({_digest_part(column)}, 'N')" for column in columns)
    return f"CRC32(CONCAT_WS(',', {parts}))"


def _digest_part(column: Column) -> str:
    """Return an expression for a short ASCII text without commas."""
    name = quote_name(column.name)
    if column.type == "decimal" and sizes(column)[1]:
        return _without_trailing_zeros(f"{name} + 0")
    if column.type in EXACT_NUMBERS:
        return f"{name} + 0"  # without ZEROFILL
    if is_numbered(column):
        return f"CAST({name} AS UNSIGNED)"
    if column.type in FLOATS:
        # Servers print these differently, so use an exponent and an exact mantissa. 0.999 keeps POW in range.
        exponent = f"FLOOR(LOG2(ABS({name})) * 0.999)"
        mantissa = f"CAST({name} / POW(2, {exponent}) * POW(2, 56) AS SIGNED)"
        return f"IF({name} = 0, '0', CONCAT({mantissa}, 'p', {exponent}))"
    if column.type == "date":
        return f"CONCAT({name}, ' 00:00:00')"
    if column.type in ("time", "datetime", "timestamp"):
        text = f"CONCAT({name})"
        return _without_trailing_zeros(text) if sizes(column)[0] else text
    if column.charset or column.type in ("json", "uuid", "inet4", "inet6"):
        return f"CRC32(CONVERT({name} USING utf8mb4))"
    return f"CRC32({name})"


def _without_trailing_zeros(text: str) -> str:
    """Return an expression that shortens 1.50 to 1.5 and 10.00 to 10. The text must contain a point."""
    return f"TRIM(TRAILING '.' FROM TRIM(TRAILING '0' FROM {text}))"


def blank(column: Column) -> str:
    """Return the literal of the value that ADD COLUMN … NOT NULL without a default gives the existing rows."""
    if column.type in EXACT_NUMBERS | FLOATS | {"bit"}:
        return "0"
    if column.type in _PLAIN:
        return quote_text(_PLAIN[column.type])
    if column.type == "enum":
        first = members(column)[0]
        return "1" if "?" in first else first  # information_schema shows ? for characters of four bytes
    if column.type == "binary":
        return f"X'{'00' * sizes(column)[0]}'"
    return "'null'" if column.type == "json" else "''"
