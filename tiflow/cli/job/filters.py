"""The options that filter jobs."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TypeVar

import click

from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import PROJECT, SCHEDULE
from tiflow.cli.common.options import given
from tiflow.errors import InvalidArgument
from tiflow.views.job_filter import DEFAULTS, RULES, parse_states

F = TypeVar("F", bound=Callable[..., Any])

ALL_PROJECTS = "*"
AGE_MS_MAX = 3_650 * 86_400_000
_OPTIONS = {name: rule for name, rule in RULES.items() if rule.option}
_COMPLETED = {"project": PROJECT, "schedule": SCHEDULE}


def _one_value(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> str | None:
    if len(values) > 1:  # keeping only the last one would select more jobs
        remedy = ', as in "customer=7, region=asia"' if option.name == "arguments" else ""
        raise click.BadParameter(f"must be given only once{remedy}")
    if values and not values[0].strip():  # an unset variable in a script must not match all jobs
        raise click.BadParameter("is empty")
    return values[0] if values else None


def _split(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    parts = tuple(part.strip() for value in values for part in value.split(","))
    if "" in parts:
        raise click.BadParameter("has an empty value")
    return parts


def filter_options(function: F) -> F:
    """Add an option for each field of `JobFilter`. Pass their values to `list_arguments`."""
    for name, rule in reversed(_OPTIONS.items()):
        *flags, metavar = rule.option.split()
        settings: dict[str, Any] = {"multiple": True, "callback": _one_value}
        if DEFAULTS[name] == ():
            settings["callback"] = _split if metavar.endswith(",...") else None
        option = click.option(*flags, type=_COMPLETED.get(name), metavar=metavar, help=rule.help, **settings)
        function = option(function)
    return function


def list_arguments(filters: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Client.jobs` for the values of the options. Raises InvalidArgument."""
    from tiflow.base.text import parse_pairs

    labels = parse_pairs(filters["label"], "--label", "team=search")
    if len(labels) < len(set(filters["label"])):
        raise InvalidArgument("--label: the same key is given with two values, so no job can match; remove one")
    projects: str | tuple[str, ...] = ()
    if ALL_PROJECTS not in filters["project"]:
        projects = filters["project"] or default_project(filters)
    arguments: dict[str, Any] = {}
    for name, rule in _OPTIONS.items():
        *_, flag, metavar = rule.option.split()
        value = filters[flag.removeprefix("--").replace("-", "_")]
        if metavar == "TIME":
            arguments[rule.keyword] = _time_ms(value, flag)
        else:
            arguments[rule.keyword] = value or DEFAULTS[name]
    return arguments | {"state": parse_states(filters["state"], "--state"), "project": projects, "labels": labels}


def default_project(filters: dict[str, Any]) -> str:
    """Return the project of the context if it limits the jobs, otherwise ""."""
    return "" if filters["project"] else connect().project


def scope(filters: dict[str, Any]) -> str:
    """Return a phrase that tells the user that only the context's project is shown, or ""."""
    project = default_project(filters)
    return f" in project {project} (--project '*': all projects)" if project else ""


def _time_ms(text: str | None, key: str) -> int:
    from tiflow.base.durations import parse_duration_ms
    from tiflow.base.text import show

    if text is None:
        return 0
    try:
        if "-" not in text:
            return int(time.time() * 1_000) - parse_duration_ms(text, key, 0, AGE_MS_MAX)
        at = datetime.fromisoformat(text)
        at = at.replace(tzinfo=UTC) if given().utc and at.tzinfo is None else at
        return max(1, int(at.timestamp() * 1_000))  # 0 would mean no limit
    except (InvalidArgument, ValueError, OverflowError):
        raise InvalidArgument(
            f"{key} = {show(text)}: must be an age such as 30m or 7d (at most 3650d), or a time such as "
            "2026-11-25T02:30"
        ) from None
