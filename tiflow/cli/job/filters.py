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

F = TypeVar("F", bound=Callable[..., Any])

ALL_PROJECTS = "*"
AGE_MS_MAX = 3_650 * 86_400_000


def _not_empty(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    if value is not None and not value.strip():  # an unset variable in a script must not match all jobs
        raise click.BadParameter("is empty")
    return value


def _split(context: click.Context, option: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    parts = tuple(part.strip() for value in values for part in value.split(","))
    if "" in parts:
        raise click.BadParameter("has an empty value")
    return parts


_LIST: dict[str, Any] = {"multiple": True, "callback": _split}
_OPTIONS = (
    click.option("--state", metavar="STATE,...", help="Only jobs in these states, such as running,failed.", **_LIST),
    click.option(
        "--project",
        type=PROJECT,
        metavar="NAME,...",
        help="Only jobs in these projects, or '*' for all. Default: the context's project, if any.",
        **_LIST,
    ),
    click.option("--type", metavar="TYPE,...", help="Only jobs of these types, such as command or python.", **_LIST),
    click.option(
        "-l", "--label", multiple=True, metavar="KEY=VALUE", help="Only jobs with this label; may be repeated."
    ),
    click.option(
        "--function", metavar="NAME", callback=_not_empty, help="Only calls of this function: app/f, module:f or f."
    ),
    click.option(
        "--schedule", type=SCHEDULE, metavar="NAME", callback=_not_empty, help="Only runs of this schedule."
    ),
    click.option("--search", metavar="TEXT", callback=_not_empty, help="Only jobs whose id contains this text."),
    click.option(
        "--arguments", metavar="TEXT", callback=_not_empty, help="Only jobs whose input preview contains this text."
    ),
    click.option("--error", metavar="TEXT", callback=_not_empty, help="Only jobs whose error contains this text."),
    click.option("--signature", metavar="TEXT", callback=_not_empty, help="Only these failures of `tiflow status`."),
    click.option(
        "--since",
        metavar="TIME",
        callback=_not_empty,
        help="Only jobs submitted after this time, such as 2h (ago) or 2026-11-25T02:30.",
    ),
    click.option("--until", metavar="TIME", callback=_not_empty, help="Only jobs submitted before this time."),
    click.option("--ended-since", metavar="TIME", callback=_not_empty, help="Only jobs that ended after this time."),
    click.option("--ended-until", metavar="TIME", callback=_not_empty, help="Only jobs that ended before this time."),
)


def filter_options(function: F) -> F:
    """Add the filter options. Pass their values to `list_arguments`."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


def list_arguments(filters: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Client.jobs` for the values of the options. Raises InvalidArgument."""
    from tiflow.base.values import parse_pairs
    from tiflow.views.job_filter import parse_states

    labels = parse_pairs(filters["label"], "--label", "team=search")
    if len(labels) < len(set(filters["label"])):
        raise InvalidArgument("--label: the same key is given with two values, so no job can match; remove one")
    projects: str | tuple[str, ...] = ()
    if ALL_PROJECTS not in filters["project"]:
        projects = filters["project"] or default_project(filters)
    return {
        "state": parse_states(filters["state"], "--state"),
        "project": projects,
        "type": filters["type"],
        "labels": labels,
        "function": filters["function"] or "",
        "schedule": filters["schedule"] or "",
        "search": filters["search"] or "",
        "error": filters["error"] or "",
        "signature": filters["signature"] or "",
        "submitted_after_ms": _time_ms(filters["since"], "--since"),
        "submitted_before_ms": _time_ms(filters["until"], "--until"),
        "ended_after_ms": _time_ms(filters["ended_since"], "--ended-since"),
        "ended_before_ms": _time_ms(filters["ended_until"], "--ended-until"),
        "arguments": filters["arguments"] or "",
    }


def default_project(filters: dict[str, Any]) -> str:
    """Return the project of the context if it limits the jobs, otherwise ""."""
    return "" if filters["project"] else connect().project


def scope(filters: dict[str, Any]) -> str:
    """Return a phrase that tells the user that only the context's project is shown, or ""."""
    project = default_project(filters)
    return f" in project {project} (--project '*': all projects)" if project else ""


def _time_ms(text: str | None, key: str) -> int:
    from tiflow.base.values import parse_duration_ms, show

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
