"""Copies a chunk while the follower applies changes to the same table. Nothing is locked in the source.

1. Read the rows, and wait until the follower has applied all changes up to then.
2. Insert the rows that the target lacks. The follower wrote the other rows, so they are at least as new.
3. Read the keys again, and delete the rows that are gone: the follower may have deleted them before step 2. Later
   changes wait for the locks of step 2. If the name now belongs to another table, start again.

A source logs a transaction before its readers see it, and the follower may apply it in between. So both reads wait
until every logged transaction is visible.
"""

import re
from functools import partial

from tiflow_replicate.binlog.events import Row
from tiflow_replicate.chunks.ranges import Shard, TooLarge, Watch, missing_in, rows_of
from tiflow_replicate.chunks.servers import Servers
from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import (
    DUPLICATE_KEY,
    Again,
    Blocked,
    SqlError,
    quote_table,
    rejected_row,
    show_table,
)
from tiflow_replicate.state import Chunk
from tiflow_replicate.tables import show_key

CHUNK_CHARS_MAX = 8 << 20  #: a single row may exceed this


def copy_chunk(servers: Servers, shard: Shard, chunk: Chunk) -> int:
    """Copy a chunk in the open transaction, and return its number of rows. Raises Again, Blocked and TooLarge."""
    condition, listed = shard.between(shard.key, chunk.bounds), shard.literals([*shard.identity, *shard.silent])
    watch = Watch(shard)
    before = servers.position(shard.table.source)
    servers.wait_until_visible([shard.table])
    count, values, listing = shard.read(condition, listed)
    insert = f"INSERT {shard.mapping.into()}{values}"
    if not servers.state.fits(insert) or (len(insert) > CHUNK_CHARS_MAX and count > 1):
        raise TooLarge(shard, count)
    servers.wait_for_followers([shard.table])
    if not count:
        return 0
    first = quote_name(shard.mapping.written[0])
    try:
        inserted = servers.state.write(
            f"{insert} ON DUPLICATE KEY UPDATE {first} = {first}", partial(shard.count_invalid_enums, condition)
        )
    except SqlError as error:
        if error.is_temporary:
            raise
        number = re.search(r"at row (\d+)", error.text)
        key = show_key(shard.identity, _keys(shard, rows_of(listing))[int(number[1]) - 1]) if number else ""
        raise rejected_row(shard.name, key, error) from None
    gone: list[Row] = []
    servers.wait_until_visible([shard.table])
    if servers.position(shard.table.source) != before:
        with watch.holding():
            gone = _keys(shard, missing_in(listing, shard.listing(listed, condition)))
            if any(shard.listing(listed, one) for one in shard.among(shard.identity, gone)):
                raise Again  # the row is back, or only changed (its key from 'a' to 'A', or a value by a cascade)
        for one in shard.in_target(gone):
            servers.state.run(f"DELETE FROM {quote_table(shard.table.target)} WHERE {one}")
    if inserted < count:
        _refuse_conflicts(servers, shard, set(_keys(shard, rows_of(listing))) - set(gone))
    return count


def _keys(shard: Shard, rows: list[Row]) -> list[Row]:
    return [row[: len(shard.identity)] for row in rows]


def _refuse_conflicts(servers: Servers, shard: Shard, keys: set[Row]) -> None:
    """Raise Blocked if a row was skipped because it conflicts with a different row, not with the follower's copy."""
    for other in siblings(servers, shard):
        if other is not shard:
            for condition in other.among(shard.identity, list(keys)):
                if both := rows_of(other.listing(other.literals(shard.identity), condition)):
                    raise collision(shard, other, both[0])
    if len(shard.mapping.target.uniques) > 1 and (lost := _first_missing(servers, shard, list(keys))) is not None:
        _, values, _ = shard.read(shard.among(shard.identity, [lost])[0], ["''"])
        try:
            servers.state.run(f"INSERT {shard.mapping.into()}{values}")
        except SqlError as error:
            if error.code == DUPLICATE_KEY:
                raise rejected_row(shard.name, show_key(shard.identity, lost), error) from None
        raise Again


def _first_missing(servers: Servers, shard: Shard, keys: list[Row]) -> Row | None:
    table = quote_table(shard.table.target)
    if sum(servers.state.value(f"SELECT COUNT(*) FROM {table} WHERE {one}") for one in shard.in_target(keys)) == len(
        keys
    ):
        return None
    if len(keys) == 1:
        return keys[0]
    middle = len(keys) // 2
    return _first_missing(servers, shard, keys[:middle]) or _first_missing(servers, shard, keys[middle:])


def siblings(servers: Servers, shard: Shard) -> list[Shard]:
    """Return this shard and all shards whose rows are indistinguishable from its rows in the target."""
    constants = servers.rules[shard.table.source].destination(shard.name).constants
    return [
        shard if table.id == shard.table.id else servers.shard(table)
        for table in servers.target.shards(shard.table.target)
        if servers.rules[table.source].destination(table.name).constants == constants
    ]


def collision(first: Shard, second: Shard, key: Row) -> Blocked:
    shown = show_key(first.identity, key)
    names = [f"{show_table(one.name)} of {one.table.source}" for one in (first, second)]
    return Blocked(
        f"both {' and '.join(names)} have a row with {shown}, but {show_table(first.table.target)} can hold only "
        "one. Change one of the keys; a check with repair then restores the other row. Or start over with "
        "extract-source, extract-schema or extract-table in the route, which adds the shard to the key.",
        table=first.name,
        key=shown,
    )
