"""What commands print: tables and sentences for people, or data for programs."""

import codecs
import os
import stat
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, TextIO

import click

from tiflow.base.terminal import span as span
from tiflow.cli.common.options import given
from tiflow.errors import escape

BROKEN_PIPE = 141  #: exit code, as after SIGPIPE
_NO_PROJECT = ("default", "")  #: values that tell the reader nothing
DRAWN_CELLS_MAX = 400  #: larger tables are plain text, because rich would be too slow
#: for each level: its symbol, an ASCII fallback, and its color
_LEVELS = {
    "ok": ("●", "+", "green"),
    "info": ("○", "-", "cyan"),
    "warning": ("▲", "!", "yellow"),
    "critical": ("✖", "x", "red"),
}


def echo(text: str = "", *, err: bool = False, bold: bool = False, indent: int = 2, newline: bool = True) -> None:
    """Print a message with its control characters escaped. All commands print through this function.

    Continuation lines are indented, so that untrusted text cannot imitate another message.
    """
    text = escape(text, keep="\n\t").replace("\n", "\n" + " " * indent)
    click.echo(click.style(text, bold=True) if bold else text, err=err, nl=newline)  # noqa: TID251


def echo_parts(*parts: str | tuple[str, str], err: bool = False) -> None:
    """Print one line like `echo`. A part with a style, which is "bold" or a level, is highlighted on a terminal."""
    line = ""
    is_seen = sys.stderr.isatty() if err else is_live()
    for part in parts:
        text, style = (part, "") if isinstance(part, str) else part
        text = escape(text, keep="\t")
        if style and is_seen and not os.environ.get("NO_COLOR"):
            text = click.style(text, bold=True) if style == "bold" else click.style(text, _LEVELS[style][2])
        line += text
    click.echo(line.rstrip(), err=err)  # noqa: TID251


def mark(level: str) -> tuple[str, str]:
    """Return the symbol of a level as a part for `echo_parts`. Levels differ in shape as well as in color."""
    symbol, ascii_symbol, _ = _LEVELS[level]
    if is_live() and (sys.stdout.encoding or "utf").lower().startswith("utf"):
        return f"{symbol} ", level
    return f"{ascii_symbol} ", level


def note(text: str) -> None:
    """Print a hint or a progress message on stderr, unless the user passed `--quiet`."""
    if not given().quiet:
        echo(text, err=True)


def print_error(error: object) -> None:
    echo(f"tiflow: error: {' '.join(str(error).split())}", err=True)


def print_notes(error: BaseException) -> None:
    """Print the notes of an error, such as a remote traceback, with their line breaks."""
    for text in getattr(error, "__notes__", ()):
        echo(text, err=True)


def end_with_reader() -> None:
    """Exit when the reader of stdout exits, as `head` does. A waiting command would otherwise not notice."""
    if sys.platform != "linux":  # on other systems, `poll` is missing or does not report a closed pipe
        return
    import select
    import threading

    def wait(fd: int) -> None:
        closed = select.poll()
        closed.register(fd, 0)  # errors are always reported
        if any(events & select.POLLERR for _, events in closed.poll()):
            os._exit(BROKEN_PIPE)

    with suppress(OSError):
        fd = sys.stdout.fileno()
        if stat.S_ISFIFO(os.fstat(fd).st_mode):
            threading.Thread(target=wait, args=(fd,), daemon=True).start()


def shows_data() -> bool:
    """Whether the output is for a program."""
    return given().quiet or given().format not in ("table", "wide")


def is_wide() -> bool:
    """Whether the user has asked for all columns and rows, with `-o wide`."""
    return given().format == "wide"


def is_live() -> bool:
    """Whether a person sees the output as it is printed."""
    return sys.stdout.isatty() and not shows_data()


def print_data(value: Any, names: Iterable[object] | None = None) -> bool:
    """Print a value in the requested machine-readable format.

    Return False if no such format was requested. The caller then prints text instead.

    `names` are the lines that `-o name` prints. Default: the `id` or the `name` of the value, or of each of
    its elements.
    """
    if given().is_stale:
        from tiflow.views.stale import without_leader

        value = without_leader(value)
    elements = value if isinstance(value, list | tuple) else [value]
    match given().format:
        case "json":
            _print_json(value)
        case "jsonl":
            for element in elements:
                _print_json(element)
        case "yaml":
            echo(_yaml(value), indent=0)
        case _ if shows_data():
            if names is None:
                names = map(_name, elements)
            for name in names:
                if name is not None:
                    echo(escape(str(name)))
        case _:
            return False
    return True


def print_outcome(value: Any, text: str, names: Iterable[object] | None = None) -> None:
    """Print what a command has done: `value` for programs, as `print_data` does, or else `text`."""
    if not print_data(value, names):
        echo(text)


def print_record(value: Any, name: object = None) -> bool:
    """Like `print_data`, for one value of a stream: in JSON it is a line, and in YAML a document."""
    if given().format == "yaml":
        echo("---")
    return print_data(value, None if name is None else [name])


def _name(value: Any) -> object:
    if isinstance(value, Mapping):
        return value.get("id", value.get("name"))
    if isinstance(value, str | int):
        return value
    return getattr(value, "id", getattr(value, "name", None))


def _print_json(value: Any) -> None:
    echo(json_line(value).decode().rstrip("\n"))


def _yaml(value: Any) -> str:
    import msgspec
    import yaml

    plain, dumper = msgspec.json.decode(json_line(value)), getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    text = yaml.dump(plain, Dumper=dumper, sort_keys=False, allow_unicode=True)
    if escape(text, keep="\n") != text:  # escaping it afterwards would change the value, so let YAML escape it
        text = yaml.dump(plain, Dumper=dumper, sort_keys=False)
    return text.rstrip("\n")


def json_line(value: Any) -> bytes:
    """Encode a value as a line of JSON, escaping the control characters that encoders leave as they are."""
    import msgspec

    return escape(msgspec.json.encode(value).decode(errors="replace")).encode() + b"\n"


def byte_printer(stream: TextIO) -> Callable[[bytes], None]:
    """Return a function that prints the output of a task without buffering: escaped on a terminal, else unchanged."""
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace") if stream.isatty() else None

    def write(data: bytes) -> None:
        if decoder is not None:
            data = escape(decoder.decode(data).replace("\r\n", "\n"), keep="\n\t").encode()
        stream.buffer.write(data)
        stream.buffer.flush()

    return write


def print_table(headers: Sequence[str], rows: Iterable[Sequence[object]], wide: Collection[str] = ()) -> None:
    """Print aligned columns, with numbers right-aligned. There are no borders, so `grep` and `awk` work.

    `wide` names the columns that only `-o wide` shows. Without `-o wide`, a table is fitted to the terminal.
    The column PROJECT is left out if it names only the default project.
    """
    rows = list(rows)
    shown = [column for column, header in enumerate(headers) if is_wide() or header not in wide]
    shown = [at for at in shown if headers[at] != "PROJECT" or any(row[at] not in _NO_PROJECT for row in rows)]
    headers = [headers[column] for column in shown]
    table = [[escape(str(row[column])) for column in shown] for row in rows]
    columns = list(zip(headers, *table, strict=True))
    right = [_is_numeric(column[1:]) for column in columns]
    if is_live() and not is_wide() and len(table) * len(headers) <= DRAWN_CELLS_MAX:
        from tiflow.cli.common.terminal import draw_table

        draw_table(headers, table, right, titled=not given().no_headers)
        return
    widths = [max(map(len, column)) for column in columns]

    def line(cells: Sequence[str]) -> str:
        aligned = [
            cell.rjust(width) if numeric else cell.ljust(width)
            for cell, width, numeric in zip(cells, widths, right, strict=True)
        ]
        return "  ".join(aligned).rstrip()

    if not given().no_headers:
        echo(line(headers), bold=True)
    if table:
        echo("\n".join(map(line, table)), indent=0)


def _is_numeric(cells: Sequence[str]) -> bool:
    values = set(cells) - {"", "-"}
    return bool(values) and all(value.isdigit() for value in values)


def plural(count: int, noun: str) -> str:
    """Format a count with its noun, for example `1 job` or `1,200 jobs`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def print_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print `name: value` lines with aligned values. Empty values and the default project are left out."""
    known = [(name, value) for name, value in fields if value not in (None, "")]
    known = [(name, value) for name, value in known if name != "project" or value not in _NO_PROJECT]
    width = max(len(name) for name, _ in known) + 2
    for name, value in known:
        first, *rest = str(value).split("\n")
        echo_parts((f"{name}:".ljust(width), "bold"), first)
        for line in rest:
            echo_parts(" " * width, line)


def shows_live_values() -> bool:
    """Whether to print constantly changing values. In a pipe, they would make --watch reprint its output."""
    return is_live() or not given().watch


def when(at_ms: int | None) -> str:
    """Format a point in time as `12s ago` or `in 3m12s`, or as `-` if there is none.

    The time is absolute with `-o wide`, with --utc, and when --watch compares outputs.
    """
    if not at_ms:
        return "-"
    if is_wide() or given().utc or (given().watch and not sys.stdout.isatty()):
        return iso_time(at_ms)
    ago_s = time.time() - at_ms / 1_000
    return f"in {span(-ago_s)}" if ago_s < -0.5 else f"{span(ago_s)} ago"


def iso_time(at_ms: int) -> str:
    """Format a time as one word, for example `2026-11-25T02:30:00+01:00`."""
    return _zoned(at_ms).isoformat("T", "seconds").replace("+00:00", "Z")


def local_time(at_ms: int) -> str:
    """Format a time in the local time zone or with --utc in UTC, for example `2026-11-25 02:30:00.125+01:00`."""
    return _zoned(at_ms).isoformat(" ", "milliseconds")


def _zoned(at_ms: int) -> datetime:
    return datetime.fromtimestamp(at_ms / 1_000, UTC).astimezone(UTC if given().utc else None)
