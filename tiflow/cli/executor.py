"""`tiflow executor`: runs an executor; with a subcommand, manages the executors of the cluster."""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from tiflow.cli.command import Group
from tiflow.cli.connection import connect
from tiflow.cli.output import echo, print_data, print_table, span, when
from tiflow.errors import NotFound, TiflowError
from tiflow.spec.model import is_automatic
from tiflow.startup import importing
from tiflow.terminal import size

if TYPE_CHECKING:
    from tiflow.client.client import Client
    from tiflow.spec.views import Ended, ExecutorInfo, JobInfo

POLL_S = 0.2
SEARCH_S_MAX, SEARCH_JOBS_MAX = 3.0, 1_000  #: limits of the search for results on a drained executor


@click.group(cls=Group, invoke_without_command=True)
@click.option("--config", metavar="FILE", help="Settings file; see conf/executor.toml for all settings.")
@click.option("--join", metavar="HOST:PORT,...", multiple=True, help="Addresses of one or more masters.")
@click.option("--addr", metavar="HOST:PORT", help="Address to listen on (gRPC). Default: 127.0.0.1:10241.")
@click.option("--advertise-addr", metavar="HOST:PORT", help="Address at which others reach it. Default: --addr.")
@click.option("--http-addr", metavar="HOST:PORT", help="Address of /metrics, /healthz and /readyz. Default: none.")
@click.option("--name", help="Unique name. Default: from its token, certificate or address.")
@click.option("--data-dir", metavar="DIR", help="Directory for results and logs. Default: ./data/executor.")
@click.option("--labels", metavar="K=V,...", multiple=True, help="Labels that jobs can select, for example zone=eu.")
@click.option("--resources", metavar="R=N,...", multiple=True, help="Resources, for example cpu=4,memory=8GiB,gpu=2.")
@click.option(
    "--slots", type=int, metavar="N", help="Number of tasks to run at the same time. Default: one per core."
)
@click.option("--job-types", metavar="T=M:C,...", multiple=True, help="Job types, for example primes=primes:Primes.")
@click.option("--sandbox-user", metavar="USER", help="User that runs the tasks. Default: the user of the executor.")
@click.option("--log-level", metavar="LEVEL", help="Log level: debug, info, warning or error.")
@click.option("--log-file", metavar="FILE", help="Log file, rotated by size. Default: stderr.")
@click.option("--token-file", metavar="FILE", help="File with a token from `tiflow executor token`; enables TLS.")
@click.option("--ca-path", metavar="FILE", help="CA certificate of the cluster (PEM); not needed with a token.")
@click.option("--cert-path", metavar="FILE", help="Certificate of this process (PEM).")
@click.option("--key-path", metavar="FILE", help="Private key of the certificate (PEM).")
@click.option("--insecure", is_flag=True, default=None, help="Serve other machines without TLS.")
@click.pass_context
def executor(ctx: click.Context, /, config: str | None, **overrides: object) -> int:
    """Run an executor until SIGTERM or Ctrl-C. With a command: add, list, drain or undrain executors.

    \b
    Example, on the machine of a master:
      tiflow executor --join 127.0.0.1:10240
    On another machine:
      tiflow executor --config conf/executor.toml --join ip0:10240 --addr 0.0.0.0:10241 \\
          --advertise-addr ip1:10241 --token-file e7.token
    """
    if ctx.invoked_subcommand is not None:
        return 0
    from tiflow.config.executor import load_executor

    settings = load_executor(config, **overrides)
    # not earlier: the guardian must be forked before gRPC is loaded
    with importing():
        from tiflow import log  # noqa: F401  first
        from tiflow.exec.main import run

    return run(settings)


@executor.command()
@click.option("--name", required=True, help="Name of the executor.")
@click.option("--ttl", default="15m", metavar="DURATION", help="Time after which it expires. Default: 15m.")
def token(name: str, ttl: str) -> None:
    """Print a token with which one executor can join.

    The executor creates a key, and gets a certificate that it renews by itself. After that it needs no token.

    \b
    Example:
      tiflow executor token --name e7 > e7.token
    Then, on its machine:
      tiflow executor --join ip0:10240 --addr ip1:10241 --token-file e7.token
    """
    from tiflow.cli.token import print_token, ttl_seconds

    print_token(connect().tokens.create_for_executor(name, ttl_s=ttl_seconds(ttl)))


@executor.command(name="list", reads=True)
def list_() -> None:
    """List executors, including those that are gone.

    The labels that name job types and the Python version are only shown with --json.

    \b
    Example: tiflow executor list
    """
    executors = connect().executors()
    if print_data(executors):
        return
    print_table(
        ("NAME", "ADDRESS", "STATE", "SLOTS", "TASKS", "RESOURCES", "LABELS", "REGISTERED", "VERSION"),
        [
            (
                one.name,
                one.address,
                _state(one),
                one.slots,
                one.running,
                ", ".join(_resource(name, amount) for name, amount in one.capacity.items()) or "-",
                ",".join(f"{key}={value}" for key, value in one.labels.items() if not is_automatic(key)) or "-",
                when(one.registered_at_ms),
                one.version,
            )
            for one in executors
        ],
    )


@executor.command()
@click.argument("name")
@click.option("--deadline", metavar="DURATION", help="Move tasks that still run after this time, for example 10m.")
@click.option("--wait", is_flag=True, help="Wait until no task is left on the executor.")
def drain(name: str, deadline: str | None, wait: bool) -> None:
    """Drain an executor: schedule no new tasks on it.

    Running tasks finish, unless there is a deadline: then they get SIGTERM, SIGKILL after their grace period, and run
    again on another executor. This does not count as a failed attempt. An executor stays drained when it restarts,
    until `tiflow executor undrain`. Draining it again can only move the deadline forward.

    Large results, logs and output files stay on the executor. A warning names the jobs with results that exist only
    there.

    \b
    Examples:
      tiflow executor drain e7 --deadline 10m --wait
      tiflow executor drain e7 --deadline 0s
    """
    from tiflow.spec.model import TIMEOUT_MS_MAX
    from tiflow.values import parse_duration_ms

    deadline_s = None
    if deadline is not None:
        deadline_s = parse_duration_ms(deadline, "--deadline", 0, TIMEOUT_MS_MAX) / 1_000
    client = connect()
    info = client.drain(name, deadline_s=deadline_s)
    while wait and info.running:
        time.sleep(POLL_S)
        info = _named(client, info)
    with suppress(TiflowError):  # the executor is drained anyway
        _warn_about_results(client, info)
    if not print_data(info):
        echo(f"executor {info.name} is {_state(info)}; running tasks: {info.running}")


@executor.command()
@click.argument("name")
def undrain(name: str) -> None:
    """Make an executor schedulable again.

    \b
    Example: tiflow executor undrain e7
    """
    info = connect().undrain(name)
    if not print_data(info):
        echo(f"executor {info.name} is {_state(info)}")


def _warn_about_results(client: "Client", info: "ExecutorInfo") -> None:
    """Name the jobs with results that would be lost with the executor. Check the newest jobs, for a limited time."""
    from tiflow.spec.model import KeptResult, decode_results

    stop_s = time.monotonic() + SEARCH_S_MAX
    jobs = client.list(limit=SEARCH_JOBS_MAX)
    is_complete = not (jobs.next or jobs.warning)
    counts: Counter[str] = Counter()
    for id, row in _rows(client, jobs):
        if row.executor == info.uid and row.results:
            counts.update(id for one in decode_results(row.results) if isinstance(one, KeptResult) and not one.url)
        if time.monotonic() > stop_s:
            is_complete = False
            break
    if counts:
        named = ", ".join(f"{id} ({count})" for id, count in counts.items())
        echo(
            f"warning: results of these jobs exist only on executor {info.name}: {named}; before you remove it, save "
            "them with `tiflow job results ID --output FILE`",
            err=True,
        )
    if not is_complete:
        echo(f"only the newest jobs were checked for results that exist only on executor {info.name}", err=True)


def _rows(client: "Client", jobs: "Iterable[JobInfo]") -> "Iterator[tuple[str, Ended]]":
    for job in jobs:
        if job.result_rows and job.type != "pool":  # a pool fetches its results at once
            with suppress(NotFound):  # deleted in the meantime
                yield from ((job.id, row) for row in client.history(job.id))


def _named(client: "Client", info: "ExecutorInfo") -> "ExecutorInfo":
    """Return the current state of the executor; if it is no longer listed, it runs no tasks."""
    from dataclasses import replace

    known = [one for one in client.executors() if one.name == info.name]
    return next((one for one in known if one.state != "gone"), known[0] if known else replace(info, running=0))


def _resource(name: str, amount: int) -> str:
    if name == "memory":
        return f"memory={size(amount).replace(' ', '')}"
    return f"{name}={amount / 1_000:g}" if name == "cpu" else f"{name}={amount}"


def _state(info: "ExecutorInfo") -> str:
    relay = f", relayed by {info.relay}" if info.relay else ""
    return _availability(info) + relay + (f", cannot kill: {info.stuck}" if info.stuck else "")


def _availability(info: "ExecutorInfo") -> str:
    if info.unhealthy:
        return f"{info.state}, unhealthy: {info.unhealthy}"
    if info.state == "gone":
        return "gone, drained" if info.drain else "gone"
    if info.excluded_ms:
        left = span(info.excluded_ms / 1_000)
        return f"{info.state}, excluded for {left}: {info.failures} failures, last: {info.failure}"
    left = f" ({span(info.drain_left_ms / 1_000)} left)" if info.drain_left_ms and info.running else ""
    return f"{info.state}{left}" + ("" if info.connected else ", no session")
