"""`tiflow executor`: runs an executor; with a subcommand, manages the executors of the cluster."""

import click

from tiflow.base.startup import importing
from tiflow.cli.admin.executor_drain import drain
from tiflow.cli.admin.executor_status import get, list_
from tiflow.cli.common.command import Group, only_on_linux
from tiflow.cli.common.no_pickles import refuse_pickles


@click.group(cls=Group, invoke_without_command=True)
@click.option("--config", metavar="FILE", help="Settings file; see conf/executor.toml for all settings.")
@click.option("--join", metavar="HOST:PORT,...", multiple=True, help="Addresses of one or more masters.")
@click.option("--addr", metavar="HOST:PORT", help="Address to listen on (gRPC). Default: 127.0.0.1:10241.")
@click.option("--advertise-addr", metavar="HOST:PORT", help="Address that others connect to. Default: --addr.")
@click.option("--http-addr", metavar="HOST:PORT", help="Address of /metrics, /healthz and /readyz. Default: none.")
@click.option("--name", help="Unique name. Default: from its token, certificate or address.")
@click.option("--data-dir", metavar="DIR", help="Directory for results and logs. Default: ./data/executor.")
@click.option("--labels", metavar="K=V,...", multiple=True, help="Labels that jobs can select, for example zone=eu.")
@click.option(
    "--dedicated-projects",
    metavar="NAME,...",
    multiple=True,
    envvar="TIFLOW_DEDICATED_PROJECTS",
    show_envvar=True,
    help="Run only the tasks of these projects.",
)
@click.option(
    "--dedicated-label",
    metavar="NAME",
    envvar="TIFLOW_DEDICATED_LABEL",
    show_envvar=True,
    help="Run only tasks that select the label with this name.",
)
@click.option("--resources", metavar="R=N,...", multiple=True, help="Resources, for example cpu=4,memory=8GiB,gpu=2.")
@click.option("--gpus", metavar="ID,...", help="GPUs for tasks, for example 0,1, or none. Default: all.")
@click.option(
    "--slots", type=int, metavar="N", help="Number of tasks to run at the same time. Default: one per core."
)
@click.option("--sandbox", metavar="on|off", help="Whether the kernel restricts tasks. Default: on.")
@click.option(
    "--sandbox-hide", metavar="PATH", multiple=True, help="Additional path to hide from tasks. May be repeated."
)
@click.option(
    "--sandbox-user",
    metavar="USER",
    help="Account for the project `default`; other projects then get their own users. Default: all tasks run as "
    "the user of the executor.",
)
@click.option("--log-level", metavar="LEVEL", help="Log level: debug, info, warning or error.")
@click.option("--log-file", metavar="FILE", help="Log file, rotated by size. Default: stderr.")
@click.option(
    "--token-file",
    metavar="FILE",
    help="File that contains a token from `tiflow token create --role executor`; enables TLS.",
)
@click.option("--ca-path", metavar="FILE", help="CA certificate of the cluster (PEM); not needed with a token.")
@click.option("--cert-path", metavar="FILE", help="Certificate of this process (PEM).")
@click.option("--key-path", metavar="FILE", help="Private key of the certificate (PEM).")
@click.option(
    "--open-join/--no-open-join",
    default=None,
    help="For demos: join without a token, and trust the first certificate that a master presents.",
)
@click.option("--insecure", is_flag=True, default=None, help="Serve other machines without TLS.")
@click.option("--dev", hidden=True, help="The settings of `tiflow dev`, as JSON.")
@click.pass_context
def executor(ctx: click.Context, /, config: str | None, dev: str | None, **overrides: object) -> int:
    """Run an executor until SIGTERM or Ctrl-C. With a subcommand, inspect or drain executors.

    After the signal, running tasks have `drain-timeout` to finish. The remaining tasks are then stopped, get their
    grace period, and run again elsewhere. Tasks that cannot run again have `shutdown-timeout` instead, and fail if
    they are stopped. A second signal stops all tasks, and a third signal ends their grace periods.

    \b
    Example, on the machine of a master:
      tiflow executor --join 127.0.0.1:10240
    On another machine:
      tiflow executor --config conf/executor.toml --join ip0:10240 --addr 0.0.0.0:10241 \\
          --advertise-addr ip1:10241 --token-file e7.token
    """
    if ctx.invoked_subcommand is not None:
        refuse_pickles()
        return 0
    only_on_linux()
    from tiflow.config.executor import load_executor

    settings = load_executor(config, **overrides)
    # imported late, because the supervisor must be forked before gRPC is loaded
    with importing():
        from tiflow.daemon import log  # noqa: F401  must be imported first
        from tiflow.exec.main import run

    return run(settings, config or "", dev or "")


for _command in (list_, get, drain):
    executor.add_command(_command)
