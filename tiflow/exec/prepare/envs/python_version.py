"""Checks `requires-python` of a project, which uv does not always do, and not with a remedy."""

import platform

from tiflow.spec.failures import CannotRun
from tiflow.spec.python.versions import LABEL


def check(name: str, wanted: str) -> None:
    """Raise CannotRun if `wanted` excludes the Python of this executor."""
    from packaging.specifiers import SpecifierSet

    own = platform.python_version().rstrip("+")
    try:
        fits = SpecifierSet(wanted).contains(own, prereleases=True)
    except ValueError:  # uv reports it
        return
    if not fits:
        raise CannotRun(
            f'{name}: pyproject.toml has requires-python = "{wanted}", but this executor runs Python {own}; change '
            f"that, or choose other executors with a selector for their label `{LABEL}`"
        )
