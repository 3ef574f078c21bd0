"""Reads the `AppSpec` of the versions and tasks that releases up to 0.4 have stored, which is in their variables."""

from collections.abc import Mapping

from msgspec.structs import replace

from tiflow.spec.deployed.apps import AppVersion
from tiflow.spec.model import NO_APP, AppSpec, TaskSpec

#: the variables that hold a field of `AppSpec` as JSON, as words with spaces between them, and as it is
JSON = {"defaults": "TIFLOW_APP_DEFAULTS", "celery": "TIFLOW_APP_CELERY"}
WORDS = {name: f"TIFLOW_APP_{name.upper()}" for name in ("modules", "middleware", "qualified", "startable")}
TEXTS = {
    "shared_as": "TIFLOW_APP_SHARING",
    "requires_python": "TIFLOW_APP_PYTHON",
    "broker_url": "TIFLOW_APP_DEFAULT_BROKER",
}
ALWAYS_FORK = "TIFLOW_APP_ALWAYS_FORK"  #: "prefork", or else "1"
VARIABLES = frozenset({*JSON.values(), *WORDS.values(), *TEXTS.values(), ALWAYS_FORK})


def read_task(task: TaskSpec) -> TaskSpec:
    """Return a task spec in today's form."""
    if VARIABLES.isdisjoint(task.env) or task.app != NO_APP:
        return task
    return _converted(task)


def read_version(version: AppVersion) -> AppVersion:
    """Return a version in today's form. Even one without such variables gets a record, or else a caller could set
    them, and lead its task into the directories of another app."""
    if version.code.app != NO_APP:
        return version
    return replace(version, code=_converted(version.code))


def without_variables(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name not in VARIABLES}


def _converted(task: TaskSpec) -> TaskSpec:
    env = task.env
    fields: dict[str, object] = {field: env[name] for field, name in TEXTS.items() if name in env}
    fields |= {field: env[name].encode() for field, name in JSON.items() if name in env}
    fields |= {field: tuple(env[name].split()) for field, name in WORDS.items() if name in env}
    if env.get(ALWAYS_FORK):
        fields["forks_anyway"] = "prefork" if env[ALWAYS_FORK] == "prefork" else "always"
    return replace(task, env=without_variables(env), app=replace(AppSpec(is_converted=True), **fields))
