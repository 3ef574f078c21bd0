"""The flow of with_prefect.py. It is a script, as those of most users are, and prints what it saw as JSON."""

import json
import os
from pathlib import Path

from prefect import allow_failure, flow, get_run_logger, runtime, task
from prefect_runner import TiflowTaskRunner


@task
def square(x):
    get_run_logger().info("squaring %d", x)
    return x * x


@task
async def total(numbers):
    return sum(numbers["squares"])


@task(retries=1)
def second_try():
    assert runtime.task_run.run_count == 2
    return "TIFLOW_JOB_ID" in os.environ


@task
def fail():
    raise KeyError("on purpose")


@task
def kind(value=None):
    return type(value).__name__


@task
def nested():
    return kind.submit(1).result()


@task
def crash_once(marker):
    if not marker.exists():
        marker.touch()
        os._exit(1)
    return "survived"


@flow(task_runner=TiflowTaskRunner(retries=2, backoff=0))
def main():
    failed = fail.submit()
    skipped = [kind.submit(failed), kind.submit(wait_for=[failed])]
    futures = {
        "total": total.submit({"squares": square.map([1, 2, 3])}),
        "on the cluster": second_try.submit(),
        "allowed failure": kind.submit(allow_failure(failed)),
        "nested": nested.submit(),
        "crash": crash_once.submit(Path("crashed").absolute()),
    }
    seen = {name: future.result() for name, future in futures.items()}
    for future in skipped:
        future.wait()
    seen |= {"skipped": [one.state.name for one in skipped], "error": repr(failed.result(raise_on_failure=False))}
    kind.with_options(name="unawaited").submit()
    return seen | {"id": runtime.flow_run.id}


print(json.dumps(main()))
