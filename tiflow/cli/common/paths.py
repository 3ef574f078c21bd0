"""The type of options and arguments that name what a command writes, and the hiding of credentials."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click


class OutputPath(click.Path):
    """Refuses an empty name, which is often an unset variable, and `-` unless `allow_dash` makes it stdout."""

    def __init__(self, **options: Any) -> None:
        super().__init__(readable=False, **options)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail(f"is empty; name a path{', or - for stdout' * self.allow_dash}", param, ctx)
        if value == "-" and not self.allow_dash:
            self.fail("cannot be stdout; name a path, for example ./-", param, ctx)
        return super().convert(value, param, ctx)


def hide_from_tasks(*paths: str | Path) -> None:
    """Keep the tasks of this user on this machine from reading these credentials. Empty paths are ignored."""
    if sys.platform == "linux" and any(paths):
        from tiflow.exec.sandbox import private_paths

        with suppress(OSError):  # executors then cannot write the list either, and their label says so
            private_paths.add(map(str, paths))
