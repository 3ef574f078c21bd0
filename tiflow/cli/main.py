"""The command `tiflow`. Each error is one line on stderr and an exit code (`tiflow.errors`), never a traceback.

The modules named in COMMANDS are imported when their command is used. That keeps `tiflow --help` fast, and lets an
executor start its guardian before gRPC is loaded. Installed packages can add commands with entry points. These are
searched only for the help and for a name that is not in COMMANDS, and are also imported only when they are used.
"""

import io
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from tiflow import __version__
from tiflow.base.entry_points import find_entry_points
from tiflow.cli.common.command import CommandGroup, LazyGroup
from tiflow.cli.common.output import BROKEN_PIPE, echo, print_error
from tiflow.errors import FailedPrecondition, TiflowError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

    from click.shell_completion import CompletionItem

COMMANDS = {
    "dev": ("tiflow.cli.servers.dev:dev", "Run a cluster on this machine."),
    "status": ("tiflow.cli.admin.status:status", "Show what is wrong, and the state of the cluster."),
    "events": ("tiflow.cli.admin.events:events", "Show what has happened in the cluster."),
    "ui": ("tiflow.cli.admin.ui:ui", "Open the dashboard in a browser."),
    "job": ("tiflow.cli.job:job", "Submit, watch and manage jobs."),
    "deploy": ("tiflow.cli.schedules.deploy:deploy", "Deploy the durable jobs of a Python file."),
    "schedule": ("tiflow.cli.schedules.schedule:schedule", "Run jobs on a cron schedule."),
    "project": ("tiflow.cli.access.project:project", "Manage projects: quotas and shares of the slots."),
    "executor": ("tiflow.cli.servers.executor:executor", "Run an executor; inspect and drain executors."),
    "master": ("tiflow.cli.servers.master:master", "Run a master."),
    "cluster": ("tiflow.cli.admin.cluster:cluster", "Back up, restore, hold and upgrade the cluster."),
    "raft": ("tiflow.cli.admin.raft:raft", "Inspect and manage the Raft group of the masters."),
    "doctor": ("tiflow.cli.admin.doctor:doctor", "Check the cluster and its machines; write a bug report."),
    "metadata": ("tiflow.cli.admin.metadata:metadata", "Inspect and migrate the metadata database."),
    "config": ("tiflow.cli.access.config:config", "Save clusters as contexts, and switch between them."),
    "token": ("tiflow.cli.access.token:token", "Create, list and revoke tokens."),
    "whoami": ("tiflow.cli.access.token:whoami", "Show your name, role and projects."),
    "secret": ("tiflow.cli.access.secret:secret", "Store the secrets of jobs."),
    "audit": ("tiflow.cli.access.audit:audit", "Show who has done what."),
    "cert": ("tiflow.cli.access.cert:cert", "Create and revoke TLS certificates."),
    "completion": ("tiflow.cli.completion:completion", "Print a shell completion script."),
    "version": ("tiflow.cli.completion:version", "Print the version."),
}
PLUGIN_GROUP = "tiflow.commands"
INTERRUPTED, BUG = 130, 70


@contextmanager
def _exit_on_broken_pipe() -> Iterator[None]:
    """Otherwise click exits with 1, which means that a job has failed."""
    try:
        yield
    except BrokenPipeError:
        raise click.exceptions.Exit(BROKEN_PIPE) from None


def _plugins() -> dict[str, "EntryPoint"]:
    """Return the commands of installed packages. They cannot replace a built-in command."""
    found = find_entry_points(PLUGIN_GROUP)
    return {name: found[name] for name in sorted(found) if name not in COMMANDS}


def _load_plugin(point: "EntryPoint") -> click.Command:
    problem = f"the command {point.name} ({point.value}) cannot be loaded"
    remedy = "upgrade or uninstall the package that provides it"
    try:
        command = point.load()
    except Exception as error:  # noqa: BLE001  the import runs any code of the plug-in
        raise FailedPrecondition(f"{problem}: {type(error).__name__}: {error}; {remedy}") from None
    if not isinstance(command, click.Command):
        raise FailedPrecondition(f"{problem}: it is not a click command; {remedy}")
    return command


def _summaries() -> dict[str, str]:
    """Return one line of help for each command. For a plug-in, this is the description of its package."""
    summaries = {name: summary for name, (_, summary) in COMMANDS.items()}
    for name, point in _plugins().items():
        summaries[name] = ""
        with suppress(OSError, TypeError, ValueError):  # the metadata is damaged
            if point.dist is not None:
                summaries[name] = " ".join(point.dist.metadata.get_all("Summary", []))
    return summaries


class Root(LazyGroup, CommandGroup):
    """Lists its commands without importing them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*COMMANDS, *_plugins()]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in COMMANDS:
            return super().get_command(ctx, cmd_name)
        point = _plugins().get(cmd_name)
        if point is None:
            return None
        return _load_plugin(point)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _exit_on_broken_pipe():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _exit_on_broken_pipe():
            return super().invoke(ctx)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list["CompletionItem"]:
        from click.shell_completion import CompletionItem

        found = [
            CompletionItem(name, help=help) for name, help in _summaries().items() if name.startswith(incomplete)
        ]
        return found + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(_summaries().items()))


@click.group(
    cls=Root,
    reads=True,
    stale=True,
    paths={name: path for name, (path, _) in COMMANDS.items()},
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, message="%(version)s")
def cli() -> None:
    """tiflow: a highly available distributed task scheduler.

    \b
    Start a cluster on this machine:  tiflow dev
    Run a job and show its result:    tiflow job run job.toml
    Check the cluster:                tiflow status

    \b
    Exit codes:
      0  success                      6   limit reached
      1  job failed, or no quorum     7   no master available; retry
      2  invalid input                8   unknown whether it happened; safe to retry
      3  not found                    9   permission denied
      4  already exists               10  not authenticated
      5  not possible in this state   70  bug in tiflow
    """


def main(args: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # what gRPC's core logs is in our message, in fewer lines
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed, as by `>&-`
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    if sys.platform == "win32" and isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # files and pipes would get a code page, which lacks most characters
    try:
        code: Any = cli.main(args=args, prog_name="tiflow", standalone_mode=False)
        sys.stdout.flush()
        return code if isinstance(code, int) else 0
    except TiflowError as error:
        return _fail(str(error), error.exit_code)
    except click.exceptions.NoArgsIsHelpError as error:
        echo(error.format_message(), indent=0)  # the help of a group that was given no command
        return 2
    except click.UsageError as error:
        command = error.ctx.command_path if error.ctx is not None else "tiflow"
        return _fail(f"{error.format_message().rstrip('.')}; see `{command} --help`", 2)
    except click.ClickException as error:
        return _fail(error.format_message(), error.exit_code)
    except (KeyboardInterrupt, click.Abort):
        return INTERRUPTED
    except BrokenPipeError:
        # the reader of our output has exited; without this the interpreter fails again when it flushes stdout at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return BROKEN_PIPE
    except UnicodeEncodeError:
        return _fail("an argument is not valid UTF-8 text; write it in UTF-8", 2)
    except OSError as error:
        where = f" {error.filename}" if error.filename else ""
        return _fail(f"cannot read or write{where}: {error.strerror or error}", 5)
    except Exception as bug:  # noqa: BLE001  a bug is reported in one line, too
        if os.environ.get("TIFLOW_DEBUG"):
            traceback.print_exc()
        kind = type(bug).__name__
        return _fail(
            f"bug in tiflow: {kind}: {bug}; please report it, with the traceback that TIFLOW_DEBUG=1 shows", BUG
        )


def _fail(message: str, code: int) -> int:
    print_error(message)
    return code
