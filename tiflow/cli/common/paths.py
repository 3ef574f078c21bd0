"""The argument type for output paths, and a helper that hides credentials from tasks."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click


class OutputPath(click.Path):
    """A path to write to. Refuses an empty name, which is often an unset variable, and `-` unless `allow_dash`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(readable=False, **options)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            or_stdout = ", or - for stdout" if self.allow_dash else ""
            self.fail(f"is empty; specify a path{or_stdout}", param, ctx)
        if value == "-" and not self.allow_dash:
            self.fail("cannot be stdout; specify a path, for example ./-", param, ctx)
        return super().convert(value, param, ctx)


def hide_from_tasks(*paths: str | Path) -> None:
    """Keep the tasks of this user on this machine from reading these credentials. Empty paths are ignored."""
    if sys.platform == "linux" and any(paths):
        from tiflow.exec.supervisor.isolation import private_paths

        with suppress(OSError):  # executors cannot write the list either in this case, and report that in a label
            private_paths.add(map(str, paths))
