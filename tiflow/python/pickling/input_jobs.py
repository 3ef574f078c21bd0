"""Jobs among the arguments of a call. The pickle has a placeholder, which the worker replaces with the job's result.

The masters hold the call back until these jobs have ended, and send their results along with the call
(`Python.input_jobs`). They have no copy of the results of a map, or of a result in a shared store. The worker then
reads the result from the job itself, as any client would. Such a result can change or expire, so a workflow records
it as a step.
"""

import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from tiflow.base.context_variables import SetTo
from tiflow.python import calls
from tiflow.python.pickling.packing import Fetch, Package
from tiflow.spec.model import InputJob

#: by the uid of a job, the function that loads the result which the masters have sent
_sent: ContextVar[dict[int, Callable[[], Any]] | None] = ContextVar("sent_results", default=None)
#: Returns the value for any other job, given its id and its uid. Whoever loads the arguments of a call must set it.
_resolve: ContextVar[Callable[[str, int], Any]] = ContextVar("resolve_input_job")


@dataclass(frozen=True)
class Placeholder:
    """Is unpickled as the result of a job. `id` has no project, because the job is in the project of the call."""

    id: str
    uid: int

    def __reduce__(self) -> tuple[Any, ...]:
        return load_result, (self.id, self.uid)


def providing(jobs: Sequence[InputJob], fetch: Fetch, loads: Callable[..., Any] = pickle.loads) -> SetTo[Any]:
    """Let the pickles that are loaded in the block use the results that the masters have sent."""
    packages = {job.uid: Package([job.result], kind="outcome") for job in jobs if job.result is not None}
    return SetTo(_sent, {uid: partial(calls.unpack, package, fetch, loads) for uid, package in packages.items()})


def resolving(resolve: Callable[[str, int], Any]) -> SetTo[Any]:
    """Let the pickles that are loaded in the block get all other results from `resolve(job_id, uid)`."""
    return SetTo(_resolve, resolve)


@contextmanager
def as_ids() -> Iterator[None]:
    """Let the pickles that are loaded in the block get the ids of jobs instead of their results."""
    with SetTo(_sent, None), resolving(lambda job_id, uid: job_id):
        yield


def load_inputs(
    packages: Sequence[Package],
    fetch: Fetch,
    loads: Callable[..., Any],
    read: Callable[[Sequence[Placeholder]], list[Any]],
) -> list[Any]:
    """Return the values of the inputs of a call. The results that the masters have not sent are read together."""
    with resolving(Placeholder):
        values = [calls.unpack(package, fetch, loads) for package in packages]
    unsent = {at: value for at, value in enumerate(values) if type(value) is Placeholder}  # a job is a whole input
    if unsent:
        for at, result in zip(unsent, read(list(unsent.values())), strict=True):
            values[at] = result
    return values


def load_result(job_id: str, uid: int) -> Any:
    """Return the result of a job. Do not rename this: the pickles of stored jobs refer to it."""
    load = (_sent.get() or {}).get(uid)
    if load is not None:
        return load()
    return _resolve.get()(job_id, uid)
