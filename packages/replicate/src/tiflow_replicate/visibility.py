"""Waits until the readers of a source see what it has logged.

A server logs a transaction, and may send it to our stream, before it commits the transaction. A semi-synchronous
source with the wait point AFTER_SYNC even waits for a replica in between. Rows that are read meanwhile are older than
the rows that the stream has already written to the target.

Each generator in this module yields whenever it has to wait.
"""

import time
from collections.abc import Generator, Iterator

from tiflow_replicate.binlog.position import Position
from tiflow_replicate.database import Blocked, Database

POLL_S = 0.002
#: how long MySQL may take to commit a logged transaction when nothing holds it up
COMMIT_S = 0.25

_ANONYMOUS = "ongoing_anonymous_transaction_count"
#: MySQL has two plug-ins for semi-synchronous replication, which differ only in their names
_WAITING = ("rpl_semi_sync_master_wait_sessions", "rpl_semi_sync_source_wait_sessions")
_ACKNOWLEDGED = ("rpl_semi_sync_master_yes_tx", "rpl_semi_sync_source_yes_tx")


def wait_until_visible(source: Database, within_s: float = 2.0) -> None:
    """Return once new reads see every transaction that is in the binary log now. It locks and writes nothing.

    Do not call it in a transaction that was started WITH CONSISTENT SNAPSHOT.

    Raises:
        Blocked: they are still not visible after `within_s` seconds.
        SqlError: a query has failed.
    """
    deadline = time.monotonic() + within_s
    waits = _wait_for_mariadb if source.is_mariadb else _wait_for_mysql
    for _ in waits(source):
        if time.monotonic() >= deadline:
            raise Blocked(
                f"{source.where} has logged transactions that are not yet visible, usually because it waits for a "
                "semi-synchronous replica. The job continues when they are committed; check the source's replicas."
            )
        time.sleep(POLL_S)


def _wait_for_mariadb(source: Database) -> Iterator[None]:
    """Wait until the position of the last commit reaches the end of the log."""
    # While commits queue up behind a wait for a replica, a query for the end of the log would hang.
    yield from _last_commit(source)
    end = source.position(use_gtid=False)
    while True:
        committed = yield from _last_commit(source)
        if committed.covers(end) or _only_checkpoints(source, committed, end):
            return
        yield


def _last_commit(source: Database) -> Generator[None, None, Position]:
    """Wait for any group of transactions that now waits for a replica. Return the position of the last commit.

    The position alone is not enough, because a new file or a checkpoint moves it past a group that still waits.
    """
    names = ("binlog_snapshot_file", "binlog_snapshot_position", "binlog_group_commits", *_WAITING)
    status = _status(source, *names)
    groups = status["binlog_group_commits"]
    if _total(status, _WAITING) and source.value("SELECT @@rpl_semi_sync_master_wait_point") == "AFTER_SYNC":
        while _total(status, _WAITING) and status["binlog_group_commits"] == groups:
            yield
            status = _status(source, *names)
    return Position(status["binlog_snapshot_file"], int(status["binlog_snapshot_position"]))


def _only_checkpoints(source: Database, start: Position, end: Position) -> bool:
    """Whether only checkpoints lie between two positions, as happens when a checkpoint overtakes a commit."""
    if start.file != end.file:
        return False
    events = source.rows("SHOW BINLOG EVENTS IN %s FROM %s LIMIT 10", start.file, start.offset)
    for _, _, kind, _, next_offset, _ in events:
        if kind != "Binlog_checkpoint":
            return False
        if next_offset >= end.offset:
            return True
    return False


def _wait_for_mysql(source: Database) -> Iterator[None]:
    """Wait for the transactions that now own a GTID or are counted as anonymous.

    Normally that state lasts from just before a transaction is logged until it is visible. But a replica's applier
    sets `gtid_next`, and then it starts with the transaction. So anonymous transactions and the GTIDs of other
    servers may not be logged yet. We assume this once the server has had enough time to commit them. Time in which
    the server waits for a replica does not count.
    """
    uuid, delay_us, owned = source.rows(
        "SELECT @@server_uuid, @@binlog_group_commit_sync_delay, @@GLOBAL.gtid_owned"
    )[0]
    gtids = _owners(owned)
    names = (_ANONYMOUS, *_WAITING, *_ACKNOWLEDGED)
    status = _status(source, *names)
    anonymous = int(status[_ANONYMOUS])
    patience_s = COMMIT_S + 2 * delay_us / 1e6  # the group before theirs is delayed too
    while gtids or anonymous > 0:
        if patience_s <= 0 and not any(gtid.startswith(uuid) for gtid in gtids):
            return
        polled = time.monotonic()
        yield
        if gtids:
            gtids &= _owners(source.value("SELECT @@GLOBAL.gtid_owned"))
        before, status = status, _status(source, *names)
        # On a busy server the count never reaches 0. But the oldest transactions commit first, so its drops add up.
        anonymous -= max(0, int(before[_ANONYMOUS]) - int(status[_ANONYMOUS]))
        was_waiting = _total(before, _WAITING) or _total(status, _WAITING)
        if not was_waiting:
            patience_s -= time.monotonic() - polled
        elif _total(status, _ACKNOWLEDGED) != _total(before, _ACKNOWLEDGED):
            patience_s -= POLL_S


def _owners(text: str) -> set[str]:
    """Split the value of gtid_owned, such as "UUID:7#12:8#13,UUID:3#9", into items like "UUID:number#thread"."""
    owners = set()
    for part in text.replace(",", " ").split():
        uuid, *numbers = part.split(":")
        owners |= {f"{uuid}:{number}" for number in numbers if "#" in number}  # the others are tags
    return owners


def _status(source: Database, *names: str) -> dict[str, str]:
    """Return these status variables by lower-case name, omitting any that this server lacks."""
    return {name.lower(): value for name, value in source.rows("SHOW STATUS WHERE Variable_name IN %s", names)}


def _total(status: dict[str, str], names: tuple[str, ...]) -> int:
    return sum(int(status.get(name, 0)) for name in names)
