"""Checks `requires-python` of a project, which uv ignores when it installs only the dependencies."""

import platform
import tomllib

from tiflow.spec.failures import CannotRun
from tiflow.spec.python.versions import LABEL


def check(name: str, project: str) -> None:
    """Raise CannotRun if the text of a pyproject.toml excludes the Python of this executor."""
    from packaging.specifiers import SpecifierSet

    own = platform.python_version().rstrip("+")
    try:
        wanted = tomllib.loads(project)["project"]["requires-python"]
        fits = SpecifierSet(wanted).contains(own, prereleases=True)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):  # none, or uv reports it
        return
    if not fits:
        raise CannotRun(
            f'{name}: pyproject.toml has requires-python = "{wanted}", but this executor runs Python {own}; change '
            f"that, or choose other executors with a selector for their label `{LABEL}`"
        )
