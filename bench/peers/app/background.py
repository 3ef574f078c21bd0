"""The deployed app whose task is started by name."""

import tiflow
from bench.peers import task


@tiflow.task
def tally(path: str) -> None:
    task.tally(path)
