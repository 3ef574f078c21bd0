"""Turns a `tiflow.workflow` function into a job spec, which includes a snapshot of the current code."""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from tiflow.client.cluster.services import AnyClient
from tiflow.client.shipping import program
from tiflow.client.shipping.packed_calls import Attachments, CallPacker, InputFuture, placeholder_for
from tiflow.client.shipping.surroundings import Surroundings
from tiflow.client.shipping.uploads import Upload
from tiflow.client.starting import determinism, encoding, new_jobs
from tiflow.client.starting.batches import StartBatch, check_imported
from tiflow.errors import InvalidArgument, TiflowError
from tiflow.python import calls, code, previews, running, workflows
from tiflow.python.identity import with_identity
from tiflow.python.limits import KeyReader
from tiflow.python.pickling import classes, culprits, manifest, pickler, versions
from tiflow.python.pickling.reducers import without_script_directory
from tiflow.python.runner import Function, callable_of
from tiflow.python.specs import build_task_spec, current_directory
from tiflow.python.workflows import WorkflowItem, job_arguments
from tiflow.spec.data.items import items_encode
from tiflow.spec.failures import describe
from tiflow.spec.job_file import in_project, job_spec
from tiflow.spec.limit_option import with_keys
from tiflow.spec.model import CURRENT_RULES, INLINE_BYTES_MAX, Attachment, InputJob, JobSpec, Python
from tiflow.spec.options import FOLLOW_UPS
from tiflow.spec.steps import Data

#: maximum size of pickled arguments; the item and its keys must fit in the spec
ITEM_BYTES_MAX = INLINE_BYTES_MAX - 100


class _WorkflowJob(new_jobs.PythonJob):
    """A workflow to start. Its `work` describes it as a task, which is cheaper and still identifies the template."""

    item: WorkflowItem | None = None
    upload: Upload | None = None

    def spec(self, keys: Sequence[tuple[str, ...]] = (), *, is_call: bool = True) -> JobSpec:
        assert self.item is not None
        assert self.upload is not None
        of_code = tuple(one for one in self.attachments if not one.stop)
        spec = _spec_of(self.work, of_code, dict(self.given), self.item, self.upload)
        return replace(spec, task=with_keys(spec.task, keys), arguments=self.preview)


class _Description:
    """What the jobs of one workflow have in common. The workflow keeps this object for its next `start`.

    Raises InvalidArgument, and the errors of `upload`.

    Attributes:
        work: As for a task with the same function.
        attachments: The blobs of the function's pickle.
        given: The checked options.
    """

    def __init__(self, job: Function, upload: Upload) -> None:
        check_imported()
        determinism.check_once(job)
        self._surroundings = Surroundings(job)
        self.given = workflows.with_jobs(job, partial(_follow_up_of, upload))
        attachments = Attachments()
        with without_script_directory():
            packer = CallPacker(upload, encoding.ITEM_BYTES_MAX)
            work, pickled = encoding.function_work(callable_of(job), None, packer, attachments)
            if pickled is not None:
                work = replace(work, main=pickler.dump_main())
        work = with_identity(work, job, self.given)
        self.work = replace(work, runs_as="workflow")
        self.attachments = attachments.result()

        labels = {"function": workflows.name_of(job)}
        if not self.given.get("working_dir", running.working_dir):
            labels["version"] = _version_of(program.packed_modules(work.path), work.functions)
        self.given["labels"] = labels | self.given.get("labels", {})
        self._pickled = None if pickled is None else pickled.for_later_calls()
        needs_upload = self.attachments or not self.given.keys().isdisjoint(FOLLOW_UPS)
        self._is_reusable = not needs_upload and (pickled is None or self._pickled is not None)

    def is_current(self, job: Function) -> bool:
        """Whether describing the workflow again would make no difference."""
        if not (self._is_reusable and self._surroundings.are_unchanged(job)):
            return False
        return self._pickled is None or self._pickled.is_current()


def add_run(batch: StartBatch, job: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
    upload = new_jobs.upload_for(batch.client, job._explicit_options)
    item, input_jobs = arguments_of(job, args, kwargs, upload)
    known: _Description | None = job._reusable
    if known is None or not known.is_current(job):
        known = job._reusable = _Description(job, upload)
    given = known.given
    keys = [KeyReader(job, given).keys(args, kwargs)] if "limit" in given else []
    preview = previews.arguments_text(job, args, kwargs) if given.get("show_values", True) else ""
    work = replace(known.work, input_jobs=input_jobs, rules=CURRENT_RULES)
    attachments = known.attachments + item.attachments(0)
    call = _WorkflowJob(work, items_encode([item]), attachments, given, {}, preview, item, upload)
    has_cron = "cron" in job._explicit_options
    if attachments:
        batch.uploads.append(upload)
    new_jobs.add_single(batch, call, upload, keys, has_cron=has_cron)


def arguments_of(
    workflow: Function, args: tuple[Any, ...], kwargs: Mapping[str, Any], upload: Upload
) -> tuple[WorkflowItem, tuple[InputJob, ...]]:
    """Return the item of a workflow, and the jobs for which the masters must wait.

    Raises InvalidArgument, the errors of `upload`, and the exceptions of the futures among the arguments.
    """
    item = workflows.plain_item(args, kwargs)
    if item is not None:
        return item, ()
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

    with pickling_arguments(workflow, args, kwargs, replacement_of) as value_of:
        item = job_arguments(args, kwargs, keep, value_of)
    return item, tuple(map(InputJob, uids))


@contextmanager
def pickling_arguments(
    function: Function, args: Sequence[Any], kwargs: Mapping[str, Any], read: Callable[[Any], Any]
) -> Iterator[Callable[[Any], Any]]:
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
        raise InvalidArgument(f"{culprits.describe_arguments(function, args, kwargs)}: {describe(error)}") from error


def _value_of(source: Any) -> Any:
    """Wait for a future or a job among the arguments, or read a reference."""
    if isinstance(source, InputFuture) and source.exception() is None:
        source.fetch_deferred()
        if source.outcome is not None:  # the caller may have changed its own copy of the value
            return calls.decode(cast("bytes", source.outcome))
    if hasattr(source, "result"):
        return source.result()
    return source.get()


def _version_of(modules: bytes, functions: tuple[bytes, ...], files: str = "") -> str:
    pickled = b"".join(functions)
    script = classes.without_ids(pickled[: manifest.start_of(pickled)])
    return hashlib.sha256(modules + script + files.encode()).hexdigest()[:8]


@contextmanager
def sending_follow_ups(client: AnyClient, function: Function) -> Iterator[Function]:
    """Yield a copy of a function that has jobs in place of the functions that follow it. The cluster keeps the data
    of these jobs until the block ends."""
    with new_jobs.upload_for(client, function._explicit_options) as upload:
        specs = {key: _follow_up_of(upload, other) for key, other in workflows.follow_ups_of(function).items()}
        upload.flush()
        yield function.options(**specs)  # type: ignore[attr-defined]


def _follow_up_of(upload: Upload, job: Function) -> JobSpec:
    if not job.is_workflow:
        given = workflows.with_jobs(job, partial(_follow_up_of, upload))
        work, items, attachments = encoding.python_work(job._target, [encoding.ArgumentsItem((), {})], None, upload)
        return in_project(new_jobs.PythonJob(work, items, attachments, given, {}).spec(), upload.project, "")
    described = _Description(job, upload)
    work = replace(described.work, rules=CURRENT_RULES)
    return _spec_of(work, described.attachments, described.given, WorkflowItem(), upload)


def _spec_of(
    work: Python, attachments: tuple[Attachment, ...], given: dict[str, Any], item: WorkflowItem, upload: Upload
) -> JobSpec:
    """Return a job for `ship.shipped`, given the parts of a `_Description`."""
    has_files = bool(given.get("working_dir", running.working_dir))
    modules, functions = b"" if has_files else program.packed_modules(work.path), work.functions
    whole, stored = program.stored(code.encode(work.function, b"".join(functions), work.main, modules), upload)
    work = replace(work, functions=(), main=b"", python=versions.PYTHON, cloudpickle=calls.CLOUDPICKLE, code=whole)
    task = build_task_spec(work, given, directory=current_directory(), attachments=attachments + stored)
    if has_files:  # send the files now, because the version is derived from them
        from tiflow.client.shipping.sent_files import ship_files

        task = ship_files(task, upload)
        files = "".join(one.blob.sha256 for one in task.attachments if one.role in ("pack", "file"))
        given["labels"] = {"version": _version_of(b"", functions, files)} | given["labels"]
    return in_project(job_spec(workflows.with_items(task, [item]), given, open=True), upload.project, "")
