"""`tiflow replicate precheck`."""

import click

from tiflow.cli.command import command, only_on_linux
from tiflow.cli.job_file import load
from tiflow.cli.output import echo, print_data
from tiflow.errors import InvalidArgument


@command(local=True)
@click.argument("file", type=click.Path())
def precheck(file: str) -> int:
    """Check the databases of a job file before the start.

    This connects to the databases from this machine, and changes nothing. Set the variables that password-env names
    first. The job runs the same checks when it starts. The exit code is 1 if it would fail.

    \b
    Example: tiflow replicate precheck replicate.toml
    """
    only_on_linux()
    from msgspec import msgpack

    from tiflow.job_types.replicate.config import Config
    from tiflow.job_types.replicate.prechecks import run_prechecks
    from tiflow.spec.model import Framework

    work = load(file)[0].groups[0].work
    if not isinstance(work, Framework) or work.type != "replicate":
        raise InvalidArgument(f'{file}: type: must be "replicate"; `tiflow job run --dry-run` checks other jobs')
    try:
        findings = run_prechecks(Config.of(msgpack.decode(work.config or b"\x80")))
    except ValueError as error:
        raise InvalidArgument(f"{file}: config: {error}") from None
    errors = sum(one.fatal for one in findings)
    if not print_data(findings, (one.item for one in findings)):
        for one in findings:
            kind = "error" if one.fatal else "warning"
            echo(f"{kind} [{one.item}] {one.where}: {one.problem}\n{one.remedy}".strip())
        counts = f"errors: {errors}, warnings: {len(findings) - errors}"
        echo(f"the job {'cannot' if errors else 'can'} start; {counts}")
    return int(errors > 0)
