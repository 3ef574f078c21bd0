"""Notices when pyproject.toml has changed since uv.lock was written. Executors install only what is locked."""

import logging
import tomllib
from contextlib import suppress
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name


def warn_if_stale(path: str, lock: str, project: str) -> None:
    """Warn if the lock file is out of date. `lock` and `project` are the contents of the two files."""
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):  # uv reports invalid files
        if missing := _not_locked(lock, tomllib.loads(project)["project"]):
            logging.getLogger(__name__).warning(
                "packages = %s is out of date, so tasks may lack what pyproject.toml requires: %s; run `uv lock`",
                path,
                ", ".join(missing),
            )


def _not_locked(lock: str, project: dict[str, Any]) -> list[str]:
    # parsing the whole lock file would take longer than a short job
    own = lock.split(f'[[package]]\nname = "{canonicalize_name(project["name"])}"\n')[1].partition("[[package]]")[0]
    locked = tomllib.loads(own).get("package", {}).get("metadata", {}).get("requires-dist", [])
    return [text for text in project["dependencies"] if not any(_is_same(Requirement(text), one) for one in locked)]


def _is_same(wanted: Requirement, locked: dict[str, Any]) -> bool:
    has_source = not locked.keys().isdisjoint(("git", "url", "path", "directory", "editable", "virtual"))
    return (
        canonicalize_name(wanted.name) == locked["name"]
        and set(map(canonicalize_name, wanted.extras)) == set(locked.get("extras", ()))
        and "extra ==" not in locked.get("marker", "")
        and (has_source or wanted.specifier == SpecifierSet(locked.get("specifier", "")))
    )
