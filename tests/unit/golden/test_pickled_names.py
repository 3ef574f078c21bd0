"""This release loads the pickles that earlier releases have stored in jobs, results and histories.

A pickle names each function and class by the module that defines it. `pickled-names.txt` lists the names that can
occur: the helpers of the pickler, the public functions that a script may import, exceptions, and the records that a
task may return. A record's name is followed by its fields, and `=` marks the fields that are passed by keyword.

Never change or remove a line. If a definition moves, its old module must still import it.
"""

import inspect
import pkgutil
from pathlib import Path

LINES = [line.split() for line in Path(__file__).with_name("pickled-names.txt").read_text().splitlines()]


def exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def keeps_fields(name: str, fields: list[str]) -> bool:
    """Whether each value in an old pickle of a record arrives in the field from which it came."""
    positional = [field for field in fields if not field.endswith("=")]
    keywords = [field.removesuffix("=") for field in fields if field.endswith("=")]
    signature = inspect.signature(pkgutil.resolve_name(name))
    try:
        bound = signature.bind(*positional, **{field: field for field in keywords})
    except TypeError:
        return False
    return all(field == value for field, value in bound.arguments.items())


def test_the_names_in_stored_pickles_still_exist():
    assert [name for name, *_ in LINES if not exists(name)] == []


def test_pickled_records_keep_their_fields():
    """Most records are pickled by position, so a new field belongs at the end, and needs a default."""
    assert [name for name, *fields in LINES if fields and not keeps_fields(name, fields)] == []
