"""The base classes of commands, which add the common options from `options`."""

import re
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

import click

from tiflow.base.startup import importing
from tiflow.base.suggestions import similar_names
from tiflow.base.systems import require_linux
from tiflow.cli.common.options import CONNECTION, FOLLOW, LONG_FORMAT, OUTPUT, STALE, WATCH, given

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: maps command names that are familiar from other tools to our equivalents
_HABITS = {
    **dict.fromkeys(("status", "describe", "show", "inspect"), "get"),
    **dict.fromkeys(("stop", "kill"), "cancel"),
    **dict.fromkeys(("rm", "remove"), "delete"),
    "ls": "list",
    "log": "logs",
}
#: maps commands that users may expect to the command lines that do the job
_ELSEWHERE = {
    **dict.fromkeys(("run", "submit", "job start"), "job run"),
    "job events": "job history",
    **dict.fromkeys(("schedule create", "schedule update"), "deploy FILE"),
    **dict.fromkeys(("config view", "config current-context"), "config list"),
    "config use-context": "config set-context NAME --use",
    **dict.fromkeys(("ps", "jobs"), "job list"),
    "logs": "job logs",
    "top": "status --watch",
    "whoami": "status",
    "version": "--version",
    "completion": "--completion SHELL",
    "job stack": "job logs ID --stack",
    "job submit": "job run --detach",
    "job restart": "job retry",
    "cert revoke": "token revoke --certificates NAME",
    "cluster grow": "cluster restore --grow",
    "cluster status": "status",
    "executor undrain": "executor drain --undo",
    "project get": "project list",
}
#: the range that click appends to the help of a number, such as `[x>=0]`; the error for a bad value still shows it
_RANGE = re.compile(r"  \[(?:\d+<=x<=\d+|x>=\d+)\]$")
PROJECT_HINT = "use PROJECT:ID for a job or schedule of another project, or set TIFLOW_PROJECT"


class CliCommand(click.Command):
    """A command with the common options.

    `reads` marks a read-only command, which accepts --watch. `stale` adds --stale. `follows` marks a command that
    streams changes, for which --watch means --follow. A `local` command needs no cluster, so it has no connection
    options.
    """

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
        params = [*super().get_params(ctx), *self._output]
        if not self.local:
            params += CONNECTION
        return params

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name == "--project" and not self.local:
                ctx.fail(f"--project is not supported by this command; {PROJECT_HINT}")
            raise

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        own = [one for one in self.get_params(ctx) if one not in (*self._output, *CONNECTION)]
        _write_options(ctx, formatter, "Options", own)
        _write_options(ctx, formatter, "Output", self._output)
        if ctx.parent is None:
            _write_options(ctx, formatter, "Connection", CONNECTION)
        elif not self.local:
            formatter.write_paragraph()
            formatter.write_text("See `tiflow --help` for --context, --master-addrs and other connection options.")

    def invoke(self, ctx: click.Context) -> Any:
        options, run = given(), super().invoke
        if ctx.parent is None:  # the root command only accepts these options on behalf of its subcommands
            return run(ctx)
        if options.stale and not self.stale:
            ctx.fail("--stale is not supported by this command")
        if options.watch and not (self.reads or self.follows):
            ctx.fail("--watch is not supported by this command")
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
    """A `click.Group` whose subcommands accept the shared options for the output and the connection."""

    command_class = CliCommand

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        name = args[0]
        if not (ctx.resilient_parsing or name.startswith("-")) and self.get_command(ctx, name) is None:
            message = f"No such command {name!r}"
            if suggestion := self._suggest(ctx, name):
                message += f" (did you mean {suggestion}?)"
            ctx.fail(message)
        return super().resolve_command(ctx, args)

    def _suggest(self, ctx: click.Context, name: str) -> str:
        path = name if ctx.parent is None else f"{ctx.info_name} {name}"
        if path in _ELSEWHERE:
            return f"`tiflow {_ELSEWHERE[path]}`"
        names = self.list_commands(ctx)
        if _HABITS.get(name) in names:
            return _HABITS[name]
        return " or ".join(similar_names(name, names))


class LazyGroup(Group):
    """A group that imports a command only when it is used, and lists its commands by purpose.

    `sections` maps each help heading to its commands. A command is given as MODULE:NAME, relative to `tiflow.cli`,
    with a summary.
    """

    def __init__(self, *args: Any, sections: dict[str, dict[str, tuple[str, str]]], **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._sections = sections
        self.paths = {name: path for section in sections.values() for name, (path, _) in section.items()}

    def summaries(self) -> dict[str, dict[str, str]]:
        """Return one line of help for each command, by section."""
        return {
            title: {name: summary for name, (_, summary) in section.items()}
            for title, section in self._sections.items()
        }

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.paths)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self.paths:
            return None
        module, _, name = self.paths[cmd_name].partition(":")
        with importing():
            found: click.Command = getattr(import_module(f"tiflow.cli.{module}"), name)
        return found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.paths))
        for title, section in self.summaries().items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), summary) for name, summary in section.items()])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list["CompletionItem"]:
        from click.shell_completion import CompletionItem

        found = [
            CompletionItem(name, help=summary)
            for section in self.summaries().values()
            for name, summary in section.items()
            if name.startswith(incomplete)
        ]
        return found + click.Command.shell_complete(self, ctx, incomplete)


def command(name: str | None = None, **settings: Any) -> Callable[[Callable[..., Any]], CliCommand]:
    """Like `click.command`, but add the options for the output and the connection.

    Pass `reads=True` for a command that changes nothing; it then also accepts `--watch`. Pass `local=True` for a
    command that needs no cluster.
    """
    return click.command(name, CliCommand, **settings)


def only_on_linux() -> None:
    """Refuse to run the command except on Linux. Servers need Linux-only packages and system calls."""
    command = click.get_current_context().command_path
    require_linux(f"`{command}`", "run it on another machine, in docker compose or in WSL (docs/operate/systemd.md)")


def _write_options(ctx: click.Context, formatter: click.HelpFormatter, title: str, options: Any) -> None:
    with formatter.section(title):
        records = (one.get_help_record(ctx) for one in options if isinstance(one, click.Option))
        formatter.write_dl([(names, _RANGE.sub("", text)) for names, text in filter(None, records)])
