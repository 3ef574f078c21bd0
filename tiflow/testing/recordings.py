"""Replays a run from a cluster against the local code, using the same check as `tiflow job upgrade`."""

import inspect
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Never

from msgspec import Struct, convert, msgpack

from tiflow.client.apps.settings import find_root
from tiflow.client.jobs.job import Job
from tiflow.python.encoding import CALL, JSON, call_parts, json_text_of
from tiflow.python.runner import Function, callable_of
from tiflow.python.running import IdleHost, Leaving, WorkflowAttempt
from tiflow.python.signatures import from_json
from tiflow.python.workflows import WorkflowItem
from tiflow.replay.entry import check_job
from tiflow.replay.handlers import stack_has_handlers
from tiflow.replay.upgrade_check import CheckedHistory
from tiflow.rpc.api.workflows import ListSteps
from tiflow.spec import names
from tiflow.spec.model import CURRENT_RULES, Blob, Python, TaskSpec
from tiflow.spec.steps import END, JOB_CANCELED, Data, RecordedStep, RunInput, Verdict
from tiflow.testing.eager_calls import MemoryStore, as_attempt, attempt_variables
from tiflow.testing.eager_loops import Loops
from tiflow.testing.eager_stack import Stack


class _Recording(Struct):
    id: str
    input: RunInput
    steps: list[RecordedStep]
    blobs: dict[str, bytes]  #: by their SHA-256


class _RecordedStore(MemoryStore):
    def __init__(self, recording: _Recording) -> None:
        self._blobs = {Blob(digest, len(data)): data for digest, data in recording.blobs.items()}

    def read(self, data: Data) -> Any:
        """Return a blob as a worker process does: writable, because it may become the buffer of an array."""
        if isinstance(data, Blob):
            return bytearray(self._blobs[data])
        return data


class _LocalProcess(IdleHost):
    """The `running.WorkflowHost` of a check, which runs no steps and is never suspended."""

    stopped = unwinds = is_leaving = False
    stack: Stack

    def __init__(self) -> None:
        self.verdicts: list[Verdict] = []  #: the first one counts

    def ask(self, request: bytes, *, may_yield: bool = False) -> Never:
        raise AssertionError("a check has no leader")

    def leave(self, error: str = "") -> Never:
        self.verdicts.append(Verdict(error=error))
        self.is_leaving = True
        if stack_has_handlers():
            self.stack.pause()  # never resumed
        raise Leaving


def record(job: Job[Any]) -> bytes:
    """Return the arguments and the recorded steps of a workflow, so that `replay` can use them without a cluster.

    Raises:
        FailedPrecondition: The job is not a workflow, or its steps have expired.
        PermissionDenied: The caller does not have the submitter role.
    """
    client = job._client
    page = client.services.masters.call(ListSteps(job.id, job.uid, with_input=True))
    input, steps = page.input, list(page.steps)
    assert input is not None
    while page.next:
        page = client.services.masters.call(ListSteps(job.id, job.uid, page.next))
        steps += page.steps
    project = job.info().project
    store = client.services.new_upload(project).blobs
    results = [input_job.result for input_job in input.input_jobs]
    values = (*input.blobs, *results, *(step.outcome.data for step in steps if step.outcome))
    blobs = {one.sha256: bytes(store.read(project, one)) for one in values if isinstance(one, Blob)}
    return msgpack.encode(_Recording(names.bare(job.id), input, steps, blobs))


def replay(workflow: Function, run: Job[Any] | bytes) -> None:
    """Check that a workflow takes the same steps as a recorded run. No task runs, and the run is not changed.

    A canceled run is replayed up to its cancellation. The steps of children are not compared; replay each child with
    its own workflow. A run contains pickles, so only replay runs that you trust.

    Example::

        tiflow.testing.replay(order, client.job("order-42"))

    Args:
        workflow: The workflow to check, usually a changed version of the one that ran.
        run: A job in any state, or the result of `record` for that job.

    Raises:
        AssertionError: The workflow takes a different step, or raises an exception that the recorded run did not
            raise. For a different step, the message gives the source lines of both steps.
    """
    if isinstance(run, Job):
        run = record(run)
    elif isinstance(run, str):
        raise TypeError(f"replay needs a job or its recording, not an id; pass tiflow.connect().job({run!r})")
    recording = msgpack.decode(run, type=_Recording)
    function, store, key = callable_of(workflow), _RecordedStore(recording), recording.input.key
    work = Python("", runs_as="workflow", input_jobs=recording.input.input_jobs, rules=CURRENT_RULES)
    item = WorkflowItem()  # a later round reads its arguments from its first step
    if not any(step.spec.begins_round for step in recording.steps):
        item = _arguments(function, msgpack.decode(recording.input.items)[0], store)
    attempt = WorkflowAttempt(TaskSpec(work), 1, 0, key, 0)
    steps = [step for step in recording.steps if not step.spec.is_cleanup and step.outcome != JOB_CANCELED]
    process = _LocalProcess()

    def check() -> None:
        history = CheckedHistory(process, steps, process.verdicts.append)
        history.local_root = str(_project_of(function))
        with suppress(Leaving):
            check_job(process, attempt, function, item, store, history)

    variables = attempt_variables(recording.id, key, 0, 1)
    if scheduled := recording.input.scheduled:
        variables |= {"TIFLOW_SCHEDULED_AT": scheduled.local, "TIFLOW_SCHEDULED_ZONE": scheduled.timezone}
    process.stack = Stack(lambda: as_attempt(Loops(), variables, attempt.spec, check, {}))
    process.stack.run()
    verdict = process.verdicts[0]
    if verdict.difference:
        raise AssertionError(f"{workflow.__name__} is not compatible with job {recording.id}: {verdict.difference}")
    errors = [step.outcome.error for step in recording.steps if step.spec.kind == END and step.outcome]
    if verdict.error and verdict.error not in errors:
        raise AssertionError(f"{workflow.__name__} fails after the steps of job {recording.id}: {verdict.error}")


def _project_of(function: Callable[..., Any]) -> Path:
    """Return the directory whose copy is the working directory of the function on a cluster."""
    file = Path(inspect.getfile(inspect.unwrap(function)))
    if not file.is_file():
        return Path.cwd()
    return find_root(file.parent) or Path.cwd()


def _arguments(function: Callable[..., Any], item: Any, store: MemoryStore) -> WorkflowItem:
    """Decode the arguments of a run. A call by name stores them in one of the encodings that tasks use."""
    if not isinstance(item, msgpack.Ext):
        return convert(item, WorkflowItem)
    if item.code == CALL:
        return WorkflowItem(pickled=call_parts(item.data)[2])
    if item.code == JSON:
        args, kwargs = from_json(function, bytes(store.read(json_text_of(item))))
    else:
        args, kwargs = msgpack.decode(item.data)
    return WorkflowItem(list(args), kwargs)
