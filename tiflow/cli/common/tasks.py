"""The option `--task`: INDEX or GROUP/INDEX, as tiflow prints task names."""

from dataclasses import dataclass
from typing import Any

import click


@dataclass(frozen=True)
class Task:
    group: str  #: "": not given
    index: int

    def of(self, group: str) -> "Task":
        """Return the task in the group given by --group ("": not given). Raises BadParameter if they differ."""
        if group and self.group not in ("", group):
            raise click.BadParameter(f"{self.group}/{self.index} is not in --group {group}", param_hint="--task")
        return Task(self.group or group, self.index)


class TaskType(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.5
    name = "[GROUP/]INDEX"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Task:
        if isinstance(value, Task):
            return value
        group, _, index = str(value).rpartition("/")
        if not (index.isascii() and index.isdigit() and len(index) < 10):
            self.fail(f"{value!r} is not a task; use INDEX or GROUP/INDEX, for example main/3", param, ctx)
        return Task(group, int(index))
