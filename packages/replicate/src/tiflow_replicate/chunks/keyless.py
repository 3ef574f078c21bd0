"""Copies and checks a table that has no key. The follower drops its changes, so it is a single chunk."""

import time
from collections.abc import Callable
from contextlib import closing
from typing import TypeAlias

from tiflow_replicate.binlog.json import finish_literals
from tiflow_replicate.chunks.checking import add_results, compared_columns, mode_of
from tiflow_replicate.chunks.copying import siblings
from tiflow_replicate.chunks.ranges import Shard, Side
from tiflow_replicate.chunks.servers import Servers
from tiflow_replicate.database import SqlError, quote_table, rejected_row, too_large
from tiflow_replicate.state import Chunk

STATEMENT_CHARS = 200_000

#: Called with a number of rows and the time when work on them began. Sleeps if the work was too fast.
Throttle: TypeAlias = Callable[[int, float], None]


def copy_whole(servers: Servers, shard: Shard, throttle: Throttle) -> int:
    """Replace the rows of the target in the open transaction, and return their number. Raises Again and Blocked."""
    shards = siblings(servers, shard)
    servers.wait_until_visible(one.table for one in shards)
    count, _ = _rewrite(servers, shards, throttle) or (0, 0)
    servers.wait_for_followers(one.table for one in shards)
    return count


def check_whole(servers: Servers, shard: Shard, chunk: Chunk, throttle: Throttle) -> int:
    """Compare one checksum of all rows, and copy them again if the check repairs. Return their number."""
    shards = siblings(servers, shard)
    names = compared_columns(shards)
    target = Side(servers.state, shard.table.target, shard.mapping.target.columns, shard.only)
    servers.wait_until_visible(one.table for one in shards)
    sums = [one.checksum(names, "TRUE") for one in shards]
    expected = sum(count for count, _ in sums), sum(total for _, total in sums)
    was_equal = is_equal = target.checksum(names, "TRUE") == expected
    servers.wait_for_followers(one.table for one in shards)
    has_changed = any(table.doubt for table in servers.target.shards(shard.table.target))
    if not is_equal and (mode_of(servers, chunk) == "repair" or (has_changed and shard.table.owned)):
        expected = _rewrite(servers, shards, throttle) or expected
        is_equal = target.checksum(names, "TRUE") == expected
        servers.wait_for_followers(one.table for one in shards)
    if was_equal or (is_equal and has_changed):  # a difference is expected after known changes
        add_results(servers, chunk, expected[0], 0, 0, [])
    else:
        add_results(servers, chunk, expected[0], 1, int(is_equal), ["without a key, the rows cannot be listed"])
    return expected[0]


def _rewrite(servers: Servers, shards: list[Shard], throttle: Throttle) -> tuple[int, int] | None:
    """Return the number of rows written and the sum of their checksums, or None if the target has rows to keep."""
    state, first = servers.state, shards[0]
    rows = f"FROM {quote_table(first.table.target)} WHERE {first.only}"
    is_protected = any(one.table.keeps_rows for one in shards) or not (first.table.owned or first.table.check_id)
    if is_protected and state.rows(f"SELECT 1 {rows} LIMIT 1"):
        return None
    state.run(f"DELETE {rows}")
    count = total = 0
    for shard in shards:
        digest = shard.digest(compared_columns(shards))
        query = (
            f"SELECT CONCAT({shard.row_sql()}), {digest}, {shard.invalid_enums_sql()} FROM {quote_table(shard.name)}"
        )
        start_s = time.monotonic()
        with closing(shard.database.stream(query, STATEMENT_CHARS)) as parts:
            for part in parts:
                _insert(servers, shard, [row[0] for row in part], sum(row[2] for row in part))
                count += len(part)
                total += sum(row[1] for row in part)
                throttle(len(part), start_s)
                start_s = time.monotonic()
    return count, total


def _insert(servers: Servers, shard: Shard, rows: list[str], invalid_enums: int) -> None:
    if None in rows:
        raise too_large(shard.name, "without a key")
    insert = f"INSERT {shard.mapping.into()}({finish_literals('),('.join(rows))})"
    if not servers.state.fits(insert):
        raise too_large(shard.name, "without a key")
    try:
        servers.state.write(insert, lambda: invalid_enums)
    except SqlError as error:
        raise error if error.is_temporary else rejected_row(shard.name, "", error) from None
