"""Compares a chunk of the target with its sources by checksums, and repairs it, while both change.

A row counts as different only if, several times in a row, it stays unchanged in the source while the follower
catches up and the target is read. If the row changes in the meantime, the follower writes all of its columns anyway.
The second read of the source waits until every logged transaction is visible, because the target may already
contain those transactions.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import TypeAlias

from msgspec import json

from tiflow_replicate.binlog.events import Row
from tiflow_replicate.chunks.copying import collision, siblings
from tiflow_replicate.chunks.ranges import Shard, Side, TooLarge, Watch, rows_of
from tiflow_replicate.chunks.servers import Servers
from tiflow_replicate.database import CONFLICT, Again, Blocked, SqlError, quote_table, rejected_row, show_table
from tiflow_replicate.definitions import Declaration
from tiflow_replicate.problems import printable
from tiflow_replicate.state import Chunk, Mode, as_json
from tiflow_replicate.tables import KEYS_PER_STATEMENT, show_key

ROUNDS = 4
ROWS_MAX = 50_000  #: the most rows that are compared one by one
EXAMPLES = 10  #: the number of example keys reported per table

Digests: TypeAlias = dict[Row, str]  #: the checksum of each row, by its key


def check_chunk(servers: Servers, shard: Shard, chunk: Chunk) -> int:
    """Check a chunk in the open transaction, and return its number of rows. Raises Again, Blocked and TooLarge."""
    comparison = _Comparison(servers, shard)
    rows, differences = comparison.compare(chunk)
    repaired = 0
    if differences and mode_of(servers, chunk) == "repair":
        repaired = comparison.repair(differences)
    examples = [f"{show_key(shard.identity, key)}: {kind}" for key, kind in list(differences.items())[:EXAMPLES]]
    add_results(servers, chunk, rows, len(differences), repaired, examples)
    if comparison.kept:
        servers.state.run("UPDATE checks SET kept = kept + %s WHERE id = %s", comparison.kept, chunk.check_id)
    return rows


def mode_of(servers: Servers, chunk: Chunk) -> Mode | None:
    mode: Mode | None = servers.target.value("SELECT mode FROM checks WHERE id = %s", chunk.check_id)
    return mode


def add_results(
    servers: Servers, chunk: Chunk, rows: int, different: int, repaired: int, examples: list[str]
) -> None:
    state = servers.state
    earlier = json.decode(state.value("SELECT examples FROM checks WHERE id = %s FOR UPDATE", chunk.check_id) or "[]")
    shown = [printable(text) for text in [*earlier, *examples][:EXAMPLES]]
    state.run(
        "UPDATE checks SET rows_checked = rows_checked + %s, different = different + %s, repaired = repaired + %s, "
        "examples = %s WHERE id = %s",
        *(rows, different, repaired, as_json(shown), chunk.check_id),
    )


def raise_counter(servers: Servers, shard: Shard, chunk: Chunk) -> None:
    """Raise AUTO_INCREMENT to match the sources. The log omits the ids of rows that were rolled back."""
    target, shards = shard.mapping.target, siblings(servers, shard)
    is_requested = servers.target.value("SELECT is_requested FROM checks WHERE id = %s", chunk.check_id)
    is_due = is_requested or servers.config.task_mode == "full"  # such a job has no cut-over
    if not is_due or not any(column.auto_increment for column in target.columns.values()):
        return
    next_id = max(Declaration(one.database, one.name).next_id for one in shards)
    servers.wait_for_followers(one.table for one in shards)
    if next_id > max(1, Declaration(servers.target, target.name).next_id):
        try:
            servers.target.run(f"ALTER TABLE {quote_table(target.name)} AUTO_INCREMENT = {next_id}")
        except SqlError as error:
            if error.code not in CONFLICT:
                raise
            raise Blocked(
                f"AUTO_INCREMENT of {show_table(target.name)} cannot be raised while a transaction uses the table in "
                "the target. Find it with SHOW PROCESSLIST, and end it.",
                table=shard.name,
            ) from None
        servers.target.run("UPDATE checks SET next_id = %s WHERE id = %s", next_id, chunk.check_id)


def compared_columns(shards: Sequence[Shard]) -> list[str]:
    """Return the columns common to all shards, except columns that both sides compute identically on every read."""
    first, in_target = shards[0], shards[0].mapping.target.columns

    def is_virtual(name: str) -> bool:
        old, new = first.columns[name], in_target[name]
        return bool(old.expression) and old.expression == new.expression and not old.stored and not new.stored

    return [name for name in first.columns if all(name in one.columns for one in shards) and not is_virtual(name)]


class _Comparison:
    def __init__(self, servers: Servers, first: Shard) -> None:
        self._servers, self._first, self._key = servers, first, first.identity
        self._shards = siblings(servers, first)
        self._tables = [shard.table for shard in self._shards]
        self._target = Side(servers.target, first.table.target, first.mapping.target.columns, first.only)
        self._names = compared_columns(self._shards)
        self._keeps_rows = any(table.keeps_rows for table in self._tables)
        self.kept = 0  #: the number of rows that exist only in the target, by design

    def compare(self, chunk: Chunk) -> tuple[int, dict[Row, str]]:
        """Return the number of rows in the sources, and the keys that differ with the kind of difference."""
        sides = [*self._shards, self._target]
        conditions = {side: [side.between(self._first.key, chunk.bounds)] for side in sides}
        sums = [shard.checksum(self._names, conditions[shard][0]) for shard in self._shards]
        self._servers.wait_for_followers(self._tables)
        in_target = self._target.checksum(self._names, conditions[self._target][0])
        rows = sum(count for count, _ in sums)
        if in_target == (rows, sum(total for _, total in sums)):
            return rows, {}
        for side, (count, _) in zip(sides, [*sums, in_target], strict=True):
            if count > ROWS_MAX:
                raise TooLarge(side, count)
        source, target = self._in_sources(conditions), self._digests(self._target, conditions[self._target])
        suspects = _differences(source, target)
        if self._keeps_rows:
            self.kept = list(suspects.values()).count("extra")
        for _ in range(ROUNDS):
            if self._keeps_rows:
                suspects = {key: kind for key, kind in suspects.items() if kind != "extra"}
            if not suspects:
                break
            conditions = {side: side.among(self._key, list(suspects)) for side in sides}
            watches = self._watches()
            source = self._in_sources(conditions)
            self._servers.wait_for_followers(self._tables)
            target = self._digests(self._target, conditions[self._target])
            self._servers.wait_until_visible(self._tables)
            again = self._read_again(conditions, watches)
            suspects = {
                key: kind
                for key, kind in _differences(source, target).items()
                if key in suspects and source.get(key) == again.get(key)
            }
        return rows, {key: kind for key, kind in suspects.items() if kind != "extra" or not self._keeps_rows}

    def _watches(self) -> list[Watch]:
        return [Watch(shard, number) for number, shard in enumerate(self._shards)]

    def _read_again(self, conditions: dict[Side, list[str]], watches: list[Watch]) -> Digests:
        """Read the sources after the last wait for the followers. Raises Again if a table has been replaced."""
        with ExitStack() as held:
            try:
                for watch in watches:
                    held.enter_context(watch.holding())
            except Again:
                self._check_table_caches()
                raise
            return self._in_sources(conditions)

    def _check_table_caches(self) -> None:
        """Raise Blocked if watches may never succeed: MySQL also prepares a statement again after it has dropped the
        definition of the table from its cache."""
        counts = Counter((shard.table.source, shard.database) for shard in self._shards)
        for (source, database), count in counts.items():
            size = int(database.value("SELECT @@table_definition_cache"))
            if size < 2 * count:
                raise Blocked(
                    f"table_definition_cache = {size}: too small to check the {count} tables that are merged into "
                    f"{show_table(self._target.name)}. In the source {source}, run "
                    f"SET GLOBAL table_definition_cache = {2 * count}."
                )

    def repair(self, differences: dict[Row, str]) -> int:
        """Overwrite these rows with the sources' values. Raises Again if a row changed before it was locked.

        Return the number of rows that are now equal, minus the number of rows that they displaced from a unique
        index, because the displaced rows may now be missing.
        """
        state, keys = self._servers.state, list(differences)
        conditions: dict[Side, list[str]] = {shard: shard.among(self._key, keys) for shard in self._shards}
        watches = self._watches()
        source = self._in_sources(conditions)
        self._servers.wait_for_followers(self._tables)
        for condition in self._first.in_target([key for key in keys if key not in source]):
            state.run(f"DELETE FROM {quote_table(self._target.name)} WHERE {condition}")
        deleted = sum(
            self._write(shard, keys[start : start + KEYS_PER_STATEMENT], source)
            for shard in self._shards
            for start in range(0, len(keys), KEYS_PER_STATEMENT)
        )
        displaced = max(0, deleted - list(differences.values()).count("different"))
        self._servers.wait_until_visible(self._tables)
        if self._read_again(conditions, watches) != source:
            raise Again
        written = Side(state, self._target.name, self._target.columns, self._first.only)
        remaining = _differences(source, self._digests(written, written.among(self._key, keys)))
        # a row may have been deleted and inserted again meanwhile, and the follower has yet to insert it
        ids = [shard.table.id for shard in self._shards]
        state.run("UPDATE `tables` SET overwrite = overwrite + 1 WHERE id IN %s", ids)
        return max(0, len(keys) - displaced - len(remaining))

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
        # `_differences` looks for equal checksums among thousands of rows, for which 32 bits are too few.
        return [*side.literals(self._key), f"CONCAT({side.digest(self._key)}, '-', {side.digest(self._names)})"]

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
    """Return how each key differs.

    The same key has a different literal in a column with a different character set, so rows with equal checksums
    count as equal even if their keys differ.
    """
    only_source = {key: digest for key, digest in source.items() if target.get(key) != digest}
    only_target = {key: digest for key, digest in target.items() if source.get(key) != digest}
    equal = set(only_source.values()) & set(only_target.values())
    differences = {}
    for key, digest in (only_target | only_source).items():
        if digest in equal:
            continue
        if key not in source:
            differences[key] = "extra"
        elif key not in target:
            differences[key] = "missing"
        else:
            differences[key] = "different"
    return differences
