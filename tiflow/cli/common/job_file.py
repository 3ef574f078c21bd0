"""Job files on the command line."""

import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from tiflow.cli.common.names import PROJECT
from tiflow.cli.common.output import note
from tiflow.errors import InvalidArgument

if TYPE_CHECKING:
    from tiflow.spec.model import JobSpec

_set_option = click.option(
    "--set",
    "sets",
    multiple=True,
    metavar="KEY=VALUE",
    help="Override a key of the job file: retries=5, env.MODE=fast. "
    "VALUE is parsed as TOML, or else taken as a string. May be repeated.",
)
project_option = click.option(
    "--project",
    default="",
    type=PROJECT,
    metavar="NAME",
    help="Project of the job. Default: from the job file, context or token.",
)
_ITEMS = ("items", "items-glob", "items-file", "items-table")
_PART = r'"[^"]+"|[^\s."=]+'


def set_options(command: Callable[..., Any]) -> Any:
    """Add the options that override keys of the job file. The command receives them all in `sets`."""

    @click.option(
        "--on-failure",
        metavar="TARGET",
        help="If the job fails, notify a URL or secret:PROJECT/NAME, or run a job file or '[\"COMMAND\"]'.",
    )
    @click.option("--on-success", metavar="TARGET", help="Like --on-failure, but used when the job succeeds.")
    @_set_option
    @wraps(command)
    def wrapper(sets: tuple[str, ...], on_failure: str | None, on_success: str | None, **others: Any) -> Any:
        targets = {"on-failure": on_failure, "on-success": on_success}
        more = (f"{key}={_target(text)}" for key, text in targets.items() if text is not None)
        return command(sets=(*sets, *more), **others)

    return wrapper


def _target(text: str) -> str:
    from tiflow.spec.follow_ups import is_job_file

    return os.path.abspath(text) if is_job_file(text) else text


def load(file: str, id: str = "", project: str = "", sets: Iterable[str] = ()) -> "tuple[JobSpec, str]":
    """Read a job file, and apply --id, --project and --set. See `parse`."""
    return parse(read(file, sets), file, id, project)


def load_for_now(file: str, id: str, project: str, sets: Iterable[str]) -> "tuple[JobSpec, str]":
    """Like `load`, but a file with `cron` becomes a single run, with its placeholders filled for the present time."""
    tree = read(file, ())  # only once, because the file may be a pipe
    if "cron" not in tree:
        return parse(with_sets(tree, sets), file, id, project)

    from msgspec.structs import replace

    from tiflow.spec import cron, follow_ups, model, option_kinds, options, placeholders

    tree.pop("id", None)  # it names the schedule, and would allow only one trial
    with_sets(tree, sets)
    timing = options.check_options({key: tree.pop(key, None) for key in option_kinds.SCHEDULE_KINDS}, options.DEPLOY)
    zone = timing.get("timezone") or "UTC"
    now = model.ScheduledTime(cron.iso_local(int(time.time() * 1_000), zone), zone)
    spec, project = parse(tree, file, id, project)
    note(f"running {file} once, for {now.local}; `tiflow deploy {quote(file)}` creates its schedule")
    # a client cannot give the job itself a scheduled time
    return follow_ups.changed(spec, lambda job: replace(job, task=placeholders.with_time(job.task, now))), project


def read(file: str, sets: Iterable[str]) -> dict[str, Any]:
    """Return the keys of a job file with --set applied. Raises InvalidArgument."""
    from tiflow.base.toml import read_toml

    return with_sets(read_toml(file, "job file"), sets)


def with_sets(tree: dict[str, Any], sets: Iterable[str]) -> dict[str, Any]:
    for setting in sets:
        _apply(tree, setting)
    return tree


def parse(tree: dict[str, Any], file: str, id: str, project: str) -> "tuple[JobSpec, str]":
    """Convert the keys of a job file. Items in other files are not read. Raises InvalidArgument.

    Return the job and the project that was explicitly chosen for it, or "". The project is returned separately
    because a JobSpec cannot distinguish "default" from no choice.
    """
    from pathlib import Path

    from tiflow.spec.job_file import parse_job

    if project:
        tree["project"] = project
    spec = parse_job(tree, file, Path(file).parent.resolve(), id)
    return spec, spec.project if "project" in tree else ""


@contextmanager
def errors_name(file: str) -> Iterator[None]:
    """Rewrite errors about the fields of a submitted job so that they refer to the job file and its keys."""
    from tiflow.spec.field_errors import InvalidField

    try:
        yield
    except InvalidField as error:
        raise error.in_file(file) from None


def _apply(tree: dict[str, Any], setting: str) -> None:
    key, equals, text = setting.partition("=")
    if not equals or not re.fullmatch(rf"(?:{_PART})(?:\.(?:{_PART}))*", key.strip()):
        raise InvalidArgument(f"--set {setting}: must be KEY=VALUE, for example retries=5 or resources.cpu=2")
    *parents, last = (part.strip('"') for part in re.findall(_PART, key))
    table: Any = tree
    for part in parents:
        table = table.setdefault(part, {})
        if not isinstance(table, dict):
            raise InvalidArgument(f"--set {setting}: {part} is not a table; set it as a whole")
    if last in (*_ITEMS, "count") and not parents:
        items = next((one for one in _ITEMS if one in table), "")
        if last == "count" and items:
            raise InvalidArgument(
                f"--set {setting}: the file has {items}, with a task for each item; choose other items instead: "
                """--set 'items=["a", "b"]'"""
            )
        for other in (*_ITEMS, "count"):  # these keys are mutually exclusive
            table.pop(other, None)
    is_text = parents[-1:] in (["env"], ["labels"])  # env.DEBUG=1 means "1"
    value = _value(text, setting)
    table[last] = text if is_text and not isinstance(value, str) else value


def _value(text: str, setting: str) -> Any:
    import tomllib

    from tiflow.base.counting import TOO_DEEP
    from tiflow.base.toml import BACKSLASH

    try:
        return tomllib.loads(f"value = {text}")["value"]
    except RecursionError:
        raise InvalidArgument(f"--set {setting:.80}: {TOO_DEEP}") from None
    except ValueError:
        if text.startswith(("[", '"')):
            remedy = BACKSLASH if "\\" in text else """protect its quotes from the shell: --set 'items=["a"]'"""
            raise InvalidArgument(f"--set {setting}: the value is not TOML; {remedy}") from None
        return text
