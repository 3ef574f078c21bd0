"""The argument type for output paths."""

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
