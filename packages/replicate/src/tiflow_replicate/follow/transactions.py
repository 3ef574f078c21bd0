"""The transaction that a follower is reading, with its savepoints, and the XA transactions that are prepared."""

from msgspec import Struct, json
from msgspec.structs import replace

from tiflow_replicate.binlog.events import Name, Row, Rows
from tiflow_replicate.follow.changes import Shape
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import State

ROW_CHARS = 200  #: a fixed cost added per row, to account for processing time


class Transaction:
    """A transaction's unwritten changes. The changes of an XA transaction have no shapes yet."""

    def __init__(self, id_: str) -> None:
        self.id = id_
        self.changes: list[tuple[Shape, Rows]] = []
        self.chars = 0
        #: the tables of the changes that `take` has returned; a rollback cannot take these back
        self.taken: set[Name] = set()
        self.xa: Prepared | None = None
        self._savepoints: dict[str, int] = {}

    def add(self, shape: Shape | None, rows: Rows) -> None:
        if self.xa is not None:
            self.xa.changes.append(rows)
        elif shape is not None:
            self.changes.append((shape, rows))
        for before, after in rows.changes:
            self.chars += ROW_CHARS + sum(map(len, before or ())) + sum(map(len, after or ()))

    def take(self) -> list[tuple[Shape, Rows]]:
        """Remove the changes so far, since a transaction may be larger than the memory. Return those to write."""
        changes, self.changes, self.chars, self._savepoints = self.changes, [], 0, {}
        self.taken.update(rows.table for _, rows in changes)
        if self.xa is not None:
            self.xa.give_up()
        return changes

    def save(self, savepoint: str) -> None:
        self._savepoints[savepoint] = len(self.changes if self.xa is None else self.xa.changes)

    def roll_back(self, savepoint: str | None) -> set[Name]:
        """Drop the changes after a savepoint, or all. Return the tables for which it is too late."""
        count = self._savepoints.get(savepoint or "")
        if not all(map(str.isascii, self._savepoints)):  # the server may treat e and é as the same name
            count = None
        too_late = set() if count is not None else set(self.taken)
        if savepoint is not None and count is None:  # it was set before `take`, or its place is unknown
            too_late.update(rows.table for _, rows in self.changes)
            if self.xa is not None:
                self.xa.give_up()
        changes = self.changes if self.xa is None else self.xa.changes
        del changes[count or 0 :]
        return too_late


class Prepared(Struct):
    """An XA transaction. A source logs its rows when it is prepared, but shows them only when it is committed."""

    changes: list[Rows] = []
    missed: set[Name] = set()  #: the tables whose changes are not among `changes`

    def give_up(self) -> None:
        self.missed.update(rows.table for rows in self.changes)
        self.changes = []

    def hide_ignored_columns(self, rules: Rules) -> None:
        """Remove the values of ignored columns, because the state is stored in the target, which must not see
        them."""
        for index, rows in enumerate(self.changes):
            conditions = repr(rules.expressions(rows.table)).lower()
            hidden = {name for name in rules.destination(rows.table).ignored if name not in conditions}
            is_hidden = [name.lower() in hidden for name in rows.columns]
            if any(is_hidden):
                changes = [
                    (_without(before, is_hidden), _without(after, is_hidden)) for before, after in rows.changes
                ]
                self.changes[index] = replace(rows, changes=changes)

    def store(self, state: State, source: str, xid: str) -> None:
        text = json.encode(self).decode()
        if not state.fits(2 * text):  # it is escaped
            self.give_up()
            text = json.encode(self).decode()
        state.run("REPLACE INTO prepared VALUES (%s, %s, %s)", source, xid, text)


def _without(row: Row | None, is_hidden: list[bool]) -> Row | None:
    return row and tuple("NULL" if hide else value for value, hide in zip(row, is_hidden, strict=True))


def miss_in_prepared(state: State, source: str, names: set[Name]) -> None:
    """Note that the prepared transactions may lack changes of these tables, since they had other rules then."""
    for xid, text in state.rows("SELECT xid, changes FROM prepared WHERE source = %s", source):
        prepared = json.decode(text, type=Prepared)
        prepared.missed |= names
        prepared.store(state, source, xid)


def load_prepared(state: State, source: str, xid: str) -> Prepared | None:
    """Return a transaction; None: it was prepared before the follower began."""
    text = state.value("SELECT changes FROM prepared WHERE source = %s AND xid = %s", source, xid)
    return None if text is None else json.decode(text, type=Prepared)


def delete_prepared(state: State, source: str, xid: str) -> None:
    state.run("DELETE FROM prepared WHERE source = %s AND xid = %s", source, xid)
