"""Compares a chunk of the target with its sources by checksums, and repairs it, while both change.

A row counts as different only if it stays the same in the source while the follower catches up and the target is
read, several times in a row. A row that changes meanwhile is written by the follower, with all its columns.
"""

from collections.abc import Sequence
from functools import partial
from typing import TypeAlias

from msgspec import json

from tiflow_replicate.binlog.events import Row
from tiflow_replicate.chunks.copying import collision, siblings
from tiflow_replicate.chunks.ranges import Shard, Side, TooLarge, rows_of
from tiflow_replicate.chunks.servers import Servers
from tiflow_replicate.config import Config
from tiflow_replicate.database import Again, SqlError, quote_table, rejected_row, show_table
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import Chunk, State, as_json
from tiflow_replicate.tables import KEYS_PER_STATEMENT, show_key

ROUNDS = 4
ROWS_MAX = 50_000  #: that are compared one by one
EXAMPLES = 10  #: keys for each table

Digests: TypeAlias = dict[Row, str]  #: the checksum of each row, by its key


def begin_check(config: Config, state: State, *, repair: bool, only_new: bool = False) -> int:
    """Add the chunks of a check, and return its number. Raises ValueError if it cannot begin now.

    With `only_new`, it covers the tables that were copied since the last check.
    """
    rules = {source.source_id: Rules(config, source) for source in config.mysql_instances}
    with state.transaction():
        number = state.value("SELECT check_number FROM job FOR UPDATE") + 1
        if state.open_tables("check"):
            raise ValueError(f"check {number - 1} is running; wait for its end")
        if state.is_discovering() or state.open_tables("copy"):
            raise ValueError("the copy is not complete; wait for its end")
        state.run("UPDATE job SET check_number = %s, check_repairs = %s", number, repair)
        state.run("DELETE FROM checks")
        sizes = dict(state.rows("SELECT id, IF(rows_copied, rows_copied, rows_estimated) FROM `tables`"))
        groups: dict[object, list[int]] = {}
        tables = {table.id: table for table in state.tables()}
        for table in tables.values():
            constants = rules[table.source].destination(table.name).constants
            groups.setdefault((table.target, *sorted(constants.items())), []).append(table.id)
        new = {row[0] for row in state.rows("SELECT id FROM `tables` WHERE unchecked")}
        state.run("UPDATE `tables` SET unchecked = FALSE WHERE id IN %s", [0, *new])
        for ids in groups.values():
            if only_new and new.isdisjoint(ids):
                continue
            first = tables[ids[0]]
            constants = rules[first.source].destination(first.name).constants
            name = " ".join([show_table(first.target), *(f"({key} = {text})" for key, text in constants.items())])
            is_filtered = any(rules[tables[one].source].skips_rows(tables[one].name) for one in ids)
            state.run(
                "INSERT INTO checks (table_id, name, skipped, rows_estimated, examples) "
                "VALUES (%s, %s, %s, %s, '[]')",
                *(first.id, name[:300], "filters skip changes of its rows" * is_filtered),
                0 if is_filtered else sum(sizes.get(one, 0) for one in ids),
            )
            if not is_filtered:
                state.add_chunk(first.id, first.source, "check")
    return int(number)


def check_chunk(servers: Servers, shard: Shard, chunk: Chunk) -> int:
    """Check a chunk in the open transaction, and return its number of rows. Raises Again, Blocked and TooLarge."""
    comparison, state = _Comparison(servers, shard), servers.state
    rows, differences = comparison.compare(chunk)
    repairs = differences and state.value("SELECT check_repairs FROM job")
    repaired = comparison.repair(differences) if repairs else 0
    examples = json.decode(
        state.value("SELECT examples FROM checks WHERE table_id = %s FOR UPDATE", chunk.table_id) or "[]"
    )
    examples += [f"{show_key(shard.identity, key)}: {kind}" for key, kind in list(differences.items())[:EXAMPLES]]
    state.run(
        "UPDATE checks SET rows_checked = rows_checked + %s, different = different + %s, repaired = repaired + %s, "
        "examples = %s WHERE table_id = %s",
        *(rows, len(differences), repaired, as_json(examples[:EXAMPLES]), chunk.table_id),
    )
    return rows


class _Comparison:
    def __init__(self, servers: Servers, first: Shard) -> None:
        self._servers, self._first, self._key = servers, first, first.identity
        self._shards = siblings(servers, first)
        self._target = Side(servers.target, first.table.target, first.mapping.target.columns, first.only)
        #: the columns that all shards have; generated ones follow from them
        self._model = {
            name: column
            for name, column in first.columns.items()
            if all(name in one.columns for one in self._shards)
            and (name in first.mapping.written or name in self._key)
        }
        self._keeps_rows = any(one.table.keeps_rows for one in self._shards)

    def compare(self, chunk: Chunk) -> tuple[int, dict[Row, str]]:
        """Return the number of rows in the sources, and the keys that differ with the kind of difference."""
        sides = [*self._shards, self._target]
        conditions = {side: [side.between(self._first.key, chunk.bounds)] for side in sides}
        sums = [shard.checksum(self._model, conditions[shard][0]) for shard in self._shards]
        self._servers.wait_for_followers(one.table for one in self._shards)
        in_target = self._target.checksum(self._model, conditions[self._target][0])
        rows = sum(count for count, _ in sums)
        if in_target == (rows, sum(total for _, total in sums)):
            return rows, {}
        for side, (count, _) in zip(sides, [*sums, in_target], strict=True):
            if count > ROWS_MAX:
                raise TooLarge(side, count)
        source, target = self._in_sources(conditions), self._digests(self._target, conditions[self._target])
        suspects = _differences(source, target)
        for _ in range(ROUNDS):
            if self._keeps_rows:
                suspects = {key: kind for key, kind in suspects.items() if kind != "extra"}
            if not suspects:
                break
            conditions = {side: side.among(self._key, list(suspects)) for side in sides}
            source = self._in_sources(conditions)
            self._servers.wait_for_followers(one.table for one in self._shards)
            target, again = self._digests(self._target, conditions[self._target]), self._in_sources(conditions)
            suspects = {
                key: kind
                for key, kind in _differences(source, target).items()
                if key in suspects and source.get(key) == again.get(key)
            }
        return rows, {key: kind for key, kind in suspects.items() if kind != "extra" or not self._keeps_rows}

    def repair(self, differences: dict[Row, str]) -> int:
        """Write these rows as the sources have them. Raises Again if one of them has changed until it was locked.

        Return their number, less the rows that they have displaced from a unique index: those may be missing now.
        """
        state, keys = self._servers.state, list(differences)
        conditions: dict[Side, list[str]] = {shard: shard.among(self._key, keys) for shard in self._shards}
        source = self._in_sources(conditions)
        self._servers.wait_for_followers(one.table for one in self._shards)
        for condition in self._first.in_target([key for key in keys if key not in source]):
            state.run(f"DELETE FROM {quote_table(self._target.name)} WHERE {condition}")
        deleted = sum(
            self._write(shard, keys[start : start + KEYS_PER_STATEMENT], source)
            for shard in self._shards
            for start in range(0, len(keys), KEYS_PER_STATEMENT)
        )
        displaced = max(0, deleted - list(differences.values()).count("different"))
        if self._in_sources(conditions) != source:
            raise Again
        # a row may have been deleted and inserted again meanwhile, and the follower has yet to insert it
        ids = [shard.table.id for shard in self._shards]
        state.run("UPDATE `tables` SET overwrite = overwrite + 1 WHERE id IN %s", ids)
        return max(0, len(keys) - displaced)

    def _write(self, shard: Shard, keys: list[Row], expected: Digests) -> int:
        """Return the number of rows that were replaced."""
        (condition,) = shard.among(self._key, keys)
        count, values, listing = shard.read(condition, self._listed(shard))
        if any(expected.get(row[:-1]) != row[-1] for row in rows_of(listing)):
            raise Again
        replace = f"REPLACE {shard.mapping.into()}{values}"
        if not self._servers.state.fits(replace):
            raise TooLarge(shard, count)
        try:
            return count and self._servers.state.write(replace, partial(shard.count_invalid_enums, condition)) - count
        except SqlError as error:
            raise error if error.is_temporary else rejected_row(shard.name, "", error) from None

    def _listed(self, side: Side) -> list[str]:
        return [*side.literals(self._key), side.digest(self._model)]

    def _digests(self, side: Side, conditions: Sequence[str]) -> Digests:
        listed = self._listed(side)
        return {row[:-1]: row[-1] for condition in conditions for row in rows_of(side.listing(listed, condition))}

    def _in_sources(self, conditions: dict[Side, list[str]]) -> Digests:
        """Return the rows of all shards. Raises Blocked if two have the same key."""
        parts = [self._digests(shard, conditions[shard]) for shard in self._shards]
        found: Digests = {}
        for shard, part in zip(self._shards, parts, strict=True):
            if both := found.keys() & part.keys():
                key = min(both)
                raise collision(next(s for s, p in zip(self._shards, parts, strict=True) if key in p), shard, key)
            found |= part
        return found


def _differences(source: Digests, target: Digests) -> dict[Row, str]:
    """A key has another literal in a column of another character set. So rows with equal checksums are equal."""
    only_source = {key: digest for key, digest in source.items() if target.get(key) != digest}
    only_target = {key: digest for key, digest in target.items() if source.get(key) != digest}
    equal = set(only_source.values()) & set(only_target.values())
    return {
        key: "extra" if key not in source else "missing" if key not in target else "different"
        for key, digest in (only_target | only_source).items()
        if digest not in equal
    }
