"""Finds the other members of a uv workspace that an app needs. See decisions/apps.md.

Tasks run in a copy of the app's directory, which does not contain those members. So a deploy copies their code into
a hidden directory of the app, and the environment that `packages` builds imports them from there.
"""

import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from tiflow.client.apps.settings import AppSettings
from tiflow.client.shipping.local_projects import code_directory, members_of, read_toml, table, workspace_of
from tiflow.spec.packages import LOCK, PROJECT

COPIES = ".tiflow-workspace"


def copied_members(settings: AppSettings) -> dict[str, str]:
    """Map the code directory of each needed member to its place in the deployed files. Raises InvalidArgument."""
    packages = settings.options.get("packages")
    if not isinstance(packages, str) or Path(packages) not in (Path(LOCK), Path(PROJECT)):
        return {}
    workspace = workspace_of(str(settings.root))
    directories = [workspace, *members_of(workspace, read_toml(f"{workspace}/{PROJECT}"))]
    unvisited = {_name_in(_project(directory).get("name", "")): directory for directory in directories}
    copies = {}
    pending = [str(settings.root)]
    while pending:
        for name in _dependencies(_project(pending.pop())):
            if not name or name not in unvisited:
                continue
            directory = unvisited.pop(name)
            pending.append(directory)
            code = code_directory(directory)
            if not Path(code).is_relative_to(settings.root):
                copies[code] = f"{COPIES}/{name}"
    return copies


def _project(directory: str) -> dict[str, Any]:
    return table(read_toml(f"{directory}/{PROJECT}"), "project")


def _dependencies(project: dict[str, Any]) -> Iterator[str]:
    """Return the names of all packages that a project may need. Only uv evaluates extras and markers."""
    lists = [project.get("dependencies"), *table(project, "optional-dependencies").values()]
    return map(_name_in, chain.from_iterable(one for one in lists if isinstance(one, list)))


def _name_in(requirement: object) -> str:
    """Return the normalized name (PEP 503). The light client does not have the library `packaging`."""
    name = re.split(r"[^\w.-]", str(requirement).strip())[0]
    return re.sub(r"[-_.]+", "-", name).lower()
