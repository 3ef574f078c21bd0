"""Requests that outlast the faults."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import tiflow
from tests.support.cluster import eventually
from tiflow.errors import NotFound, OutcomeUnknown, Unavailable

PATIENCE_S = 150.0  #: only ends a wait that hangs; `eventually` multiplies it for slow machines
UNANSWERED = (Unavailable, OutcomeUnknown, TimeoutError)
#: The `keep` of the jobs that the test reads and then deletes. It is longer than any clock is wrong, so that a job
#: that is missing has been lost, and has not expired.
KEEP_S = 86_400

T = TypeVar("T")


def patiently(request: Callable[[], T], *also: type[Exception]) -> T:
    """Repeat a request until it is answered. `also` lists further errors after which it is repeated."""
    (answer,) = eventually(lambda: [request()], PATIENCE_S, every_s=0.5, retry=(*UNANSWERED, *also))
    return answer


def delete(job: tiflow.Job[Any]) -> None:
    with suppress(NotFound):  # an unanswered request has deleted the job
        patiently(job.delete)


def cancel_and_delete(client: tiflow.Client, id: str) -> None:
    with suppress(NotFound):
        job = patiently(lambda: client.job(id))
        patiently(job.cancel)
        patiently(lambda: job.wait(timeout=30))
        delete(job)
