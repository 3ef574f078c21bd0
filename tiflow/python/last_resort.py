"""Lets workers import the packages that are installed for the client, if they have no others of these names and can
read the directories.

These directories are entries of `path` that cannot exist, so they have no effect until `split` translates them.
"""

from collections.abc import Iterable

from tiflow.python.versions import PYTHON
from tiflow.spec.paths import NOWHERE

_PREFIX = f"{NOWHERE}/installed-"
_OF_THIS_PYTHON = f"{_PREFIX}{PYTHON}/"


def entries(directories: Iterable[str]) -> list[str]:
    """Return the entries of `path` for absolute directories with packages for this version of Python. Those of
    Windows are left out."""
    return [_OF_THIS_PYTHON + directory[1:] for directory in directories if directory.startswith("/")]


def split(path: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the directories for the front of `sys.path`, and those for its end."""
    first = [entry for entry in path if not entry.startswith(_PREFIX)]
    return first, [entry[len(_OF_THIS_PYTHON) - 1 :] for entry in path if entry.startswith(_OF_THIS_PYTHON)]
