"""Requests that outlast the faults."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeVar

import tiflow
from tests.support.cluster import SLOWDOWN, eventually
from tiflow.errors import NotFound, OutcomeUnknown, Unavailable

PATIENCE_S = 150.0  #: only ends a wait that hangs; `eventually` multiplies it for slow machines
WAIT_S = PATIENCE_S * SLOWDOWN  #: for the waits that do not use `eventually`
UNANSWERED = (Unavailable, OutcomeUnknown, TimeoutError)
#: The `keep` of the jobs that the test reads and then deletes. It is longer than any clock is wrong, so that a job
#: that is missing has been lost, and has not expired.
KEEP_S = 86_400

T = TypeVar("T")


def patiently(request: Callable[[], T], *also: type[Exception]) -> T:
    """Repeat a request until it is answered. `also` lists further errors after which it is repeated."""
    (answer,) = eventually(lambda: [request()], PATIENCE_S, every_s=0.5, retry=(*UNANSWERED, *also))
    return answer


def in_background(wait: Callable[[], T]) -> Future[T]:
    """Run a wait that has no timeout. The thread of a pool would keep a failed soak from exiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(wait())
        except Exception as error:  # noqa: BLE001  the future raises it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def delete(job: tiflow.Job[Any]) -> None:
    with suppress(NotFound):  # an unanswered request has deleted the job
        patiently(job.delete)


def cancel_and_delete(client: tiflow.Client, id: str) -> None:
    with suppress(NotFound):
        job = patiently(lambda: client.job(id))
        patiently(job.cancel)
        patiently(lambda: job.wait(timeout=30))
        delete(job)
