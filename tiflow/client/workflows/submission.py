"""Turns a `tiflow.workflow` function into a job spec, which includes a snapshot of the current code."""

import hashlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, cast

from msgspec.structs import replace

from tiflow.client import starting, submission
from tiflow.client.calls.future import CallFuture
from tiflow.client.connection import Connection
from tiflow.client.job import Job
from tiflow.client.shipping import program
from tiflow.client.shipping.refs import placeholder_for
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument, TiflowError
from tiflow.python import calls, code, running, versions, workflows
from tiflow.python.pickling import classes, manifest
from tiflow.python.pickling.reducers import without_script_directory
from tiflow.python.runner import Function, callable_of
from tiflow.python.specs import build_task_spec, current_directory
from tiflow.python.workflows import WorkflowItem, job_arguments
from tiflow.spec.failures import describe
from tiflow.spec.job_file import in_project, job_spec
from tiflow.spec.model import INLINE_BYTES_MAX, InputJob, JobSpec
from tiflow.spec.steps import Data

#: maximum size of pickled arguments; the item and its keys must fit in the spec
ITEM_BYTES_MAX = INLINE_BYTES_MAX - 100


def submit(client: Connection, job: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Job[Any]:
    upload = starting.upload_for(client, job.explicit_options)
    item, input_jobs = arguments_of(args, kwargs, upload)
    spec = spec_of(client, job, item, upload, input_jobs)
    return starting.ship_and_submit(client, workflows.with_arguments(spec, job, args, kwargs), upload)


def arguments_of(
    args: tuple[Any, ...], kwargs: Mapping[str, Any], upload: Upload
) -> tuple[WorkflowItem, tuple[InputJob, ...]]:
    """Return the item of a workflow, and the jobs for which the masters must wait.

    Raises InvalidArgument, the errors of `upload`, and the exceptions of the futures among the arguments.
    """
    uids: dict[int, None] = {}

    def replacement_of(source: Any) -> Any:
        placeholder = placeholder_for(source, upload)
        if placeholder is None:
            return _value_of(source)
        uids[placeholder.uid] = None
        return placeholder

    def keep(data: bytes) -> Data:
        if len(data) <= ITEM_BYTES_MAX:
            return data
        return upload.add(data)

    with pickling_arguments(replacement_of) as value_of:
        item = job_arguments(args, kwargs, keep, value_of)
    return item, tuple(map(InputJob, uids))


@contextmanager
def pickling_arguments(read: Callable[[Any], Any]) -> Iterator[Callable[[Any], Any]]:
    """Turn the errors of pickling into InvalidArgument. The block gets a wrapper of `read`, which returns the value
    of a future or a job; the exceptions of `read` stay as they are."""
    failures: list[Exception] = []

    def value_of(source: Any) -> Any:
        try:
            return read(source)
        except Exception as error:
            failures.append(error)
            raise

    try:
        yield value_of
    except Exception as error:  # a user's __reduce__ may raise anything
        if failures or isinstance(error, TiflowError):
            raise
        raise InvalidArgument(f"the arguments cannot be pickled: {describe(error)}") from error


def _value_of(source: Any) -> Any:
    """Wait for a future or a job among the arguments, or read a reference."""
    if isinstance(source, CallFuture) and source.exception() is None:
        source.fetch_deferred()
        if source.outcome is not None:  # the caller may have changed its own copy of the value
            return calls.decode(cast("bytes", source.outcome))
    if hasattr(source, "result"):
        return source.result()
    return source.get()


def spec_of(
    client: Connection, job: Function, item: WorkflowItem, upload: Upload, input_jobs: tuple[InputJob, ...] = ()
) -> JobSpec:
    """Return a job for `shipping.shipped`. Raises InvalidArgument, and the errors of `upload`."""
    submission.check_imported()
    given = workflows.with_jobs(job, lambda follow_up: spec_of(client, follow_up, WorkflowItem(), upload))
    with without_script_directory():
        work, _, attachments = submission.python_work(callable_of(job), (), None, upload)
    has_files = bool(given.get("working_dir", running.working_dir))
    modules = b"" if has_files else program.packed_modules(work.path)
    pickled = b"".join(work.functions)
    version = hashlib.sha256(modules + classes.without_ids(pickled[: manifest.start_of(pickled)]))
    whole, stored = program.stored(code.encode(work.function, pickled, work.main, modules), upload)
    attachments += stored
    work = replace(work, functions=(), main=b"", python=versions.PYTHON, cloudpickle=calls.CLOUDPICKLE)
    work = replace(work, runs_as="workflow", code=whole, input_jobs=input_jobs)
    task = build_task_spec(work, given, directory=current_directory(), attachments=attachments)
    if has_files:  # send the files now, because the version is derived from them
        from tiflow.client.shipping.sent_files import ship_files

        task = ship_files(task, upload)
        version.update("".join(one.blob.sha256 for one in task.attachments if one.role in ("pack", "file")).encode())
    labels = {"function": workflows.name_of(job), "version": version.hexdigest()[:8]}
    given["labels"] = labels | dict(given.get("labels", {}))
    return in_project(job_spec(workflows.with_items(task, [item]), given, open=True), upload.project, "")
