"""Checks a job before it is sent, for a quick error and for warnings. The leader checks it again."""

import logging
from functools import lru_cache

from tiflow.errors import InvalidArgument
from tiflow.python import previews
from tiflow.spec import placeholders
from tiflow.spec.data.items import check_texts
from tiflow.spec.follow_ups import all_task_specs
from tiflow.spec.images import engine_in
from tiflow.spec.model import (
    Command,
    JobSpec,
)
from tiflow.spec.validate import check_job


def check(spec: JobSpec) -> None:
    """Raise InvalidArgument for an invalid job, and warn about its commands."""
    if not isinstance(spec, JobSpec):
        raise InvalidArgument(f"spec = {spec!r:.80}: must be a job, as returned by tiflow.load_job")
    check_job(spec)
    for task in all_task_specs(spec):
        if isinstance(task.work, Command):
            warn_about(
                task.work, has_items=bool(task.items or task.items_from or task.has_pages), has_rows=task.has_rows
            )
        elif any(map(placeholders.has_item, task.outputs)):
            check_texts(task.items, "items")


def warn_about(command: Command, *, has_items: bool, has_rows: bool = False) -> None:
    """Log a warning for each likely mistake in a command."""
    if has_items and any(
        placeholders.has_item(one, has_rows=has_rows) for one in placeholders.possible_scripts(command, {})
    ):
        _warn_once_about_script(tuple(command.argv))
    engine = engine_in(command)
    if engine:
        logging.getLogger(__name__).warning(
            "tiflow cannot stop a container that `%s run` starts, so it may still run after a timeout and alongside "
            "the next attempt; set the option `image` instead, and put only the command in argv",
            engine,
        )


@lru_cache(maxsize=1024)
def _warn_once_about_script(argv: tuple[str, ...]) -> None:
    logging.getLogger(__name__).warning(
        "{item} is part of a script in the command `%s`, so tasks fail if their item has spaces or special "
        "characters; %s",
        previews.command_text(argv),
        placeholders.REMEDY,
    )
