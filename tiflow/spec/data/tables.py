"""Reads the rows of a table that a spreadsheet has saved as text. See docs/reference/job-files.md."""

import csv
import io
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice, pairwise
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.spec.placeholders import column_key

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs"}
SAMPLE_ROWS = 100  #: the rows in which the separator and the header are found
_CHUNK_CHARS = 1 << 20
_BLANKS = ",;\t \xa0\n"  #: an empty row has nothing else, whichever separator splits it
_is_number = re.compile(r"[-+]?[\d.,]+").fullmatch


def rows(text: str, name: str) -> Iterator[dict[str, str]]:
    """Yield the rows below the header, by the keys of their columns. Raises InvalidArgument, which names `name`."""
    try:
        if declared := re.match(r'"?sep=([^\r\n"])"?[\r\n]', text):  # Excel's way to name the separator
            yield from _rows("\n" + text[declared.end() :].removeprefix("\n"), declared[1])
        else:
            yield from _rows(text, _separator(text))
    except ValueError as error:
        raise InvalidArgument(f"{name}: {error}") from None


def _lines(text: str) -> Iterator[str]:
    """A single `StringIO` would take four bytes for each character of the text."""
    starts = [0]
    while starts[-1] < len(text):
        starts.append(text.find("\n", starts[-1] + _CHUNK_CHARS) + 1 or len(text))
    return chain.from_iterable(io.StringIO(text[start:stop], newline=None) for start, stop in pairwise(starts))


def _reader(text: str, separator: str, *, strict: bool = False) -> Any:
    return csv.reader(_lines(text), delimiter=separator, skipinitialspace=True, strict=strict)


def _filled(reader: Iterator[list[str]]) -> Iterator[list[str]]:
    return (row for row in reader if "".join(row).strip(_BLANKS))


def _sample(text: str, separator: str) -> list[list[str]]:
    """Return the first rows that are not empty."""
    found: list[list[str]] = []
    with suppress(csv.Error):  # the separator may be the wrong one, and `_rows` reports real errors
        found.extend([cell.strip() for cell in row] for row in islice(_filled(_reader(text, separator)), SAMPLE_ROWS))
    return found


def _separator(text: str) -> str:
    """Return the separator that first splits two rows in a row. A title, or a comma in a price, splits only one."""
    ranks = {}
    for separator in SEPARATORS:
        widths = [len(row) for row in _sample(text, separator)]
        first = next((at for at, pair in enumerate(pairwise([*widths, 2])) if min(pair) > 1), None)
        if first is not None:
            ranks[separator] = first, len(set(widths[first:])) > 1
    best = [separator for separator in ranks if ranks[separator] == min(ranks.values())]
    if len(best) > 1:
        raise ValueError(
            f"its columns may be separated by {' or by '.join(map(SEPARATORS.__getitem__, best))}; add a first line "
            f"that names the separator, such as sep={best[0]}"
        )
    return best[0] if best else ","


def _header(sample: list[list[str]]) -> tuple[int, list[str]]:
    """Return the number of titles above the header, and the key of each column. An unnamed column has the key ""."""
    titles = next((at for at, row in enumerate(sample) if len(row) - row.count("") > 1), 0)
    header = sample[titles]
    named = [cell for cell in header if cell]
    is_indented = any(not any(title[: header.index(named[0]) + 1]) for title in sample[:titles])
    if is_indented or (any if titles else all)(map(_is_number, named)):
        raise ValueError(
            f"its first full row, {named!r:.80}, does not look like a header; give each column a name in the first "
            "row, and quote the cells that contain a separator"
        )
    keys = list(map(column_key, header))
    if twice := next((key for at, key in enumerate(keys) if key and key in keys[:at]), ""):
        raise ValueError(f"two columns have the name {twice}; rename one of them")
    while not keys[-1]:
        keys.pop()
    return titles, keys


def _rows(text: str, separator: str) -> Iterator[dict[str, str]]:
    reader, sample = _reader(text, separator, strict=True), _sample(text, separator)
    if not sample:
        raise ValueError("has no header; its first row must name the columns")
    titles, keys = _header(sample)
    width, unnamed = len(keys), [at for at, key in enumerate(keys) if not key]
    try:
        for row in islice(_filled(reader), titles + 1, None):
            values = dict(zip(keys, map(str.strip, row), strict=False))
            if len(row) != width or unnamed:
                _check_cells(row, width, unnamed, reader.line_num)
                values.pop("", None)
            yield values
    except csv.Error as error:
        raise ValueError(f"line {reader.line_num} cannot be read ({error}); check its quotes") from None


def _check_cells(row: list[str], width: int, unnamed: list[int], line: int) -> None:
    if len(row) < width:
        raise ValueError(f"line {line} has only {len(row)} of {width} cells; add the missing separators")
    for at in (*unnamed, *range(width, len(row))):
        if row[at].strip():
            raise ValueError(
                f"line {line} has a value in column {at + 1}, which has no name; name each column in the first row, "
                "and quote the cells that contain a separator"
            )
