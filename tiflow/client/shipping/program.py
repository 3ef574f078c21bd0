"""The program that this process runs: the id of its code version, its import path, and its modules.

Executors reuse worker processes for all jobs with the same `Program`. Its id is random, so each run of a script is a
different program. The id also changes in a forked child, and when one of the user's modules is reloaded or
patched by IPython's autoreload.
"""

import os
import site
import sys
import sysconfig
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, lru_cache
from importlib.util import find_spec
from pathlib import Path

import tiflow.python
from tiflow.base import terminal
from tiflow.base.systems import after_fork
from tiflow.client.shipping import autoreload
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument
from tiflow.python import code
from tiflow.python.pickling import versions
from tiflow.python.specs import current_directory
from tiflow.spec.model import Attachment, Blob, Program

CODE_INLINE_BYTES_MAX = 3 << 10  #: inline code is copied for each job, in the memory of every master
UPLOADS_KEPT = 32
SOURCES_BYTES_MAX = 32 << 20

_specs: dict[str, object] = {}  #: the specs of the user's modules, by name; reloading a module replaces its spec
_sources: code.Sources = {}  #: the sources as first sent, because a later edit does not change what this process runs

# Python 3.11 fills these variables at their first use, without a lock, and that breaks a second thread that reads
# them meanwhile. An import runs in only one thread.
sysconfig.get_config_vars()


def current(path: tuple[str, ...]) -> Program:
    """Return the program of this process. `path`: the directories with the user's modules."""
    may_patch = autoreload.EXTENSION in sys.modules
    for name, spec in _specs.copy().items():
        is_reloaded = getattr(sys.modules.get(name), "__spec__", None) is not spec
        if is_reloaded or (may_patch and autoreload.has_patched(name)):
            _specs.pop(name, None)
            _sources.pop(name, None)
            renew()
    _watch(path, len(sys.modules))
    return _program()


def has_imported(module: str) -> bool:
    """Whether this process has imported any part of the user's package with this module. Call `current` first."""
    return module.partition(".")[0] in {name.partition(".")[0] for name in _specs.copy()}


def renew() -> None:
    """Give this process a new program id, so that its calls start in clean worker processes."""
    for cached in (_program, _watch, _pack):
        cached.cache_clear()


@cache
def _program() -> Program:
    roots = _installation_roots(tuple(sys.path))
    installed = [one for one in map(os.path.abspath, sys.path) if one in roots and one.endswith("-packages")]
    on_executors = tuple(one for one in installed if one.startswith("/"))  # drops Windows directories
    return Program(os.urandom(16).hex(), on_executors, versions.PYTHON)


@lru_cache(maxsize=16)
def _watch(path: tuple[str, ...], _module_count: int) -> None:
    for name, (file, spec) in code.own_modules(path, set(_specs)).items():
        autoreload.watch(name, file)
        _specs[name] = spec


def import_path(more: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the directories from which this process imports, followed by `more`.

    The directories of Python and of installed packages are left out. They would hide the executor's own packages,
    which may belong to another version of Python.
    """
    return _directories((*sys.path, *more), current_directory(), len(sys.modules))


@lru_cache
def root_of(module_name: str, file: str | None) -> tuple[str, ...]:
    """Return the directory from which a module was imported. For an editable package, it is not in sys.path."""
    if not file:
        return ()
    depth = module_name.count(".") + (Path(file).name == "__init__.py")
    return (str(Path(file).absolute().parents[depth]),)


def editable_root(package: str) -> tuple[str, ...]:
    """Return the directory of a package that is imported from elsewhere than `sys.path`, without importing it."""
    try:
        spec = find_spec(package)
    except (ImportError, ValueError):
        return ()
    if spec is None:
        return ()
    # a namespace package has only directories
    roots = root_of(package, spec.origin) if spec.has_location else ()
    roots = roots or tuple(
        os.path.dirname(one) for one in spec.submodule_search_locations or () if os.path.isdir(one)
    )
    return tuple(root for root in roots if root not in import_path() and root in import_path(roots))


def editable_packages() -> frozenset[str]:
    """Return the imported packages that have an `editable_root`."""
    return _editable_packages(len(sys.modules))


@lru_cache(maxsize=1)
def _editable_packages(_module_count: int) -> frozenset[str]:
    return frozenset(name for name in sys.modules.copy() if "." not in name and editable_root(name))


@lru_cache(maxsize=16)
def _directories(entries: tuple[str, ...], _directory: str, _module_count: int) -> tuple[str, ...]:
    inside_roots = tuple(root + os.sep for root in _installation_roots(tuple(sys.path)))
    found = [os.path.abspath(entry) for entry in entries if os.path.isdir(entry or ".")]
    return tuple(dict.fromkeys(entry for entry in found if not (entry + os.sep).startswith(inside_roots)))


@lru_cache(maxsize=1)
def _installation_roots(_path: tuple[str, ...]) -> frozenset[str]:
    """The directories change together with `sys.path`, for example if a virtual environment is activated."""
    roots = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    roots += [*site.getsitepackages(), site.getusersitepackages()]
    roots.append(f"{tiflow.python.__path__[0]}/../exec")  # it is on the path of tasks with `packages`
    return frozenset(map(os.path.abspath, roots))


def packed_modules(path: tuple[str, ...]) -> bytes:
    """Return the modules that this process has imported from `path`, for `code.encode`. Call `current` first.
    Raises InvalidArgument."""
    return _pack(path, len(sys.modules))


@lru_cache(maxsize=16)
def _pack(path: tuple[str, ...], _module_count: int) -> bytes:
    found = {}
    for name, (file, spec) in code.own_modules(path).items():
        with suppress(OSError):  # it was deleted; only a job that imports it fails
            found[name] = _sources.get(name) or (file, code.source_of(file, spec))
    _sources.update(found)
    size_bytes = sum(len(source) for _, source in found.values())
    if size_bytes > SOURCES_BYTES_MAX:
        raise InvalidArgument(
            f"the modules of this program take up {terminal.size(size_bytes)}, but the limit for a job is "
            f"{terminal.size(SOURCES_BYTES_MAX)}; set working_dir or packages instead"
        )
    return code.pack(found)


def stored(data: bytes, upload: Upload) -> tuple[bytes | Blob, tuple[Attachment, ...]]:
    """Return encoded code as `Python.code`, and the attachments that it needs. Raises the errors of `upload`."""
    if len(data) <= CODE_INLINE_BYTES_MAX:
        return data, ()
    blob = upload.add(data) if upload.dry_run or upload.is_deferred else _kept_blob(data, upload)
    return blob, (Attachment(blob),)


def _kept_blob(data: bytes, upload: Upload) -> Blob:
    """The client keeps its newest code in the cluster, so that later jobs do not have to upload it again."""
    kept = upload.blobs.kept_code
    with upload.blobs.code_lock:
        known = kept.pop((upload.project, data), None)
        if known is None or known[1].is_lost():
            own = upload.another()
            known = own.add(data, name="the code of the job"), own
            own.flush()
        kept[upload.project, data] = known
        if len(kept) > UPLOADS_KEPT:
            del kept[next(iter(kept))]
    upload.used.append(known[1])
    return known[0]


after_fork(_program.cache_clear)
