"""Reads the rows of a table that a spreadsheet has saved as text. See docs/reference/job-files.md."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, compress, islice, pairwise, repeat, zip_longest
from typing import Any

from tiflow.base.secret_patterns import is_secret_name
from tiflow.errors import MASK, InvalidArgument
from tiflow.spec.placeholders import column_key

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs"}
SAMPLE_ROWS = 100  #: the rows in which the separator and the header are found
_CHUNK_CHARS, _BLOCK_ROWS = 1 << 20, 256
_BLANKS = ",;\t \xa0\n"  #: an empty row has nothing else, whichever separator splits it
_is_number = re.compile(r"[-+]?[\d.,]+").fullmatch


def rows(text: str, name: str) -> Iterator[dict[str, str]]:
    """Yield the rows below the header, by the keys of their columns. Raises InvalidArgument, which names `name`."""
    return chain.from_iterable(_blocks(text, name))


def _blocks(text: str, name: str) -> Iterator[Iterator[dict[str, str]]]:
    """Yield many rows at a time, so that a regular row costs no Python instruction."""
    declared = re.match(r'"?sep=([^\r\n"])"?(\r\n?|\n)', text)  # Excel's way to name the separator
    text = text[declared.end() :] if declared else text
    try:
        separator = declared[1] if declared else _separator(text)
        titles, keys = _header(sample := _sample(text, separator))
        reader = _reader(text, separator, strict=True)
        done = next(islice((number for number, row in enumerate(reader, 1) if _is_filled(row)), titles, None))
        *above, header = islice(_reader(text, separator), done)
        _check_titles(text, above, separator)
        _check_is_no_note(sample, titles, done)
        named = list(filter(None, keys))
        secrets = {column: key for column, key in enumerate(keys) if is_secret_name(key)}
        while block := list(islice(reader, _BLOCK_ROWS)):
            first, done = done + 1, done + len(block)
            _check_block(block, first, header, secrets)
            if len(named) == 1 or named != keys or set(map(len, block)) != {len(keys)}:
                block = [_cells(row, keys, number) for number, row in enumerate(block, first) if _is_filled(row)]
            stripped = zip(*(map(str.strip, column) for column in zip(*block, strict=True)), strict=True)
            yield map(dict, map(zip, repeat(named), filter(any, stripped)))
    except csv.Error as error:
        raise InvalidArgument(f"{name}: line {reader.line_num} cannot be read ({error}); check its quotes") from None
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


def _is_filled(row: list[str]) -> bool:
    return bool("".join(row).strip(_BLANKS))


def _sample(text: str, separator: str) -> list[list[str]]:
    """Return the first rows that are not empty."""
    found: list[list[str]] = []
    with suppress(csv.Error):  # the separator may be the wrong one, and `_blocks` reports real errors
        found.extend(
            [cell.strip() for cell in row]
            for row in islice(filter(_is_filled, _reader(text, separator)), SAMPLE_ROWS)
        )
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
    if not sample:
        raise ValueError("has no header; its first row must name the columns")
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
    if twice := next((key for key, count in Counter(keys).items() if key and count > 1), ""):
        raise ValueError(f"two columns have the name {twice}; rename one of them")
    while not keys[-1]:
        keys.pop()
    return titles, keys


def _check_titles(text: str, above: list[list[str]], separator: str) -> None:
    """Raise ValueError if the rows above the header may be the first rows of a table of one column.

    A spreadsheet fills a title up with separators, and writes no space after a separator."""
    bare = [number for number, row in enumerate(above, 1) if len(row) == 1 and _is_filled(row)]
    if not bare:
        return
    header = next(islice(_lines(text), len(above), None))
    if bare[-1] == len(above) or f"{separator} " in header or (len(bare) > 1 and header.count(separator) == 1):
        other = "," if separator == ";" else ";"
        raise ValueError(
            f"row {bare[-1]} may be a title, or belong to a table of one column; remove the title, or for one "
            f"column, add a first line sep={other}"
        )


def _check_is_no_note(sample: list[list[str]], titles: int, number: int) -> None:
    """Raise ValueError if the header may be a row of a table of one column, beside which someone has typed a note."""
    below = [len(row) - row.count("") for row in sample[titles + 1 :]]
    is_unusual = titles > 1 or (titles and len(below) > 2)  # one title is common, so it needs more evidence
    if is_unusual and (2 * below.count(1) > len(below) or not below):
        raise ValueError(
            f"row {number} may be the header, or a row of a single column with a note beside it; remove the rows "
            "above the header, or give the column of the note a name in the first row"
        )


def _check_block(block: list[list[str]], first: int, header: list[str], secrets: dict[int, str]) -> None:
    """Raise ValueError for rows that are no data: the header of a second export, or a row that tiflow has masked."""
    if header in block:
        raise ValueError(f"row {first + block.index(header)} repeats the header; remove it, or rename a column")
    for column, key in secrets.items():
        for number, row in enumerate(block, first):
            if row[column : column + 1] == [MASK]:
                raise ValueError(f"row {number} has {MASK} as its {key}; restore the value, or remove the column")


def _cells(row: list[str], keys: list[str], number: int) -> list[str]:
    """Return the cells in the columns that have a name. Raises ValueError if that would lose or invent a value."""
    if len(row) < len(keys):
        raise ValueError(f"row {number} has only {len(row)} of {len(keys)} cells; add the missing separators")
    for column, (cell, key) in enumerate(zip_longest(row, keys), 1):
        if not key and cell.strip():
            raise ValueError(
                f"row {number} has a value in column {column}, which has no name; name each column in the header, "
                "and quote the cells that contain a separator"
            )
    return list(compress(row, keys))
