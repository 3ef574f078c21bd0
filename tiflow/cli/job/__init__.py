"""`tiflow job`: submits, watches and manages jobs."""

import click

from tiflow.cli.job import (
    control,
    details,
    failures,
    listing,
    logs,
    output,
    results,
    status,
    submission,
    task_list,
    timeline,
)


@click.group(
    commands=[
        submission.run,
        submission.submit,
        submission.clone,
        submission.update,
        listing.list_,
        details.get,
        task_list.tasks,
        task_list.attempts,
        failures.errors,
        timeline.timeline,
        status.explain,
        status.events,
        status.story,
        control.wait,
        control.cancel,
        control.pause,
        control.resume,
        control.retry,
        control.restart,
        control.delete,
        results.results,
        logs.logs,
        output.files,
        output.checkpoints,
        output.ask,
    ]
)
def job() -> None:
    """Submit, watch and manage jobs.

    A job is described by a TOML file; see examples/ and docs/job-files.md.
    """
