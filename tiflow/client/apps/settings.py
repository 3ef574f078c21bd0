"""Reads the table `[tool.tiflow]` of a pyproject.toml."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tiflow.base.arguments import check_type
from tiflow.base.toml import read_toml
from tiflow.base.values import show, suggest
from tiflow.client.apps.celery_settings import CELERY_KEYS, CELERY_MODULE, CelerySettings, parse_celery
from tiflow.errors import InvalidArgument
from tiflow.spec.deployed.apps import check_app_name
from tiflow.spec.model import ForkMode
from tiflow.spec.options import DEPLOY_KINDS, SCHEDULE_KINDS, START, TASK, check_options

FILE_NAME = "pyproject.toml"
MODULES_MAX = 1_000
_OPTIONS = ("project", "setup", "env", "secrets", "packages", "image", "selectors", "inputs")
_KEYS = ("app", "modules", "defaults", "fork", *CELERY_KEYS, *_OPTIONS)
#: the options that describe a single function or a single call, and so cannot be in `defaults`
_NO_DEFAULTS = {
    *("id", "unique", "delay", "limit", "concurrency", "calls_per_worker", "gang", "outputs", "working_dir"),
    *DEPLOY_KINDS,
    *SCHEDULE_KINDS,
}
_EXAMPLE = 'add a table [tool.tiflow] with app = "shop" and modules = ["shop.tasks"]'


@dataclass(frozen=True)
class AppSettings:
    """The content of `[tool.tiflow]`."""

    root: Path  #: the directory of the pyproject.toml
    name: str
    modules: tuple[str, ...]
    options: dict[str, Any]  #: as `check_options` returns them
    defaults: dict[str, Any]  #: the options for all tasks, likewise
    fork: ForkMode = "auto"  #: whether workers may be forked after the imports
    celery: CelerySettings | None = None


def find_root(directory: str | os.PathLike[str]) -> Path | None:
    """Return the nearest directory, from this one upwards, whose pyproject.toml has `[tool.tiflow]`.

    Raises:
        InvalidArgument: The directory does not exist, or a pyproject.toml cannot be read.
    """
    start = Path(directory).resolve()
    if start.name == FILE_NAME:
        start = start.parent
    if not start.is_dir():
        raise InvalidArgument(f"{os.fspath(directory)}: must be the directory of an app")
    for candidate in (start, *start.parents):
        if (candidate / FILE_NAME).is_file() and _table(candidate) is not None:
            return candidate
    return None


def read_settings(directory: str | os.PathLike[str]) -> AppSettings:
    """Return the settings of the app to which a directory belongs. Raises InvalidArgument."""
    root = find_root(directory)
    if root is None:
        raise InvalidArgument(f"no {FILE_NAME} in {Path(directory).resolve()} or above describes an app; {_EXAMPLE}")
    try:
        return _parse(root, _table(root))
    except InvalidArgument as error:
        raise InvalidArgument(f"{root / FILE_NAME}: [tool.tiflow]: {error}") from None


def _table(root: Path) -> Any:
    tools = read_toml(str(root / FILE_NAME), "path").get("tool")
    if not isinstance(tools, dict):
        return None
    return tools.get("tiflow")


def _parse(root: Path, table: Any) -> AppSettings:
    if not isinstance(table, dict):
        raise InvalidArgument(f"must be a table; {_EXAMPLE}")
    for key, value in table.items():
        if key not in _KEYS:
            raise InvalidArgument(f"unknown key {key} = {show(value)}; {suggest(key, _KEYS)}")
    if not table.get("app"):
        raise InvalidArgument(f"app: is required; {_EXAMPLE}")
    celery = parse_celery(table)
    if celery is None and not table.get("modules"):
        raise InvalidArgument(f"modules: is required; {_EXAMPLE}")
    table.setdefault("modules", [])
    check_type("app", table["app"], str)
    check_app_name("app", table["app"])
    check_type("modules", table["modules"], list[str])
    if len(table["modules"]) > MODULES_MAX:
        raise InvalidArgument(f"modules: must have at most {MODULES_MAX} entries; split the app")
    for module in table["modules"]:
        if not all(map(str.isidentifier, module.replace("*", "x").split("."))) or module.endswith(".py"):
            raise InvalidArgument(
                f'modules: {show(module)} must be a dotted module name such as "shop.tasks", or "*.tasks"'
            )
    check_type("inputs", table.get("inputs", []), list[str])
    options = check_options({key: table.get(key) for key in _OPTIONS}, START)
    fork: ForkMode = "auto"
    if "fork" in table:
        check_type("fork", table["fork"], bool)
        fork = "shared" if table["fork"] else "never"
    modules = sorted(set(table["modules"]))
    if celery is not None:
        modules.insert(0, CELERY_MODULE)  # Celery sets Django up, which the other modules may need
    return AppSettings(root, table["app"], tuple(modules), options, _defaults(table), fork, celery)


def _defaults(table: dict[str, Any]) -> dict[str, Any]:
    check_type("defaults", table.get("defaults", {}), dict[str, Any])
    defaults = {key.replace("-", "_"): value for key, value in table.get("defaults", {}).items()}
    for key in defaults:
        if key in _OPTIONS:
            raise InvalidArgument(f"defaults.{key}: applies to the whole app; move it out of defaults")
        if key in _NO_DEFAULTS:
            raise InvalidArgument(f"defaults.{key}: does not apply to all tasks; set it in a decorator")
    try:
        return check_options(defaults, TASK, "defaults.{}".format)
    except TypeError as error:
        raise InvalidArgument(f"defaults: {error}") from None
