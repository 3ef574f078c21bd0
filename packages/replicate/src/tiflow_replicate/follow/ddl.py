"""Understands schema changes, and translates them for the target. No I/O."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Name
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import quote_table, show_table
from tiflow_replicate.rules import Destination
from tiflow_replicate.sql import Reader, Token, closing, render, split, tokenize

CONSTANT_TYPE = "VARCHAR(64) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL"

#: the beginnings of statements that change no table
_HARMLESS = (
    *("OPTIMIZE", "CHECK", "FLUSH", "GRANT", "REVOKE", "INSTALL", "UNINSTALL", "SET", "RESET"),
    *("ANALYZE TABLE", "ANALYZE TABLES"),  # ANALYZE UPDATE of MariaDB runs the update
)
#: the words after CREATE, ALTER, DROP and RENAME that begin something other than a table
_OTHER_OBJECTS = (
    *(
        "TEMPORARY",
        "VIEW",
        "TRIGGER",
        "PROCEDURE",
        "FUNCTION",
        "AGGREGATE",
        "PACKAGE",
        "LIBRARY",
        "EVENT",
        "SEQUENCE",
    ),
    *("DEFINER", "ALGORITHM", "SQL SECURITY", "JSON", "USER", "ROLE", "SERVER", "INSTANCE", "RESOURCE GROUP"),
    *("TABLESPACE", "UNDO", "LOGFILE", "REFERENCE SYSTEM"),
)
#: first words of the clauses that define something other than a column
_CONSTRAINTS = ("CONSTRAINT", "PRIMARY", "UNIQUE", "FOREIGN", "CHECK")
_INDEXES = ("INDEX", "KEY", "FULLTEXT", "SPATIAL", "VECTOR INDEX", "VECTOR KEY")
_NO_COLUMN = (*_CONSTRAINTS, *_INDEXES, "PARTITION", "PERIOD FOR", "SYSTEM VERSIONING")
_INDEX_CLAUSES = {
    "create index": tuple(f"ADD {word}" for word in (*_INDEXES, "UNIQUE")),
    "drop index": ("DROP INDEX", "DROP KEY"),
}
_HOW = ("ALGORITHM", "LOCK")
#: prefixes of the ALTER TABLE clauses that leave all rows unchanged; any other clause triggers a check
_KEEPING_VALUES = (
    *(phrase for phrases in _INDEX_CLAUSES.values() for phrase in phrases),
    *("RENAME INDEX", "RENAME KEY", "ALTER", "COMMENT", "AUTO_INCREMENT", "ADD PARTITION", *_HOW),
)
#: the ALTER TABLE clauses that add or remove rows without logging them
_MOVING_ROWS = ("EXCHANGE PARTITION", "IMPORT", "DISCARD", "CONVERT PARTITION", "CONVERT TABLE")


class NotFollowed(Exception):
    """A schema change that cannot be repeated in the target. The text says why."""


class Change(Struct, frozen=True, dict=True):
    """A statement of the source."""

    event: str  #: one of `config.SCHEMA_EVENTS`; "harmless": it changes no table; "unknown": it may change any
    tables: tuple[Name, ...] = ()  #: what it changes, in order; (schema, "") for a schema
    new_names: tuple[Name, ...] = ()  #: one for each table, if it renames them
    body: tuple[Token, ...] = ()  #: the tokens after the name; for an index, the clause of the equivalent ALTER TABLE
    flag: str = ""  #: OR REPLACE, IF NOT EXISTS or IGNORE
    like: Name | None = None  #: the model of CREATE TABLE … LIKE
    partners: tuple[Name, ...] = ()  #: the tables with which it exchanges partitions

    @property
    def removes_rows(self) -> bool:
        moves_rows = self.event == "alter table" and any(Reader(one).take(*_MOVING_ROWS) for one in split(self.body))
        return moves_rows or not {"truncate table", "drop table"}.isdisjoint(self.effects)

    @cached_property
    def effects(self) -> set[str]:
        """The events that filters match against. For example, a filter that keeps dropped tables keeps partitions."""
        effects = {self.event}
        if self.new_names:
            effects.add("rename table")
        if self.event == "drop database" or (self.event == "create table" and self.flag == "OR REPLACE"):
            effects.add("drop table")
        if self.event != "alter table":
            return effects
        clauses = [clause for clause in split(self.body) if not Reader(clause).take(*_HOW)]
        if Reader(self.body).pass_to("TRUNCATE PARTITION"):
            effects.add("truncate table")
        if Reader(self.body).pass_to("DROP PARTITION"):
            effects |= {"truncate table", "drop table"}
        for event, phrases in _INDEX_CLAUSES.items():
            if clauses and all(Reader(clause).take(*phrases) for clause in clauses):
                effects.add(event)
        return effects

    @property
    def keeps_values(self) -> bool:
        """Whether it is certain to leave the rows of its tables as they are."""
        if self.event in ("alter table", "create index", "drop index"):
            is_known = all(Reader(clause).take(*_KEEPING_VALUES) for clause in split(self.body))
            return is_known and not self.removes_rows and self.flag != "IGNORE"
        return self.event == "rename table"

    @property
    def remaining(self) -> set[Name]:
        """The tables that it names and that exist after it."""
        if self.event.endswith("database") or self.event == "drop table":
            return set()
        names = set() if self.new_names else set(self.tables + self.partners)
        for old, new in zip(self.tables, self.new_names, strict=False):
            names = names - {old} | {new}
        return names


def parse(tokens: Sequence[Token], schema: str) -> Change:
    """Return the meaning of a statement whose default schema is `schema`."""
    reader = Reader(tokens)
    if reader.take("SET STATEMENT"):
        reader.pass_to("FOR")
    try:
        return _parse(reader, schema)
    except (ValueError, IndexError):
        return Change("unknown")


def _parse(reader: Reader, schema: str) -> Change:
    if not reader.rest() or reader.take(*_HARMLESS):
        return Change("harmless")
    verb = reader.take("CREATE", "ALTER", "DROP", "RENAME", "TRUNCATE")
    flag = reader.take("OR REPLACE")
    reader.take("ONLINE")
    flag = reader.take("IGNORE") or flag
    if verb == "TRUNCATE":
        reader.take("TABLE")
        return Change("truncate table", (reader.table(schema),))
    index_kind = reader.take("UNIQUE", "FULLTEXT", "SPATIAL", "VECTOR")
    noun = verb and reader.take("TABLE", "TABLES", "DATABASE", "SCHEMA", "INDEX")
    condition = reader.take("IF NOT EXISTS", "IF EXISTS")
    if not noun:
        other = verb and reader.take(*_OTHER_OBJECTS)
        may_call_functions = other == "TEMPORARY" and reader.pass_to("SELECT")
        return Change("harmless" if other and not may_call_functions else "unknown")
    if noun in ("DATABASE", "SCHEMA"):
        if flag:
            return Change("drop database", ((reader.name(), ""),))  # the new schema is created with its first table
        unnamed = verb == "ALTER" and Reader(reader.rest()).take("DEFAULT", "CHARACTER", "CHARSET", "COLLATE", "READ")
        name = schema if unnamed else reader.name()
        return Change(f"{verb.lower()} database", ((name, ""),), body=tuple(reader.rest()))
    if noun == "INDEX":
        start = reader.at
        reader.pass_to("ON")
        index, table = reader.tokens[start : reader.at - 1], reader.table(schema)
        action = "ADD" if verb == "CREATE" else "DROP"
        words = f"{action} {index_kind} INDEX {condition}".split()
        end = Reader(rest := reader.rest())
        rest = rest[: end.at - 1] if _pass_outside(end, "ALGORITHM", "LOCK", "NOWAIT", "WAIT") else rest
        drop = [*tokenize("DROP INDEX IF EXISTS"), index[0], Token(",", ",")] if flag else []
        return Change(f"{verb.lower()} index", (table,), body=(*drop, *(Token(w, w) for w in words), *index, *rest))
    if verb == "DROP":
        return Change("drop table", tuple(Reader(part).table(schema) for part in split(reader.rest())))
    if verb == "RENAME":
        pairs = [_old_and_new(Reader(part), schema) for part in split(reader.rest())]
        return Change("rename table", tuple(old for old, _ in pairs), tuple(new for _, new in pairs))
    table = reader.table(schema)
    if reader.take("NOWAIT", "WAIT") == "WAIT":
        reader.at += 1  # its seconds
    body = tuple(reader.rest())
    if verb == "CREATE":
        like = reader.table(schema) if reader.take("LIKE", "( LIKE") else None
        return Change("create table", (table,), body=body, flag=flag or condition, like=like)
    clauses = [(clause, _new_name(clause, schema)) for clause in split(body)]
    new_names = tuple(name for _, name in clauses if name)[-1:]
    others = [token for clause, name in clauses if not name for token in (Token(",", ",", spaced=False), *clause)][1:]
    partner = Reader(others)
    partners = (partner.table(schema),) if _pass_outside(partner, "TABLE") else ()
    event = "alter table" if others or not new_names else "rename table"
    return Change(event, (table,), new_names, _unqualified(others, table), flag, partners=partners)


def _unqualified(tokens: Sequence[Token], table: Name) -> tuple[Token, ...]:
    """Remove the schema and the table in front of the names of columns, which MariaDB accepts."""
    reader, result = Reader(tokens), list[Token]()
    qualifiers = {name.lower() for name in table if not name.isdigit()}
    needs_space = False
    while reader.at < len(tokens):
        start, token = reader.at, tokens[reader.at]
        if reader.take("REFERENCES"):
            reader.table("")
            result += tokens[start : reader.at]
            continue
        reader.at += 1
        is_leading_dot = token.word == "." and token.spaced and not tokens[reader.at].text[0].isdigit()
        if is_leading_dot or (token.name.lower() in qualifiers and reader.take(".")):
            needs_space = True
        else:
            result.append(replace(token, spaced=token.spaced or needs_space))
            needs_space = False
    return tuple(result)


def _pass_outside(reader: Reader, *phrases: str) -> str:
    """Like `Reader.pass_to`, but only outside of parentheses."""
    while reader.at < len(reader.tokens):
        if found := reader.take(*phrases):
            return found
        reader.at = closing(reader.tokens, reader.at) + 1
    return ""


def _old_and_new(reader: Reader, schema: str) -> tuple[Name, Name]:
    old = reader.table(schema)
    reader.pass_to("TO")
    return old, reader.table(schema)


def _new_name(clause: Sequence[Token], schema: str) -> Name | None:
    reader = Reader(clause)
    if not reader.take("RENAME") or reader.take("COLUMN", "INDEX", "KEY"):
        return None
    reader.take("TO", "AS", "=")
    return reader.table(schema)


class Translator(Struct, frozen=True):
    """Translates the statements about one table."""

    table: Name
    destination_of: Callable[[Name], Destination]
    collations: Mapping[str, str] = {}  #: substitutes for the collations that the target lacks
    sees_cascades: Callable[[Name], bool] = lambda _: True  #: whether a table's cascades reach the target

    def create(self, change: Change, collation: str = "") -> str:
        """Return the CREATE TABLE for the target, with `collation` unless it names one. Raises NotFollowed."""
        body, destination = list(change.body), self.destination_of(self.table)
        if not body or body[0].word != "(":
            raise NotFollowed("it has no list of columns")
        end = closing(body, 0)
        if _pass_outside(Reader(body[end + 1 :]), "SELECT"):
            raise NotFollowed("its rows are not in the binary log, because its session had binlog_format = STATEMENT")
        _refuse_versioning(body)
        clauses = [self._clause([Token("ADD", "ADD"), *clause]) for clause in split(body[1:end])]
        parts = [render(clause[1:]) for clause in clauses if clause]
        parts += [f"{quote_name(name)} {CONSTANT_TYPE}" for name in destination.constants]
        if destination.constants:
            parts += self._inline_keys(split(body[1:end]))
        verb = "CREATE OR REPLACE" if change.flag == "OR REPLACE" else "CREATE"
        options = render(self.general(self._columns_in_parentheses(_for_innodb(body[end + 1 :]))))
        if collation and not _pass_outside(Reader(body[end + 1 :]), "CHARSET", "CHARACTER", "COLLATE"):
            options = f"COLLATE {collation} {options}"
        return f"{verb} TABLE {quote_table(destination.table)} ({', '.join(parts)}) {options}"

    def alter(self, change: Change) -> list[list[Token]]:
        """Return the clauses of the ALTER TABLE for the target; perhaps none. Raises NotFollowed."""
        if change.flag == "IGNORE":
            raise NotFollowed("ALTER IGNORE deletes rows that are not in the binary log")
        _refuse_versioning(change.body)
        clauses = []
        for clause in split(change.body):
            reader = Reader(clause)
            if reader.take(*_MOVING_ROWS):
                raise NotFollowed("it moves rows that are not in the binary log")
            if reader.take("ADD (", "ADD COLUMN ("):
                clauses += [[Token("ADD", "ADD"), *one] for one in split(reader.rest()[:-1])]
            elif not (reader.take(*_HOW) and len(clause) <= 3):  # the target chooses its own algorithm and locks
                clauses.append(clause)
        return [new for clause in clauses if (new := self._clause(clause))]

    def _clause(self, clause: list[Token]) -> list[Token]:
        """Translate a clause of ALTER TABLE. Return nothing if it is about an ignored column."""
        destination = self.destination_of(self.table)
        places = _column_places(clause)
        ignored = [destination.column(clause[at].name) is None for at in places]
        if any(ignored) != all(ignored) and places:
            raise NotFollowed("it renames a column from or to a name in ignore-columns")
        if any(ignored):
            return []
        if len(clause) > 2 and clause[-2].word == "AFTER" and places:
            clause = clause[:-2] if destination.column(clause[-1].name) is None else clause
            places += [len(clause) - 1] * (clause[-2].word == "AFTER")
        named = [_renamed(token, destination) if at in places else token for at, token in enumerate(clause)]
        named = self._with_shard_in_foreign_key(named) if places or _is_about_index(clause) else _for_innodb(named)
        try:
            named = self.general(self._columns_in_parentheses(named))
        except NotFollowed:
            if places or Reader(clause).pass_to("PRIMARY"):
                raise
            return []  # an index or constraint on an ignored column
        return self._with_constants(named, is_column=bool(places))

    def _columns_in_parentheses(self, tokens: list[Token]) -> list[Token]:
        """Rename the columns in lists and expressions, and the table and columns after REFERENCES."""
        destination, reader, depth = self.destination_of(self.table), Reader(tokens), 0
        result = []
        while reader.at < len(tokens):
            token = tokens[reader.at]
            reader.at += 1
            depth += (token.word == "(") - (token.word == ")")
            if token.word == "REFERENCES":
                destination = self.destination_of(reader.table(self.table[0]))
                result += [token, Token(quote_table(destination.table))]
                continue
            following = [one.word for one in tokens[reader.at : reader.at + 2]]
            is_call = token.word and following[:1] == ["("] and not following[-1].isdigit()  # name(10) is a prefix
            result.append(_renamed(token, destination) if depth and token.name and not is_call else token)
        return result

    def general(self, tokens: list[Token]) -> list[Token]:
        """Substitute collations."""
        result = []
        for at, token in enumerate(tokens):
            is_collation = any(one.word == "COLLATE" for one in tokens[max(0, at - 2) : at])
            other = is_collation and self.collations.get(token.text.strip("'\"`").lower())
            result.append(Token(other, spaced=token.spaced) if other else token)
        return result

    def _with_shard_in_foreign_key(self, clause: list[Token]) -> list[Token]:
        """Add the columns that name the shard to both sides, so that a cascade stays in its shard."""
        reader = Reader(clause)
        if not reader.pass_to("REFERENCES"):
            return clause
        own_end, parent = reader.at - 2, reader.table(self.table[0])
        if not self.sees_cascades(parent) and Reader(reader.rest()).pass_to("CASCADE", "SET NULL"):
            raise NotFollowed(
                f"the cascades from {show_table(parent)} are not logged, and the rules would change their effect"
            )
        if not (constants := self.destination_of(parent).constants):
            return clause
        if constants.items() - self.destination_of(self.table).constants.items() or clause[own_end].word != ")":
            raise NotFollowed(f"its foreign key does not say to which shard of {show_table(parent)} it refers")
        names, end = [Token(f", {quote_name(name)}", spaced=False) for name in constants], closing(clause, reader.at)
        return [*clause[:own_end], *names, *clause[own_end:end], *names, *clause[end:]]

    def _with_constants(self, clause: list[Token], *, is_column: bool) -> list[Token]:
        """Add the columns that name the shard to a unique key, since its values are unique only within the shard."""
        constants, reader = self.destination_of(self.table).constants, Reader(clause)
        if (
            not constants
            or clause[0].word == "DROP"
            or not _pass_outside(reader, "PRIMARY KEY", "UNIQUE KEY", "UNIQUE")
        ):
            return clause
        if is_column:  # `_inline_keys` adds it
            start = max(at for at in range(reader.at) if clause[at].word in ("PRIMARY", "UNIQUE"))
            return clause[:start] + clause[reader.at :]
        reader.pass_to("(")
        end = closing(clause, reader.at - 1)
        return [*clause[:end], *(Token(f", {quote_name(name)}", spaced=False) for name in constants), *clause[end:]]

    def _inline_keys(self, clauses: list[list[Token]]) -> list[str]:
        """Return the keys that are declared inside column definitions, as separate clauses."""
        destination = self.destination_of(self.table)
        keys = []
        for clause in clauses:
            if Reader(clause).take(*_NO_COLUMN):
                continue
            kind = _pass_outside(Reader(clause), "PRIMARY KEY", "UNIQUE")
            if kind and (name := destination.column(clause[0].name)):
                columns = ", ".join(map(quote_name, [name, *destination.constants]))
                keys.append(f"{kind} ({columns})")
        return keys


def _for_innodb(options: list[Token]) -> list[Token]:
    """Switch to InnoDB and drop other engines' options. Only InnoDB commits rows and positions together."""
    reader, result = Reader(options), list[Token]()
    while reader.at < len(options):
        start = reader.at
        if reader.take("STORAGE ENGINE =", "STORAGE ENGINE", "ENGINE =", "ENGINE"):
            result.append(Token("ENGINE = InnoDB"))
            reader.at += 1
        elif reader.take("PAGE_CHECKSUM =", "TRANSACTIONAL ="):
            reader.at += 1
        elif not reader.take("ROW_FORMAT = FIXED", "ROW_FORMAT = PAGE"):
            is_list = options[start].word == "(" and Reader(options[start + 1 :]).take("PARTITION", "SUBPARTITION")
            reader.at = (start if is_list else closing(options, start)) + 1
            result += options[start : reader.at]
    return result


def _renamed(token: Token, destination: Destination) -> Token:
    if (name := destination.column(token.name)) is None:
        raise NotFollowed(f"it needs the column {token.name}, which is in ignore-columns")
    return token if name == token.name else Token(quote_name(name), "", name, token.spaced)


def _is_about_index(clause: Sequence[Token]) -> bool:
    return bool(Reader(clause[1:]).take(*_CONSTRAINTS, *_INDEXES))


def _column_places(clause: Sequence[Token]) -> list[int]:
    """Return the indexes of the old and the new name of the column that a clause of ALTER TABLE is about."""
    reader = Reader(clause)
    verb = reader.take("ADD", "DROP", "MODIFY", "CHANGE", "ALTER", "RENAME")
    if not verb or (not reader.take("COLUMN") and reader.take(*_NO_COLUMN)):
        return []
    reader.take("IF NOT EXISTS", "IF EXISTS")
    places = {"CHANGE": [reader.at, reader.at + 1], "RENAME": [reader.at, reader.at + 2]}.get(verb, [reader.at])
    return [at for at in places if at < len(clause)]


def _refuse_versioning(tokens: Sequence[Token]) -> None:
    if Reader(tokens).pass_to("SYSTEM VERSIONING"):
        raise NotFollowed("tables with system versioning are not supported")


def turn_among_shards(clause: Sequence[Token]) -> Literal["first", "last"]:
    """Return whether a clause alters a merged table with the first shard or with the last one.

    Between the two, the table must accept the rows of both the old and the new definition. Raises NotFollowed.
    """
    names = {clause[at].name.lower() for at in _column_places(clause)}
    if len(names) > 1:
        raise NotFollowed("it renames a column of a merged table, while other shards have the old name")
    if Reader(clause).take("DROP PARTITION", "TRUNCATE PARTITION", "DROP PRIMARY"):
        raise NotFollowed("it would affect the rows of other shards")
    if names:
        # rows of a shard that lacks a new column need the default with which it is added
        changes_default = clause[0].word == "ALTER"
        return "last" if clause[0].word == "DROP" or changes_default else "first"
    return "last" if Reader(clause).take(*(f"ADD {word}" for word in _CONSTRAINTS)) else "first"


def renamed_columns(clauses: Sequence[Sequence[Token]]) -> dict[str, str]:
    """Map the old names of the columns in these ALTER TABLE clauses to their new names."""
    places = [(clause, at) for clause in clauses if (at := _column_places(clause))]
    return {clause[at[0]].name.lower(): clause[at[-1]].name.lower() for clause, at in places}


def database_options(body: Sequence[Token]) -> list[Token]:
    """Leave out READ ONLY, with which a user stops the writes to the source."""
    reader = Reader(body)
    if not reader.pass_to("READ ONLY"):
        return list(body)
    start = reader.at - 2
    reader.take("=")
    return [*body[:start], *database_options(body[reader.at + 1 :])]
