"""Ensures that a follower resumes exactly where it stopped. After a gap, it waits until a user requests a resync.

A position alone cannot prove that there is no gap. After a log reset or a restore from a backup, a server reuses the
same numbers for other transactions. Each position is therefore saved together with a place in a file and that file's
creation time.
"""

from contextlib import closing
from functools import partial

from tiflow_replicate.binlog.events import Place
from tiflow_replicate.binlog.position import Position, file_number, has_gtids
from tiflow_replicate.binlog.stream import Stream
from tiflow_replicate.config import Config, Source
from tiflow_replicate.database import Again, Blocked, Database, connect
from tiflow_replicate.problems import printable
from tiflow_replicate.rules import Rules
from tiflow_replicate.state import Mark, State

_RESYNC = "`tiflow replicate skip <job> --resync`, which continues at the end of the log and repairs all tables."


def prepare_positions(config: Config, settings: Source, source: Database, state: State) -> str:
    """Save the first position, or raise Blocked unless the source has the saved one. Return the server's identity."""
    source_id = settings.source_id
    server = " ".join(source.variables("server_id", "server_uuid").values())
    known, gap, resync = state.rows("SELECT server, gap, resync FROM sources WHERE source = %s", source_id)[0]
    positions = state.positions(source_id)
    if resync or not positions:
        _start(config, settings, source, state, server, is_first=not positions)
        return server
    if gap:
        raise _gap(gap)
    if server != known:
        if positions[0].gtids is None or not all(map(source.position(use_gtid=True).covers, positions)):
            raise Blocked(
                f"{settings.server} is a different server than before, and lacks the position {positions[0]}. "
                f"Use a server that has it. If there is none, run {_RESYNC}"
            )
        with state.transaction():
            state.run("UPDATE sources SET server = %s WHERE source = %s", server, source_id)
            tables = state.tables("source = %s", source_id)
            # A replica may have drifted. The target may then have the better rows, so only a user repairs them.
            state.update([table for table in tables if table.verified], owned=False)
            state.doubt([table.target for table in tables], "its source is now a different server", has_missed=False)
    for place in {mark.place for mark in state.marks(source_id) if mark.server == server}:
        if reason := _why_not_the_same_log(settings, source, place):
            raise note_gap(state, source_id, reason)
    return server


def note_gap(state: State, source_id: str, reason: str) -> Blocked:
    """Save that changes are missing, and return the error."""
    state.run("UPDATE sources SET gap = %s WHERE source = %s", printable(reason), source_id)
    return _gap(reason)


def _gap(reason: str) -> Blocked:
    return Blocked(f"the binary log has a gap: {reason.rstrip('.')}. Run {_RESYNC}")


def _start(config: Config, settings: Source, source: Database, state: State, server: str, *, is_first: bool) -> None:
    source_id, start = settings.source_id, settings.meta
    if is_first and start is not None:
        position = Position(start.binlog_name, start.binlog_pos, start.binlog_gtid)
    else:
        with source.errors():
            use_gtid = has_gtids(source.connection) if settings.enable_gtid is None else settings.enable_gtid
        position = source.position(use_gtid)
    for lane in range(len(state.positions(source_id))):  # an earlier attempt must not commit an old position
        state.take_over(f"{state.schema} lane {lane} of {source_id}")
    with state.transaction():
        state.reset_positions(source_id, position, Mark(), config.worker_count)
        tables = state.tables("source = %s", source_id)
        rules = Rules(config, settings)
        for table in tables:
            # The gap may hide a TRUNCATE whose rows a filter would have kept. Then only a user may overwrite them.
            is_repaired = table.keeps_rows or not rules.keeps_rows(table.name)
            state.update([table], owned=is_repaired)
            state.doubt([table.target], "a part of the binary log is missing", has_missed=is_repaired)
        state.update(tables, compare="same", due_s=0, alterations=None)
        state.invalidate_chunks([table.target for table in tables])
        state.run("DELETE FROM prepared WHERE source = %s", source_id)
        state.run(
            "UPDATE sources SET server = %s, gap = NULL, resync = FALSE, skipped = '', schema_change = NULL, "
            "asked = asked + 1 WHERE source = %s",
            *(server, source_id),
        )
    if not is_first:
        raise Again  # this connection has taken over the lanes' roles


def _why_not_the_same_log(settings: Source, source: Database, place: Place) -> str:
    sizes = {row[0]: int(row[1]) for row in source.rows("SHOW BINARY LOGS")}
    if place.file not in sizes:
        is_purged = file_number(place.file) < min(map(file_number, sizes))
        return "" if is_purged else f"the source no longer has {place.file}, so its log was reset"
    if sizes[place.file] < place.offset:
        return f"{place.file} has lost transactions that the target has, probably in a crash or a restore"
    opener = partial(connect, settings.server)
    with source.errors(), closing(Stream(opener, Position(place.file, 4), lambda _: False)) as stream:
        next(stream)
        if place.created_s not in (0, stream.place.created_s):
            return f"{place.file} is not the file that was read before, so the log was reset"
    return ""
