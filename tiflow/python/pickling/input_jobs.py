"""Jobs among the arguments of a call. The pickle has a placeholder, which the worker replaces with the job's result.

The masters hold the call back until these jobs have ended, and send their results along with the call
(`Python.input_jobs`). They have no copy of the results of a map, or of a result in a shared store. The worker then
reads the result from the job itself, as any client would. Such a result can change or expire, so a workflow records
it as a step.
"""

import pickle
import pkgutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from tiflow.base.task_variables import call_variables
from tiflow.python import calls
from tiflow.python.pickling.packing import Fetch, Package
from tiflow.spec.model import InputJob

READER = "tiflow.client.connect:read_results"  #: most worker processes never load the client

#: by the uid of a job, the function that loads the result which the masters have sent
_sent: ContextVar[dict[int, Callable[[], Any]] | None] = ContextVar("sent_results", default=None)

#: Returns a result that the masters have not sent, given the uid of its job and the function that reads it.
Recorder: TypeAlias = Callable[[int, Callable[[], Any]], Any]
_recorder: ContextVar[Recorder | None] = ContextVar("recorder", default=None)
_gives_ids = ContextVar("gives_ids", default=False)
_is_deferring = ContextVar("is_deferring", default=False)


@dataclass(frozen=True)
class Placeholder:
    """Is unpickled as the result of a job. `id` has no project, because the job is in the project of the call."""

    id: str
    uid: int

    def __reduce__(self) -> tuple[Any, ...]:
        return load_result, (self.id, self.uid)


@contextmanager
def providing(jobs: Sequence[InputJob], fetch: Fetch, loads: Callable[..., Any] = pickle.loads) -> Iterator[None]:
    """Let the pickles that are loaded in the block use the results that the masters have sent."""
    packages = {job.uid: Package([job.result], kind="outcome") for job in jobs if job.result is not None}
    reset = _sent.set({uid: partial(calls.unpack, package, fetch, loads) for uid, package in packages.items()})
    try:
        yield
    finally:
        _sent.reset(reset)


@contextmanager
def recording(recorder: Recorder) -> Iterator[None]:
    """Let the pickles that are loaded in the block get all other results through `recorder`."""
    reset = _recorder.set(recorder)
    try:
        yield
    finally:
        _recorder.reset(reset)


@contextmanager
def as_ids() -> Iterator[None]:
    """Let the pickles that are loaded in the block get the ids of jobs instead of their results."""
    reset = _gives_ids.set(True)
    try:
        yield
    finally:
        _gives_ids.reset(reset)


def load_inputs(packages: Sequence[Package], fetch: Fetch, loads: Callable[..., Any]) -> list[Any]:
    """Return the values of the inputs of a call. The results that the masters have not sent are read together."""
    reset = _is_deferring.set(True)
    try:
        values = [calls.unpack(package, fetch, loads) for package in packages]
    finally:
        _is_deferring.reset(reset)
    unsent = {at: value for at, value in enumerate(values) if type(value) is Placeholder}  # a job is a whole input
    if unsent:
        for at, result in zip(unsent, _read_results(list(unsent.values())), strict=True):
            values[at] = result
    return values


def load_result(job_id: str, uid: int) -> Any:
    """Return the result of a job. Do not rename this: the pickles of stored jobs refer to it."""
    if _gives_ids.get():
        return job_id
    load = (_sent.get() or {}).get(uid)
    if load is not None:
        return load()
    recorder = _recorder.get()
    if recorder is not None:
        return recorder(uid, partial(_read_result, job_id, uid))
    if _is_deferring.get():
        return Placeholder(job_id, uid)
    return _read_result(job_id, uid)


def _read_result(job_id: str, uid: int) -> Any:
    return _read_results([Placeholder(job_id, uid)])[0]


def _read_results(jobs: Sequence[Placeholder]) -> list[Any]:
    context = Context()  # without the replay of a workflow, which refuses the requests of clients
    context.run(call_variables.set, call_variables.get())
    results: list[Any] = context.run(pkgutil.resolve_name(READER), [(job.id, job.uid) for job in jobs])
    return results
