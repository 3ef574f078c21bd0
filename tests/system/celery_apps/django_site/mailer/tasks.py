import os
import signal

from celery import shared_task


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task(autoretry_for=[ValueError], max_retries=1, default_retry_delay=0)
def fail():
    raise ValueError("for good")


@shared_task(throws=(KeyError,))
def expected():
    raise KeyError("nobody needs to know")


@shared_task
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task(time_limit=0.5)
def hang():
    signal.pause()
