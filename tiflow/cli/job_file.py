"""Job files on the command line."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def errors_name(file: str) -> Iterator[None]:
    """Make errors in fields of a submitted job name the job file and its keys."""
    from tiflow.spec.field_errors import InvalidField

    try:
        yield
    except InvalidField as error:
        raise error.in_file(file) from None
