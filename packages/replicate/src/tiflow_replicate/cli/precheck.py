"""`tiflow replicate precheck`."""

import click

from tiflow.cli.plugin import command, echo, load_config, only_on_linux, print_data
from tiflow.errors import InvalidArgument


@command(local=True)
@click.argument("file", type=click.Path())
def precheck(file: str) -> int:
    """Check the databases in a job file before starting the job.

    This connects to the databases from this machine and changes nothing. First export the variables named by
    password-env. The job runs the same checks when it starts. The exit code is 1 if the job would fail.

    \b
    Example: tiflow replicate precheck replicate.toml
    """
    only_on_linux()
    from tiflow_replicate.config import Config
    from tiflow_replicate.prechecks import run_prechecks  # it imports packages that are installed only on Linux

    config = load_config(file, "replicate")
    try:
        findings = run_prechecks(Config.of(config))
    except ValueError as error:
        raise InvalidArgument(f"{file}: config: {error}") from None
    errors = sum(one.fatal for one in findings)
    if not print_data(findings, (one.item for one in findings)):
        for one in findings:
            kind = "error" if one.fatal else "warning"
            echo(f"{kind} [{one.item}] {one.where}: {one.problem}\n{one.remedy}".strip())
        counts = f"errors: {errors}, warnings: {len(findings) - errors}"
        verdict = "cannot" if errors else "can"
        echo(f"the job {verdict} start; {counts}")
    return int(errors > 0)
