"""The connection to the masters, and the output, of all client commands."""

import codecs
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, TextIO, TypeVar

import click

from tiflow.startup import importing
from tiflow.terminal import escape

if TYPE_CHECKING:
    from tiflow.client.client import Client

REFUSED_S = 3.0  #: how long to retry while every master refuses the connection; a person is waiting

Function = TypeVar("Function", bound=Callable[..., Any])


def client_options(function: Function) -> Function:
    """Add `--master-addrs` (which also works before the command) and `--json`."""
    function = click.option("--json", "as_json", is_flag=True, help="Print JSON.")(function)
    return master_addrs_option(function)


def master_addrs_option(function: Function) -> Function:
    return click.option(
        "--master-addrs",
        metavar="HOST:PORT,...",
        help="Addresses of one or more masters. Default: $TIFLOW_MASTER_ADDRS or 127.0.0.1:10240.",
    )(function)


def connect(master_addrs: str | None, timeout_s: float | None = None) -> "Client":
    """Return a client for the masters named on the command line or in the environment."""
    with importing():
        from tiflow.client.client import Client
        from tiflow.rpc.channel import TIMEOUT_S
        from tiflow.security.tokens import read_token

    given = click.get_current_context().find_root().obj
    return Client(
        master_addrs or given["master_addrs"] or None,
        timeout_s=timeout_s or TIMEOUT_S,
        refused_s=REFUSED_S,
        token=read_token(given["token_file"], "--token-file") if given["token_file"] else "",
        ca_path=given["ca_path"] or "",
        cert_path=given["cert_path"] or "",
        key_path=given["key_path"] or "",
    )


@contextmanager
def errors_name(file: str) -> Iterator[None]:
    """Make errors in fields of a submitted job name the job file and its keys."""
    from tiflow.spec.field_errors import InvalidField

    try:
        yield
    except InvalidField as error:
        raise error.in_file(file) from None


def echo(text: str = "", *, err: bool = False, bold: bool = False, indent: int = 2) -> None:
    """Print a message with its control characters escaped. All commands print through this function.

    Further lines are indented, so that text from others cannot imitate another message.
    """
    text = escape(text, keep="\n\t").replace("\n", "\n" + " " * indent)
    click.echo(click.style(text, bold=True) if bold else text, err=err)  # noqa: TID251


def json_line(value: Any) -> bytes:
    """Encode a value as a line of JSON. Encoders leave some control characters as they are."""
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


def print_json(value: Any) -> None:
    """Print a value as one line of JSON. Bytes become base64."""
    click.echo(json_line(value), nl=False)  # noqa: TID251


def print_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print aligned columns, with numbers on the right. There are no frames, so that `grep` and `awk` work."""
    table = [[escape(str(cell)) for cell in row] for row in rows]
    widths = [max(len(cell) for cell in column) for column in zip(headers, *table, strict=True)]
    right = [
        any(map(_is_number, column)) and all(map(_is_number_or_none, column)) for column in zip(*table, strict=True)
    ]
    right = right or [False] * len(headers)

    def line(cells: Sequence[str]) -> str:
        aligned = [
            cell.rjust(width) if numeric else cell.ljust(width)
            for cell, width, numeric in zip(cells, widths, right, strict=True)
        ]
        return "  ".join(aligned).rstrip()

    echo(line(headers), bold=True)
    for cells in table:
        echo(line(cells))


def _is_number(cell: str) -> bool:
    return cell.isdigit()


def _is_number_or_none(cell: str) -> bool:
    return cell.isdigit() or cell in ("", "-")


def print_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print `name: value` lines with aligned values. Empty values are left out."""
    known = [(name, value) for name, value in fields if value not in (None, "")]
    width = max(len(name) for name, _ in known) + 1
    for name, value in known:
        echo(f"{name + ':':<{width}} {value}", indent=width + 1)


def ago(at_ms: int | None) -> str:
    """Format a time in the past, for example `12s ago`; `-` for never."""
    return "-" if at_ms is None else f"{span(time.time() - at_ms / 1_000)} ago"


def local_time(at_ms: int) -> str:
    """Format a time in the local time zone, for example `2026-11-25 02:30:00.125+01:00`."""
    return datetime.fromtimestamp(at_ms / 1_000).astimezone().isoformat(" ", "milliseconds")


def span(seconds: float) -> str:
    """Format a duration in at most two units: `350ms`, `2.4s`, `3m12s`, `5h07m`, `3d04h`."""
    seconds = max(0.0, seconds)
    if seconds < 1:
        return f"{seconds * 1_000:.0f}ms"
    if seconds < 60:
        return f"{seconds:.3g}s"
    minutes, rest_s = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{rest_s:02}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours < 24 else f"{hours // 24}d{hours % 24:02}h"
