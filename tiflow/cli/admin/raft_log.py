"""`tiflow raft log`: the log in a data directory."""

from collections import Counter, deque
from pathlib import Path
from typing import TYPE_CHECKING

import click

from tiflow.base.terminal import size
from tiflow.cli.common.command import command, only_on_linux
from tiflow.cli.common.output import echo, print_data, print_fields, print_table

if TYPE_CHECKING:
    from tiflow.raft.inspect import LogRecord, Summary

ROWS_MAX = 100_000
TERMS_SHOWN = 10


@command(local=True)
@click.argument("directory", metavar="DATA_DIR", type=click.Path(exists=True, file_okay=False))
@click.option("--from", "first", type=click.IntRange(0), metavar="INDEX", help="First entry to show.")
@click.option("--to", "last", type=click.IntRange(0), metavar="INDEX", help="Last entry to show.")
@click.option(
    "--limit",
    type=click.IntRange(0, ROWS_MAX),
    default=100,
    show_default=True,
    metavar="N",
    help="Show only the last N records. All records are still checked.",
)
def log(directory: str, first: int | None, last: int | None, limit: int) -> int:
    """Show and check the log of a stopped master. Nothing is written.

    The exit code is 1 if a record or the snapshot is damaged. An unfinished write at the end is not damage: the
    master removes it when it starts.

    A `snapshot` record marks where the log begins, and a `truncate` record removes the entries after an index. The
    first records of a segment may repeat earlier entries.

    \b
    Examples:
      tiflow raft log /var/lib/tiflow/master
      tiflow raft log ./data/master --from 1200 --to 1300 --json
    """
    only_on_linux()
    from tiflow.raft.inspect import inspect

    with inspect(Path(directory)) as found:
        chosen = (record for record in found.records() if _wanted(record, first, last))
        shown = deque(chosen, maxlen=limit)
        rows = [(record, _commands(found.proposed(record)) if record.kind == "entry" else {}) for record in shown]
    summary = found.summary
    if not print_data({"records": [_log_fields(*row) for row in rows], "summary": summary}):
        if rows:
            print_table(LOG_HEADERS, [_log_row(*row) for row in rows])
            echo()
        print_fields(_log_summary(summary))
        for damage in summary.damage:
            echo(f"{damage.file}: damaged at offset {damage.offset}: {damage.what}", err=True)
    return 1 if summary.damage else 0


LOG_HEADERS = ("SEGMENT", "OFFSET", "KIND", "INDEX", "TERM", "BYTES", "WHAT")


def _wanted(record: "LogRecord", first: int | None, last: int | None) -> bool:
    if first is None and last is None:
        return True
    return (
        record.kind == "entry" and record.index is not None and (first or 0) <= record.index <= (last or record.index)
    )


def _commands(entry: bytes) -> dict[str, int]:
    """Count the commands in an entry by name."""
    import msgspec

    from tiflow.sched.state.commands import decode_entry

    if not entry:
        return {}
    try:
        return dict(Counter(type(command).__name__ for command in decode_entry(entry).commands))
    except (msgspec.DecodeError, UnicodeDecodeError):
        return {"(written by a newer release)": 1}


def _log_fields(record: "LogRecord", commands: dict[str, int]) -> dict[str, object]:
    return {name: getattr(record, name) for name in record.__struct_fields__} | {"commands": commands}


def _log_row(record: "LogRecord", commands: dict[str, int]) -> tuple[object, ...]:
    what = record.vote or ", ".join(name if n == 1 else f"{n} {name}" for name, n in commands.items())
    if record.kind == "entry" and not commands:
        what = "(start of a term)"
    index = "-" if record.index is None else record.index
    term = "-" if record.term is None else record.term
    segment = str(int(record.segment.removeprefix("journal-").removesuffix(".log")))
    return (segment, record.offset, record.kind, index, term, record.size_bytes, what)


def _log_summary(found: "Summary") -> list[tuple[str, object]]:
    snapshot = found.snapshot
    terms = ", ".join(f"{one.term} ({one.first}..{one.last})" for one in found.terms[-TERMS_SHOWN:])
    if len(found.terms) > TERMS_SHOWN:
        terms = f"… {terms}"
    return [
        ("directory", found.directory),
        ("cluster", found.cluster_id),
        ("master", found.name),
        ("members", ", ".join(found.members)),
        (
            "snapshot",
            snapshot
            and f"up to {snapshot.index}, term {snapshot.term}, {size(snapshot.size_bytes)}, crc32 {snapshot.crc32}",
        ),
        ("segments", f"{found.segments}, {size(found.log_bytes)}, {found.records} records"),
        ("entries", found.last_index and f"{found.first_index}..{found.last_index}"),
        ("committed", f"at least up to {found.commit_index}" if found.commit_index else ""),
        ("terms", terms),
        ("voted", f"for {found.vote or '-'} in term {found.term}"),
        ("torn", found.torn and f"{found.torn.file} at offset {found.torn.offset}: {found.torn.what}"),
        ("damage", str(len(found.damage) or "none")),
    ]
