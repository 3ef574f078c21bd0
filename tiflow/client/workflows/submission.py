"""Turns a function of `tiflow.workflow` into the spec of a job, which has the code as it is now."""

import hashlib
import os
import sys
import threading
import time
from collections.abc import Mapping
from functools import cache, lru_cache
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from tiflow.base import terminal
from tiflow.client import submission
from tiflow.client.client import Client
from tiflow.client.handle import JobHandle
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument, TiflowError
from tiflow.python import calls, classes, code, last_resort, pickler, running, versions
from tiflow.python.reducers import MAIN_NAMES, without_script_directory
from tiflow.python.specs import group_spec
from tiflow.replay import specs
from tiflow.replay.data import Arguments, job_arguments
from tiflow.sdk.workflow import Workflow
from tiflow.spec.failures import describe
from tiflow.spec.job_file import in_project, job_spec
from tiflow.spec.model import INLINE_BYTES_MAX, MASTER_GROUP, Attachment, Blob, JobSpec, Python

CODE_INLINE_BYTES_MAX = 3 << 10  #: each job has a copy of it in the memory of each master
UPLOADS_KEPT = 32
SOURCES_BYTES_MAX = 32 << 20
ITEM_BYTES_MAX = INLINE_BYTES_MAX - 100  #: of pickled arguments; with its keys, the item must stay in the spec

_sources: dict[str, tuple[object, str, bytes]] = {}  #: by name of a module: its spec, its file, and the content
#: by project and code; least recently used first
_uploaded: WeakKeyDictionary[Client, dict[tuple[str, bytes], tuple[Blob, Upload]]] = WeakKeyDictionary()
_lock = threading.Lock()


def submit(client: Client, job: Workflow[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> JobHandle:
    upload = client._upload_for(job._options)
    spec = spec_of(client, job, arguments_of(args, kwargs, upload), upload)
    if not client._has_same_python:  # otherwise it would wait forever
        client._has_same_python = submission.usable_slots(client._masters, spec.groups[0].selectors) > 0
    return client._ship_and_submit(spec, upload)


def arguments_of(args: tuple[Any, ...], kwargs: Mapping[str, Any], upload: Upload) -> Arguments:
    """Raises InvalidArgument, and the errors of `upload`."""
    try:
        return job_arguments(args, kwargs, lambda data: data if len(data) <= ITEM_BYTES_MAX else upload.add(data))
    except TiflowError:
        raise
    except Exception as error:  # a user's __reduce__ may raise anything
        raise InvalidArgument(f"the arguments of the job cannot be pickled: {describe(error)}") from error


def spec_of(client: Client, job: Workflow[..., Any], item: Arguments, upload: Upload) -> JobSpec:
    """Return a job for `shipping.shipped`. Raises InvalidArgument, and the errors of `upload`."""
    submission.check_imported()
    given = specs.with_jobs(job._job_options(), lambda follow_up: spec_of(client, follow_up, Arguments(), upload))
    with without_script_directory():
        work, _, attachments = submission.python_work(job._function, (), None, upload, _recent_main)
    has_files = bool(given.get("working_dir", running.working_dir))
    _forget_reloaded()
    modules = b"" if has_files else _own_modules(work.path, len(sys.modules))
    version = hashlib.sha256(modules + classes.without_ids(work.pickled))
    whole: bytes | Blob = code.encode(work.function, work.pickled, work.main, modules)
    if isinstance(whole, bytes) and len(whole) > CODE_INLINE_BYTES_MAX:
        whole = _blob_of(client, whole, upload)
        attachments += (Attachment(whole),)
    work = Python(work.function, work.path, b"", b"", versions.PYTHON, calls.CLOUDPICKLE, durable=True, code=whole)
    group = group_spec(MASTER_GROUP, work, given, directory=submission.current_directory(), attachments=attachments)
    if has_files:  # now, because the version is derived from them
        from tiflow.client.shipping.sent_files import ship_files

        group = ship_files(group, upload)
        version.update("".join(one.blob.sha256 for one in group.attachments if one.role in ("pack", "file")).encode())
    labels = {"function": specs.name_of(job._function), "version": version.hexdigest()[:8]}
    given["labels"] = labels | dict(given.get("labels", {}))
    return in_project(
        job_spec((specs.with_items(group, MASTER_GROUP, [item]),), given, open=True), upload.project, ""
    )


def _recent_main(work: Python) -> bytes:
    """Pickling all definitions of a script takes longer than a short job. `work` has those that it names."""
    return _dump_main(work.pickled, int(time.monotonic()))


@lru_cache(maxsize=16)
def _dump_main(*key: object) -> bytes:
    return pickler.dump_main()


def _blob_of(client: Client, data: bytes, upload: Upload) -> Blob:
    """The client keeps its newest code in the cluster, so that further jobs need no upload."""
    if upload.dry_run:
        return upload.add(data)
    with _lock:
        kept = _uploaded.setdefault(client, {})
        known = kept.pop((upload.project, data), None)
        if known is None or any(map(upload.blobs.confirm, known[1].leases)):
            own = upload.another()
            known = own.add(data, name="the code of the job"), own
            own.flush()
        kept[upload.project, data] = known
        if len(kept) > UPLOADS_KEPT:
            del kept[next(iter(kept))]
    upload.used.append(known[1])
    return known[0]


def _forget_reloaded() -> None:
    for name, (spec, _, _) in _sources.copy().items():
        if getattr(sys.modules.get(name), "__spec__", None) is not spec:
            _sources.pop(name, None)
            _own_modules.cache_clear()


@lru_cache(maxsize=16)
def _own_modules(path: tuple[str, ...], _count: int) -> bytes:
    """Pack the modules that this process has imported from the user's directories."""
    directories, found = last_resort.split(path)[0], {}
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        if package in ("tiflow", *MAIN_NAMES) or not issubclass(type(module), ModuleType):
            continue
        namespace = object.__getattribute__(module, "__dict__")  # does not load a lazy module
        file, spec = namespace.get("__file__"), namespace.get("__spec__")
        starts = tuple(os.path.join(one, package) for one in directories)
        if isinstance(file, str) and file.endswith(".py") and file.startswith(starts):
            if name not in _sources:
                try:
                    _sources[name] = spec, file, code.source_of(file, spec)
                except OSError:  # it was deleted; only a job that imports it fails
                    continue
            found[name] = _sources[name][1:]
    if (size := sum(len(source) for _, source in found.values())) > SOURCES_BYTES_MAX:
        raise InvalidArgument(
            f"the modules of this program have {terminal.size(size)}, and a job can have "
            f"{terminal.size(SOURCES_BYTES_MAX)} of them; give it working_dir or env instead"
        )
    return code.pack(found)


@cache
def own_upload(project: str) -> Upload:
    """Return an empty upload with the client of a worker process."""
    return Client()._new_upload(project)
