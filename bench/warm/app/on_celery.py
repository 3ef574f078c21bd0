"""The app on Celery."""

import os

import celery
import slow_import  # noqa: F401

app = celery.Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.update(task_acks_late=True, worker_enable_remote_control=False)


@app.task
def echo(number: int) -> int:
    return number


def call(number: int) -> int:
    return echo.delay(number).get(timeout=120)
