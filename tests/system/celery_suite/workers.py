"""The two ways to run the tasks of the suite. Like the suite's own worker, both run one task at a time.

Each function sets TEST_BROKER, and provides the cleanup that follows a test: drop the waiting tasks, and wait for the
running ones. On tiflow, that includes the delayed tasks, which `purge` would spare.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import Celery

from tests.support.cluster import Cluster, eventually
from tiflow.celery.messages import QUEUE_LABEL


@contextmanager
def celery_worker(directory: Path) -> Iterator[Callable[[], None]]:
    os.environ["TEST_BROKER"] = url = os.environ["TEST_BACKEND"]
    control = Celery(broker=url, set_as_current=False).control
    inspect = control.inspect(limit=1, timeout=30)

    def clean_up() -> None:
        control.purge()
        eventually(lambda: not any(inspect.active().values()), within_s=60)

    command = [sys.executable, "-m", "celery", "--quiet", "--app=suite_app", "worker", "--concurrency=1"]
    command += ["--without-gossip", "--without-mingle", "--without-heartbeat", f"--logfile={os.devnull}"]
    with subprocess.Popen(command, cwd=directory) as worker:
        try:
            eventually(control.ping, within_s=60)
            yield clean_up
        finally:
            worker.terminate()


@contextmanager
def tiflow_cluster(directory: Path) -> Iterator[Callable[[], None]]:
    with Cluster(masters=3, executors=1, slots=1) as cluster:
        os.environ["TEST_BROKER"] = f"tiflow://suite?masters={cluster.master_addrs}"
        lines = ["[tool.tiflow]", 'app = "suite"', 'celery = "suite_app:app"']
        variables = ("TEST_BROKER", "TEST_BACKEND", "REDIS_HOST", "REDIS_PORT")
        lines += [f'env.{name} = "{os.environ[name]}"' for name in variables]
        (directory / "pyproject.toml").write_text("\n".join(lines))
        client = cluster.client()
        client.apps.deploy(directory)

        def is_idle() -> bool:
            for job in client.jobs(state="waiting", labels={QUEUE_LABEL: "celery"}):
                client.job(job.id).cancel(running=False)
            return not client.jobs(state=["waiting", "running", "retrying", "canceling"])

        def clean_up() -> None:
            eventually(is_idle, within_s=60)

        yield clean_up


WORKERS = {"celery": celery_worker, "tiflow": tiflow_cluster}
