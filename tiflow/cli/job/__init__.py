"""`tiflow job`: runs, inspects and manages jobs."""

import click

from tiflow.cli.common.command import LazyGroup

COMMANDS = {
    "Run": {
        "run": ("job.run:run", "Run a job file, a deployed function or a command."),
        "wait": ("job.control:wait", "Wait for jobs to end."),
        "signal": ("job.signals:signal", "Send a signal to a workflow."),
    },
    "Inspect": {
        "list": ("job.listing:list_", "List jobs."),
        "get": ("job.details:get", "Show the state of jobs, why they wait, and why they failed."),
        "tasks": ("job.task_list:tasks", "List the tasks of a job."),
        "history": ("job.history:history", "Show the events of a job, and the attempts of its tasks."),
        "logs": ("job.logs:logs", "Print the output of tasks, or a stack trace."),
        "results": ("job.results:results", "Print the results of tasks, or the whole values of a step."),
        "values": ("job.values:values", "Print published values or checkpoints."),
        "files": ("job.files:files", "List or download the output files of tasks."),
    },
    "Change": {
        "cancel": ("job.control:cancel", "Cancel jobs."),
        "pause": ("job.control:pause", "Pause jobs."),
        "resume": ("job.control:resume", "Resume paused jobs."),
        "retry": ("job.control:retry", "Retry failed tasks."),
        "upgrade": ("job.control:upgrade", "Move waiting workflows to the current version."),
        "delete": ("job.control:delete", "Delete jobs that have ended."),
    },
}


@click.group(cls=LazyGroup, sections=COMMANDS)
def job() -> None:
    """Run, inspect and manage jobs.

    \b
    Examples:
      tiflow job run job.toml --id nightly
      tiflow job get nightly
      tiflow job logs nightly --failed
    """
