"""The setting `[dedicated]` of executors and of executor groups. `sched.plan.dedicated_executors` applies it."""

import re
from collections.abc import Container

from msgspec import Struct

from tiflow.base.text import show
from tiflow.base.toml import Where
from tiflow.errors import InvalidArgument
from tiflow.spec.model import Dedication, is_automatic
from tiflow.spec.rules import ID_CHARS, ID_WORDS

PROJECTS_MAX = 64


class DedicatedConfig(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Keeps other work away from an executor. See `Dedication` for the fields."""

    projects: tuple[str, ...] = ()
    label: str = ""


def parse_dedication(config: DedicatedConfig, labels: Container[str], where: Where = str) -> Dedication | None:
    """Return the dedication of an executor with these labels; None if it takes all work. Raises InvalidArgument."""
    key = where("dedicated.projects")
    if len(config.projects) > PROJECTS_MAX:
        raise InvalidArgument(f"{key}: must have at most {PROJECTS_MAX} projects, got {len(config.projects)}")
    for project in config.projects:
        if not re.fullmatch(ID_CHARS, project):
            raise InvalidArgument(f"{key} = {show(project)}: the name of a project must be {ID_WORDS}")

    setting = f"{where('dedicated.label')} = {show(config.label)}"
    if is_automatic(config.label):
        raise InvalidArgument(f"{setting}: tiflow sets this label automatically; use a label of your own")
    if config.label and config.label not in labels:
        raise InvalidArgument(
            f'{setting}: must be the name of one of the executor\'s labels, such as "group" for the label group=gpu'
        )
    if not config.projects and not config.label:
        return None
    return Dedication(tuple(sorted(set(config.projects))), config.label)
