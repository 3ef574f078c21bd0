"""Progress of a copy on stderr."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tiflow.base.terminal import size
from tiflow.cli.common.options import given
from tiflow.client.display.progress_bar import ProgressBar


@contextmanager
def copying(total_bytes: int) -> "Iterator[Callable[[int], None]]":
    """Show the progress of a copy. Yields a function to call with the number of bytes of each part."""
    if given().quiet or not sys.stderr.isatty():
        yield lambda size_bytes: None
        return
    done = 0

    def advance(size_bytes: int) -> None:
        nonlocal done
        done += size_bytes
        bar.show(done, total_bytes, f"{size(done)} of {size(total_bytes)}")

    with ProgressBar() as bar:
        yield advance
