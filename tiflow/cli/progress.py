"""Progress of a copy on stderr."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def copying(total_bytes: int) -> "Iterator[Callable[[int], None]]":
    """Show the progress of a copy. Yields a function to call with the number of bytes of each part."""
    if not sys.stderr.isatty():
        yield lambda size_bytes: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TransferSpeedColumn

    columns = (BarColumn(bar_width=30), DownloadColumn(), TransferSpeedColumn())
    with Progress(*columns, console=Console(stderr=True)) as progress:
        bar = progress.add_task("", total=total_bytes)
        yield lambda size_bytes: progress.advance(bar, size_bytes)
