"""Sends what tasks need from this machine to the stores of the cluster."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from tiflow.client.shipping import checks, program
from tiflow.client.shipping.sent_paths import with_paths_of_executors
from tiflow.client.shipping.uploads import Upload
from tiflow.compat import wire
from tiflow.python import code
from tiflow.spec.data.items import paginate
from tiflow.spec.follow_ups import changed
from tiflow.spec.model import INLINE_BYTES_MAX, Attachment, Command, JobSpec, Python, TaskSpec
from tiflow.spec.packages import files_of
from tiflow.spec.validate import check_task_spec, check_tasks


def ship_job(spec: JobSpec, upload: Upload) -> JobSpec:
    """Return the job in the form that masters accept. `upload.flush` stores its blobs. Raises TiflowError."""
    return changed(spec, lambda one: replace(wire.job_to_send(one), task=_ship_of_job(one.task, upload)))


def _ship_of_job(task: TaskSpec, upload: Upload) -> TaskSpec:
    """A job includes the modules of this program, so later edits do not affect it."""
    work = task.work
    if not isinstance(work, Python) or work.code or work.program != program.current(work.path):
        return ship(task, upload)
    # a function of another module, with plain arguments, has nothing to do with the modules of this program
    needs_modules = work.python or task.setup or program.has_imported(work.function.partition(":")[0])
    if needs_modules and not (task.files and task.files.working_dir):
        task = with_modules(task, program.packed_modules(work.path), upload)
    return ship(task, upload)


def with_modules(task: TaskSpec, modules: bytes, upload: Upload) -> TaskSpec:
    """Return the spec of Python tasks with `modules` attached. They come from `program.packed_modules`."""
    if not modules:
        return task
    stored, attachments = program.stored(code.encode("", b"", b"", modules), upload)
    return replace(task, work=replace(task.work, code=stored), attachments=task.attachments + attachments)


def ship(task: TaskSpec, upload: Upload) -> TaskSpec:
    """Like `ship_job`, for one task spec. The calls of `submit` use it once, for their template."""
    if task.files is not None:
        from tiflow.client.shipping.sent_files import ship_files  # imported late: most jobs do not need it

        if task.has_rows:  # the names of files may come from a column that does not exist
            check_tasks(task)
        task = ship_files(task, upload)
    return with_pages(with_paths_of_executors(_with_packages(task, upload)), upload)


def with_pages(task: TaskSpec, upload: Upload) -> TaskSpec:
    """Move a long list of items out of the spec. Masters do not read pages, so the items are checked here."""
    if (
        sum(map(len, task.items)) <= INLINE_BYTES_MAX
        or task.is_attached
        or not isinstance(task.work, Command | Python)
    ):
        return task
    check_task_spec(task)
    pages = (
        Attachment(upload.add(*parts, name="the list of items"), "items", start, stop)
        for start, stop, parts in paginate(task.items)
    )
    return replace(task, items=(), attachments=(*task.attachments, *pages))


@contextmanager
def shipped(spec: JobSpec, upload: Upload, id: str = "") -> Iterator[JobSpec]:
    """Yield a checked job whose blobs stay in the cluster until the block ends. Raises TiflowError.

    `id` is used for the check if the job does not have an id yet.
    """
    with upload:
        spec = ship_job(spec, upload)
        checks.check(replace(spec, id=id) if id else spec)
        upload.flush()
        yield spec


def _with_packages(task: TaskSpec, upload: Upload) -> TaskSpec:
    if task.packages is None or not task.packages.file or files_of(task) is not None:
        return task
    from tiflow.client.shipping.package_files import read_package_files

    working_dir = task.files.working_dir if task.files else ""
    blob = upload.add(read_package_files(task.packages.file, working_dir), name=task.packages.file)
    return replace(task, attachments=(*task.attachments, Attachment(blob, "packages")))
