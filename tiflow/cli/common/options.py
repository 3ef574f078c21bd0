"""The options that many commands share. They may come before or after the name of the command."""

import sys
from dataclasses import dataclass
from typing import Any

import click

from tiflow.errors import TiflowError

FORMATS = ("table", "wide", "json", "jsonl", "yaml", "name")


@dataclass
class CommonOptions:
    """The values of the common options on the current command line. An omitted option is empty."""

    format: str = "table"  #: one of FORMATS
    quiet: bool = False
    no_headers: bool = False
    utc: bool = False
    watch: bool = False
    stale: bool = False
    is_stale: bool = False  #: whether --stale has found no leader
    context: str = ""
    master_addrs: str = ""
    token_file: str = ""
    ca_path: str = ""
    cert_path: str = ""
    key_path: str = ""
    owns_process: bool = False  #: whether this process is the `tiflow` command, and not a program that calls `main`


def given() -> CommonOptions:
    """Return the options of the current command, or the defaults outside of a command."""
    context = click.get_current_context(silent=True)
    return CommonOptions() if context is None else context.ensure_object(CommonOptions)


def list_limit(limit: int | None) -> int:
    """Return how many entries a list shows, given its --limit. By default, a program gets all of them."""
    is_table = given().format in ("table", "wide") and not given().quiet
    return 100 if limit is None and is_table else limit or sys.maxsize


def _option(field: str, *names: str, means: str = "", **settings: Any) -> click.Option:
    """Return an option that sets a field of `CommonOptions`. A flag stores `means`, if that is given."""

    def store(context: click.Context, option: click.Parameter, value: object) -> None:
        if value == "":  # a script with an unset variable must not reach the default cluster
            raise click.BadParameter("is empty")
        if isinstance(value, str) or value is True:
            setattr(context.ensure_object(CommonOptions), field, means or value)

    return click.Option(names, expose_value=False, callback=store, **settings)


def complete_context(context: click.Context, option: click.Parameter, start: str) -> list[str]:
    """Return the names of the saved contexts for the shell."""
    from tiflow.client.connecting.contexts import context_names

    try:
        return [name for name in context_names() if name.startswith(start)]
    except (TiflowError, OSError):
        return []


class DurationType(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.5
    """A time such as 90, 30s or 2h, which is converted to seconds."""

    name = "DURATION"

    def __init__(self, minimum_ms: int = 0, maximum_ms: int = 3_650 * 86_400_000) -> None:
        self._limits_ms = minimum_ms, maximum_ms

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        from tiflow.base.durations import parse_duration_ms

        assert param is not None
        if value.replace(".", "", 1).isdecimal():
            value += "s"
        return parse_duration_ms(value, param.opts[-1], *self._limits_ms) / 1_000


class _Format(click.Choice):  # type: ignore[type-arg]
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(value.removeprefix("="), param, ctx)  # -o=json


OUTPUT = (
    _option(
        "format",
        "-o",
        "--format",
        type=_Format(FORMATS),
        metavar="FORMAT",
        help="Output format: table, wide (more columns, absolute times), json, jsonl, yaml or name.",
    ),
    _option("format", "--json", means="json", is_flag=True, help="Short for -o json."),
    _option("quiet", "-q", "--quiet", is_flag=True, help="Print only ids and warnings."),
    _option("no_headers", "--no-headers", is_flag=True, help="Print tables without their headers."),
    _option("utc", "--utc", is_flag=True, help="Print absolute times in UTC."),
)
WATCH = _option("watch", "-w", "--watch", is_flag=True, help="Keep the output up to date until Ctrl-C.")
FOLLOW = _option("watch", "-w", "--watch", is_flag=True, help="Keep printing new output.")
STALE = _option(
    "stale", "--stale", is_flag=True, help="If there is no leader, show the last state known to a master."
)
LONG_FORMAT = _option("format", "--output", type=_Format(FORMATS), hidden=True)  #: as in kubectl
CONNECTION = (
    _option(
        "context",
        "--context",
        shell_complete=complete_context,
        metavar="NAME",
        help="Cluster to use. See `tiflow config --help`.",
    ),
    _option(
        "master_addrs",
        "--master-addrs",
        metavar="HOST:PORT,...",
        help="One or more masters. Default: $TIFLOW_MASTER_ADDRS, the current context, or 127.0.0.1:10240.",
    ),
    _option(
        "token_file", "--token-file", metavar="FILE", help="File that contains your token. See `tiflow token --help`."
    ),
    _option("ca_path", "--ca-path", metavar="FILE", help="CA certificate of a cluster with TLS (PEM)."),
    _option("cert_path", "--cert-path", metavar="FILE", help="Your certificate (PEM)."),
    _option("key_path", "--key-path", metavar="FILE", help="Private key of your certificate (PEM)."),
)

limit_option = click.option(
    "--limit", type=click.IntRange(0), metavar="N", help="Show only N; 0: all. Default: 100 in a table, else all."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would happen, and change nothing.")
timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=DurationType(),
    help="Maximum time to wait, such as 90s or 10m. Default: unlimited.",
)
