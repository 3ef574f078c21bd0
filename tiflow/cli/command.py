"""The base classes of commands. They add the options of `options`."""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import click

from tiflow.cli.options import CONNECTION, OUTPUT, WATCH, given
from tiflow.startup import importing


class Command(click.Command):
    """A command. One that only `reads` has --watch; a `local` one needs no cluster."""

    def __init__(self, *args: Any, reads: bool = False, local: bool = False, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.reads, self.local = reads, local
        self._output = (*OUTPUT, WATCH) if reads else OUTPUT

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*super().get_params(ctx), *self._output, *(() if self.local else CONNECTION)]

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        own = [one for one in self.get_params(ctx) if one not in (*self._output, *CONNECTION)]
        _write_options(ctx, formatter, "Options", own)
        _write_options(ctx, formatter, "Output", self._output)
        if ctx.parent is None:
            _write_options(ctx, formatter, "Connection", CONNECTION)
        elif not self.local:
            formatter.write_paragraph()
            formatter.write_text("`tiflow --help` has --context, --master-addrs and other connection options.")

    def invoke(self, ctx: click.Context) -> Any:
        if self.reads and given().watch:
            from tiflow.cli.watch import watch

            return watch(partial(super().invoke, ctx))
        return super().invoke(ctx)


class Group(click.Group):
    """A group of `Command`s."""

    command_class = Command


class LazyGroup(click.Group):
    """A group that imports a command when it is used. `paths`: MODULE:NAME of each command, in the order of the
    help."""

    def __init__(self, *args: Any, paths: dict[str, str], **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._paths = paths

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._paths)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._paths:
            return None
        module, _, name = self._paths[cmd_name].partition(":")
        with importing():
            found: click.Command = getattr(import_module(module), name)
        return found

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        if args[0] not in self._paths and not (ctx.resilient_parsing or args[0].startswith("-")):
            from difflib import get_close_matches

            similar = " or ".join(get_close_matches(args[0], self._paths, 2))
            ctx.fail(f"No such command {args[0]!r}" + (f" (did you mean {similar}?)" if similar else ""))
        return super().resolve_command(ctx, args)


class CommandGroup(Group, Command):
    """A group that also has the options of a command."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        Command.format_options(self, ctx, formatter)


def command(name: str | None = None, **settings: Any) -> Callable[[Callable[..., Any]], Command]:
    """Like `click.command`, for a `Command`."""
    return click.command(name, Command, **settings)


def _write_options(ctx: click.Context, formatter: click.HelpFormatter, title: str, options: Any) -> None:
    with formatter.section(title):
        records = (one.get_help_record(ctx) for one in options if isinstance(one, click.Option))
        formatter.write_dl([record for record in records if record])
