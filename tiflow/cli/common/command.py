"""The base classes of commands. They add the options of `options`."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

import click

from tiflow.base.startup import importing
from tiflow.base.systems import require_linux
from tiflow.cli.common.options import CONNECTION, FOLLOW, LONG_FORMAT, OUTPUT, STALE, WATCH, given

#: commands of other tools, and ours for the same purpose
_HABITS = {
    **dict.fromkeys(("status", "describe", "show", "inspect"), "get"),
    **dict.fromkeys(("stop", "kill"), "cancel"),
    **dict.fromkeys(("rm", "remove"), "delete"),
    "ls": "list",
    "logs": "log",
    "log": "logs",
}
PROJECT_HINT = "write PROJECT:ID for a job or schedule of another project, or set TIFLOW_PROJECT"


class Command(click.Command):
    """A command. One that only `reads` has --watch, and with `stale` also --stale. For one that `follows` changes by
    itself, --watch means --follow. A `local` one needs no cluster."""

    def __init__(
        self,
        *args: Any,
        reads: bool = False,
        stale: bool = False,
        follows: bool = False,
        local: bool = False,
        **settings: Any,
    ) -> None:
        super().__init__(*args, **settings)
        self.reads, self.stale, self.follows, self.local = reads, stale, follows, local
        has_output = any("--output" in one.opts for one in self.params)
        optional = ((WATCH, reads), (FOLLOW, follows), (STALE, stale), (LONG_FORMAT, not has_output))
        self._output = (*OUTPUT, *(option for option, has in optional if has))

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*super().get_params(ctx), *self._output, *(() if self.local else CONNECTION)]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name == "--project" and not self.local:
                ctx.fail(f"--project: this command does not have it; {PROJECT_HINT}")
            raise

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
        options, run = given(), super().invoke
        if ctx.parent is None:  # the root only takes the options for its commands
            return run(ctx)
        if options.stale and not self.stale:
            ctx.fail("--stale: this command does not have it")
        if options.watch and not (self.reads or self.follows):
            ctx.fail("--watch: this command does not have it")
        if options.watch and self.follows:
            options.watch = False
            ctx.params |= {"follow": True} if "follow" in ctx.params else {}

        def once() -> Any:
            if options.stale:
                from tiflow.cli.common.connection import connect
                from tiflow.cli.common.outage import allow_stale

                allow_stale(connect())
            return run(ctx)

        if options.watch:
            from tiflow.cli.common.watch import watch

            return watch(once)
        return once()


class Group(click.Group):
    """A group of `Command`s."""

    command_class = Command

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        name = args[0]
        if not (ctx.resilient_parsing or name.startswith("-")) and self.get_command(ctx, name) is None:
            from difflib import get_close_matches

            names = self.list_commands(ctx)
            similar = _HABITS[name] if _HABITS.get(name) in names else " or ".join(get_close_matches(name, names, 2))
            ctx.fail(f"No such command {name!r}" + (f" (did you mean {similar}?)" if similar else ""))
        return super().resolve_command(ctx, args)


class LazyGroup(Group):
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


class CommandGroup(Group, Command):
    """A group that also has the options of a command."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        Command.format_options(self, ctx, formatter)


def command(name: str | None = None, **settings: Any) -> Callable[[Callable[..., Any]], Command]:
    """Like `click.command`, but add the options for the output and the connection.

    With `reads=True`, the command changes nothing and also has --watch. With `local=True`, it needs no cluster.
    """
    return click.command(name, Command, **settings)


def only_on_linux() -> None:
    """Refuse the current command on other systems, which lack the packages and system calls of servers."""
    command = click.get_current_context().command_path
    require_linux(f"`{command}`", "run it on another machine, in docker compose or in WSL (docs/install.md)")


def _write_options(ctx: click.Context, formatter: click.HelpFormatter, title: str, options: Any) -> None:
    with formatter.section(title):
        records = (one.get_help_record(ctx) for one in options if isinstance(one, click.Option))
        formatter.write_dl([record for record in records if record])
