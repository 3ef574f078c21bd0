"""The `tiflow` command. An error produces one line on stderr and an exit code (`tiflow.errors`), never a traceback.

The modules named in COMMANDS are imported when their command is used. That keeps `tiflow --help` fast, and lets an
executor start its supervisor before gRPC is loaded.
"""

import io
import os
import re
import sys
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click

from tiflow import __version__
from tiflow.cli.common.command import CliCommand, LazyGroup
from tiflow.cli.common.no_pickles import refuse_pickles
from tiflow.cli.common.options import CommonOptions
from tiflow.cli.common.output import BROKEN_PIPE, echo, print_error
from tiflow.errors import InvalidArgument, TiflowError

COMMANDS = {
    "Run work": {
        "job": ("job:job", "Run, inspect and manage jobs."),
        "deploy": ("deploy.deploy:deploy", "Deploy an app, or a job file with a schedule."),
        "app": ("deploy.app:app", "Inspect, roll back and delete apps."),
        "schedule": ("schedules.schedule:schedule", "Inspect, pause and delete schedules."),
        "backfill": ("schedules.backfill:backfill", "Run a schedule for past dates."),
        "limit": ("access.limit:limit", "List, change and pause concurrency and rate limits."),
    },
    "Watch the cluster": {
        "status": ("admin.status:status", "Show the state of the cluster, what needs attention, and your role."),
        "acknowledge": ("admin.acknowledge:acknowledge", "Mark failures as seen, and dismiss their alerts."),
        "alert": ("admin.alert:alert", "Send what needs attention to chat or mail."),
        "events": ("admin.events:events", "Show recent events."),
        "ui": ("admin.ui:ui", "Open the dashboard in a browser."),
        "doctor": ("admin.doctor:doctor", "Explain why a client cannot connect; write a bug report."),
    },
    "Run a cluster": {
        "dev": ("servers.dev:dev", "Run a cluster on this machine."),
        "master": ("servers.master:master", "Run a master."),
        "executor": ("servers.executor:executor", "Run an executor; inspect and drain executors."),
        "cluster": ("admin.cluster:cluster", "Back up, restore, grow, hold and upgrade the cluster."),
        "raft": ("admin.raft:raft", "Inspect and manage the masters and their leader."),
    },
    "Manage access": {
        "config": ("access.config:config", "Save clusters as contexts, and switch between them."),
        "project": ("access.project:project", "Manage projects and their quotas."),
        "token": ("access.token:token", "Create, list and revoke tokens; revoke certificates."),
        "secret": ("access.secret:secret", "Store secrets for jobs."),
        "cert": ("access.cert:cert", "Create and rotate TLS certificates."),
    },
}
INTERRUPTED, BUG = 130, 70
EXIT_CODES = """\b
Exit codes:
  0  success                      6   limit reached
  1  job failed, or no quorum     7   no master available
  2  invalid input                8   timed out, or outcome unknown
  3  not found                    9   permission denied
  4  already exists               10  not authenticated
  5  not possible in this state   70  bug in tiflow

After exit code 8, the command may have taken effect, and repeating it can do the work twice. The error says how to
repeat it safely, or how to find out what has happened.
"""


@contextmanager
def _exit_on_broken_pipe() -> Iterator[None]:
    """Exit with BROKEN_PIPE if stdout is closed. click would exit with 1, which here means that a job has failed."""
    try:
        yield
    except BrokenPipeError:
        raise click.exceptions.Exit(BROKEN_PIPE) from None


def _print_completion(ctx: click.Context, option: click.Parameter, shell: str | None) -> None:
    if shell is None or ctx.resilient_parsing:
        return
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, f"click knows {shell}"
    echo(kind(ctx.command, {}, "tiflow", "_TIFLOW_COMPLETE").source(), indent=0)
    ctx.exit()


class Root(LazyGroup, CliCommand):
    """The command `tiflow`. It accepts the common options for its commands."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        for number, word in enumerate(args, 1):
            if re.search("[\ud800-\udfff]", word):  # Python's form of the bytes that it could not decode
                raise InvalidArgument(f"argument {number}: is not UTF-8 text; save the file it comes from as UTF-8")
        with _exit_on_broken_pipe():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _exit_on_broken_pipe():
            return super().invoke(ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)
        CliCommand.format_options(self, ctx, formatter)


@click.group(
    cls=Root,
    reads=True,
    stale=True,
    epilog=EXIT_CODES,
    sections=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, message="%(version)s")
@click.option(
    "--completion",
    type=click.Choice(["bash", "zsh", "fish"]),
    metavar="SHELL",
    expose_value=False,
    callback=_print_completion,
    help="Print the completion script for bash, zsh or fish.",
)
def cli() -> None:
    """tiflow: a highly available distributed task scheduler.

    \b
    Examples:
      tiflow dev                    # start a cluster on this machine
      tiflow job run -- echo hello  # run a command, and print its output
      tiflow status --watch         # watch the cluster
    """
    # Import contracts keep pickles out of the servers, which an audit hook would slow down.
    if click.get_current_context().invoked_subcommand not in ("master", "executor"):
        refuse_pickles()


def main(args: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # our own messages report gRPC's errors more concisely
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed, as by `>&-`
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115
    if sys.platform == "win32" and isinstance(sys.stdout, io.TextIOWrapper):
        # files and pipes would otherwise use a code page, which lacks most characters
        sys.stdout.reconfigure(encoding="utf-8")
    options = CommonOptions(owns_process=args is None)
    try:
        code: Any = cli.main(args=args, prog_name="tiflow", standalone_mode=False, obj=options)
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
        return _fail("a variable, a path or a typed answer is not UTF-8 text; encode it as UTF-8", 2)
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
