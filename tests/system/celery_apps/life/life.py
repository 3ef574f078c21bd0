"""A Celery application that notes every signal of its worker, and knows nothing about tiflow."""

import atexit
import os
import signal
import sys
import time

import redis
from celery import Celery, bootsteps, signals
from celery.utils.dispatch import Signal

store = redis.from_url(os.environ["REDIS_URL"], decode_responses=True)
app = Celery("life", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
app.conf.worker_max_tasks_per_child = int(os.environ.get("TASKS_PER_CHILD", 0)) or None
IMPORTING_PID = os.getpid()
seen = []  # the signals that have reached this process, or its parent before the fork


def wait_for(gate):
    while not store.exists(gate):
        time.sleep(0.02)


def note_signal(signal, task_id=None, **_):
    seen.append(signal.name)
    store.rpush("signals", signal.name)
    if signal in (signals.task_postrun, signals.task_failure):
        store.rpush(f"last-signal-{task_id}", signal.name)


for one in vars(signals).values():
    if isinstance(one, Signal) and one is not signals.setup_logging:  # its receiver would replace Celery's logging
        one.connect(note_signal)


@atexit.register
def note_exit():
    if os.getpid() == IMPORTING_PID:
        store.incr("exits")


class Logging(bootsteps.Step):
    """Like the step of django-structlog, this only connects a method."""

    def __init__(self, parent, **options):
        seen.append("bootstep")
        signals.task_prerun.connect(self.bind)

    def bind(self, **_):
        store.rpush("signals", "receiver of a bootstep")


app.steps["worker"].add(Logging)


@signals.worker_ready.connect
def start_up(**_):
    how = os.environ.get("START_UP")
    if not how:
        return
    version.apply_async(task_id="sent-at-start-up")
    wait_for("start-up-may-end")
    store.set("start-up-has-ended", 1)
    if how == "crash":
        crash()
    if how == "exit":
        sys.exit(0)


@app.task
def version():
    return os.environ["VERSION"]


@app.task
def signals_before_task():
    # Celery sends `worker_ready` in its main process, which has forked already.
    return [name for name in seen if not name.startswith("task_") and name != "worker_ready"]


@app.task
def follows_start_up():
    return bool(store.exists("start-up-has-ended"))


@app.task
def fail():
    raise ValueError("no")


@app.task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def kill_fork_server():
    if os.getpid() != IMPORTING_PID:
        os.kill(IMPORTING_PID, signal.SIGKILL)


@app.task
def blocked():
    store.set("has-begun", 1)
    wait_for("may-end")
    return "finished"
