"""Remembers the masters that the leader has announced, so that `join` may name masters that were replaced since."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tiflow.security.files import write_file

_FILE = "known-masters"


def recall(data_dir: str, join: Sequence[str]) -> list[str]:
    """Return the addresses to try. A changed `join` may name another cluster, so it voids the saved addresses."""
    with suppress(OSError, ValueError):
        saved_join, masters = Path(data_dir, _FILE).read_text().split()
        if saved_join == ",".join(join):
            return list(dict.fromkeys([*join, *masters.split(",")]))
    return list(join)


def remember(data_dir: str, join: Sequence[str], masters: Sequence[str]) -> None:
    if {*join, *masters} != set(recall(data_dir, join)):
        with suppress(OSError):  # the next session tries again
            write_file(Path(data_dir, _FILE), f"{','.join(join)}\n{','.join(masters)}\n".encode())
