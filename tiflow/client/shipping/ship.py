"""Sends what a group of tasks needs from this machine to the stores of the cluster."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from tiflow.client import submission
from tiflow.client.shipping import program
from tiflow.client.shipping.sent_paths import with_paths_of_executors
from tiflow.client.shipping.uploads import Upload
from tiflow.python import code
from tiflow.spec.data.items import paginate
from tiflow.spec.follow_ups import changed
from tiflow.spec.model import INLINE_BYTES_MAX, Attachment, Command, GroupSpec, JobSpec, Python
from tiflow.spec.packages import files_of
from tiflow.spec.validate import check_group


def ship_job(spec: JobSpec, upload: Upload) -> JobSpec:
    """Return the job in the form that masters accept. `upload.flush` stores its blobs. Raises TiflowError."""
    return changed(spec, lambda one: replace(one, groups=tuple(_ship_of_job(group, upload) for group in one.groups)))


def _ship_of_job(group: GroupSpec, upload: Upload) -> GroupSpec:
    """A job includes the modules of this program, so later edits do not affect it."""
    work = group.work
    if not isinstance(work, Python) or work.code or work.program != program.current(work.path):
        return ship(group, upload)
    # a function of another module, with plain arguments, has nothing to do with the modules of this program
    needs_modules = work.python or group.setup or program.has_imported(work.function.partition(":")[0])
    if needs_modules and not (group.files and group.files.working_dir):
        group = with_modules(group, program.packed_modules(work.path), upload)
    return ship(group, upload)


def with_modules(group: GroupSpec, modules: bytes, upload: Upload) -> GroupSpec:
    """Return a group of Python tasks with `modules` attached. They come from `program.packed_modules`."""
    if not modules:
        return group
    stored, attachments = program.stored(code.encode("", b"", b"", modules), upload)
    return replace(group, work=replace(group.work, code=stored), attachments=group.attachments + attachments)


def ship(group: GroupSpec, upload: Upload) -> GroupSpec:
    """Like `ship_job`, for one group. The calls of `submit` use it once, for their template."""
    if group.files is not None:
        from tiflow.client.shipping.sent_files import ship_files  # imported late: most jobs do not need it

        group = ship_files(group, upload)
    return with_pages(with_paths_of_executors(_with_packages(group, upload)), upload)


def with_pages(group: GroupSpec, upload: Upload) -> GroupSpec:
    """Move a long list of items out of the spec. Masters do not read pages, so the items are checked here."""
    if (
        sum(map(len, group.items)) <= INLINE_BYTES_MAX
        or group.is_attached
        or not isinstance(group.work, Command | Python)
    ):
        return group
    check_group(group)
    pages = (
        Attachment(upload.add(*parts, name="the list of items"), "items", start, stop)
        for start, stop, parts in paginate(group.items)
    )
    return replace(group, items=(), attachments=(*group.attachments, *pages))


@contextmanager
def shipped(spec: JobSpec, upload: Upload, id: str = "") -> Iterator[JobSpec]:
    """Yield a checked job whose blobs stay in the cluster until the block ends. Raises TiflowError.

    `id` is used for the check if the job does not have an id yet.
    """
    with upload:
        spec = ship_job(spec, upload)
        submission.check(replace(spec, id=id) if id else spec)
        upload.flush()
        yield spec


def _with_packages(group: GroupSpec, upload: Upload) -> GroupSpec:
    if group.packages is None or not group.packages.file or files_of(group) is not None:
        return group
    from tiflow.client.shipping.package_files import read_package_files

    working_dir = group.files.working_dir if group.files else ""
    blob = upload.add(read_package_files(group.packages.file, working_dir), name=group.packages.file)
    return replace(group, attachments=(*group.attachments, Attachment(blob, "packages")))
