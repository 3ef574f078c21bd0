"""`tiflow job`: submits, watches and manages jobs."""

import click

from tiflow.cli.common.command import LazyGroup

COMMANDS = {
    "run": "tiflow.cli.job.submission:run",
    "submit": "tiflow.cli.job.submission:submit",
    "start": "tiflow.cli.job.durable:start",
    "clone": "tiflow.cli.job.submission:clone",
    "update": "tiflow.cli.job.submission:update",
    "list": "tiflow.cli.job.listing:list_",
    "get": "tiflow.cli.job.details:get",
    "steps": "tiflow.cli.job.durable:steps",
    "tasks": "tiflow.cli.job.task_list:tasks",
    "attempts": "tiflow.cli.job.task_list:attempts",
    "errors": "tiflow.cli.job.failures:errors",
    "timeline": "tiflow.cli.job.timeline:timeline",
    "explain": "tiflow.cli.job.status:explain",
    "events": "tiflow.cli.job.status:events",
    "story": "tiflow.cli.job.status:story",
    "wait": "tiflow.cli.job.control:wait",
    "signal": "tiflow.cli.job.durable:signal",
    "cancel": "tiflow.cli.job.control:cancel",
    "pause": "tiflow.cli.job.control:pause",
    "resume": "tiflow.cli.job.control:resume",
    "retry": "tiflow.cli.job.control:retry",
    "restart": "tiflow.cli.job.control:restart",
    "delete": "tiflow.cli.job.control:delete",
    "results": "tiflow.cli.job.results:results",
    "logs": "tiflow.cli.job.logs:logs",
    "files": "tiflow.cli.job.output:files",
    "checkpoints": "tiflow.cli.job.output:checkpoints",
    "ask": "tiflow.cli.job.output:ask",
}


@click.group(cls=LazyGroup, paths=COMMANDS)
def job() -> None:
    """Submit, watch and manage jobs.

    A job is described by a TOML file; see examples/ and docs/job-files.md.
    """
