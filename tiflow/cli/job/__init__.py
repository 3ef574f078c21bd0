"""`tiflow job`: submits, watches and manages jobs."""

import click

from tiflow.cli.job import control, failures, output, status, submission


@click.group(
    commands=[
        submission.run,
        submission.submit,
        submission.update,
        status.list_,
        status.get,
        status.tasks,
        failures.errors,
        status.explain,
        status.events,
        status.story,
        status.wait,
        control.cancel,
        control.pause,
        control.resume,
        control.retry,
        control.restart,
        control.delete,
        output.results,
        output.logs,
        output.files,
    ]
)
def job() -> None:
    """Submit, watch and manage jobs.

    A job is described by a TOML file; see examples/ and docs/job-files.md.
    """
