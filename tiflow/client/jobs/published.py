"""Reads the values that a job has published, for `Job.get` and `Job.follow`."""

import math
import time
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from tiflow.client.cluster.services import AnyClient
from tiflow.client.jobs import trust
from tiflow.errors import Unavailable
from tiflow.python.future import timed_out
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api.published import WatchValues
from tiflow.rpc.own_task import own_task
from tiflow.rpc.pending import Items, Pending, Waiting, check_may_wait, take
from tiflow.rpc.request_timeouts import Wait
from tiflow.spec.model import Millis
from tiflow.spec.published import NEWEST, StoredValue, ValuePage, never_published
from tiflow.spec.steps import WAIT_MS_MAX


@dataclass(frozen=True)
class PublishedValue:
    """A value with its origin, as ``Job.follow(name, details=True)`` yields it."""

    __module__ = "tiflow.client.published"  # see `tiflow.compat.pickled_names`

    value: Any  #: what was passed to `tiflow.publish`
    position: int  #: the number of earlier values with this name; pass ``position + 1`` as `start` to continue
    task: int  #: the number of the step, or the index of the item, that has published it; otherwise 0
    attempt: int  #: the attempt of that call; 0 if the function of a workflow has published the value
    at_ms: Millis  #: when the value became durable
    #: True for the first value of an attempt if an earlier attempt of the same call has published under this name.
    #: Unless the call continues from a checkpoint, discard the earlier values of this `task`.
    restarts: bool


class ValueReader:
    """One pass over the values of a name. After a broken connection, it continues where it has stopped."""

    def __init__(self, client: AnyClient, id: str, uid: int, name: str, pickles: bool | None = None) -> None:
        refuse_in_workflow()
        self._pickles, self._has_lesser_author = pickles, False
        self._masters, self._id, self._uid, self._name = client.services.masters, id, uid, name

    def pages(self, start: int | None, timeout_s: float = math.inf, *, with_calls: bool = False) -> Items[ValuePage]:
        """Yield pages until the job has ended or the time is over. See `WatchValues` for the other arguments."""
        deadline_s = time.monotonic() + timeout_s

        def request() -> WatchValues:
            wait_ms = math.ceil(min(1_000 * max(0, deadline_s - time.monotonic()), WAIT_MS_MAX))
            return WatchValues(self._id, self._name, start, wait_ms, self._uid, own_task(), with_calls)

        if timeout_s == math.inf:
            yield from check_may_wait()
        wait = None
        if timeout_s or start == NEWEST:  # otherwise the caller only lists the values
            wait = Wait(deadline_s)
        pages = self._masters.streaming(request, wait=wait)
        with closing(pages):
            for page in pages:
                if not isinstance(page, Pending) and page.values:
                    start = page.values[-1].position + 1
                    self._has_lesser_author = page.has_lesser_author
                yield page

    def values(self, start: int | None, *, details: bool) -> Items[Any]:
        with closing(self.pages(start)) as pages:
            while (page := (yield from take(pages))) is not None:
                for stored in page.values:
                    value = self.decoded(stored)
                    if details:
                        value = PublishedValue(
                            value, stored.position, stored.task, stored.attempt, stored.at_ms, stored.restarts
                        )
                    yield value

    def newest(self, timeout_s: float = math.inf) -> Waiting[StoredValue]:
        """Wait for the newest value, and return it without decoding it. Raises the errors of `Job.get`."""
        deadline_s, awaited = time.monotonic() + timeout_s, f"job {self._id} to publish {self._name!r}"
        try:
            with closing(self.pages(NEWEST, timeout_s)) as pages:
                while (page := (yield from take(pages))) is not None:
                    if page.values:
                        return page.values[-1]
                    if page.end:
                        raise never_published(self._id, self._name, page.end)
        except Unavailable as error:
            if time.monotonic() < deadline_s:
                raise
            awaited += f": {error}"
        raise timed_out(timeout_s, [awaited])

    def decoded(self, stored: StoredValue) -> Any:
        """Load a value of the newest page."""
        return trust.decode(stored.data, self._pickles, self._has_lesser_author)
