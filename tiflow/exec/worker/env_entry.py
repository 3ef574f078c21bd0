"""Switches a worker process to an environment, as if that environment's Python had started the process.

This is for scripts, where a new interpreter would need about 200 ms to import what the worker process already has,
and for the apps that cannot start their own interpreter (`interpreter_entry`).
"""

import glob
import os
import site
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder

import tiflow
from tiflow.base.task_variables import DEV_VENV, INTERPRETER
from tiflow.errors import InvalidArgument
from tiflow.exec.worker import env_imports
from tiflow.exec.worker.protocol.messages import WorkerBatch
from tiflow.exec.worker.surroundings import task_paths
from tiflow.python import running
from tiflow.python.pickling.versions import PYTHON
from tiflow.spec.deployed.apps import APP_VARIABLE
from tiflow.spec.model import TaskSpec

_STANDARD = os.path.dirname(os.__file__)


def variables(directory: str, search_path: str) -> dict[str, str]:
    """Return the environment variables of tasks in an environment. `search_path`: their usual PATH."""
    return {
        "VIRTUAL_ENV": directory,
        "PATH": f"{directory}/bin:{search_path}",
        "PYTHONPATH": task_paths.STUB,
        "TIFLOW_OWN_PATH": ":".join([PYTHON, *own_path()]),
    }


def check(directory: str, for_python: bool, obstacle: str) -> list[str]:
    """Check a prebuilt environment, in a helper process; see `CheckEnvironment`. Raises InvalidArgument."""
    if not os.access(f"{directory}/bin/python", os.X_OK):
        raise InvalidArgument(
            f"packages = {directory}: tasks on this executor cannot run its bin/python; create the environment "
            "there, let the user of the tasks read it, or choose executors that have it with selectors"
        )
    if for_python and not can_enter(directory):
        if obstacle:
            raise InvalidArgument(f"packages = {directory}: {obstacle}")
        raise InvalidArgument(
            f"packages = {directory}: has no lib/python{PYTHON}/site-packages; create it with Python {PYTHON}, "
            "which this executor runs"
        )
    libraries = [f"{one}/site-packages" for one in glob.glob(f"{glob.escape(directory)}/lib/python3.*/")]
    for path in (f"{directory}/pyvenv.cfg", _site_packages(directory), *libraries):  # Python would silently skip them
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        except FileNotFoundError:  # conda's environments have no pyvenv.cfg
            continue
        except OSError as error:
            raise InvalidArgument(f"packages = {directory}: {error}; let the user of the tasks read it") from None
    return []


def can_enter(directory: str) -> bool:
    """Whether an environment has the executor's minor version of Python."""
    return os.path.isdir(_site_packages(directory))


def enter_for_batch(batch: WorkerBatch, work_dir: str, *, has_packages: bool = False) -> dict[str, str]:
    """Set the variables of a batch, and switch to its packages unless the process has them already.

    Return the search paths among the variables; see `task_paths`."""
    os.environ.update(batch.variables)
    paths = task_paths.completed(batch.spec, work_dir, os.environ, batch.variables)
    os.environ.update(paths)  # .pth files need them
    spec = batch.spec
    if has_packages:
        return paths
    if spec.packages is not None:
        running.inherited = spec.packages, tuple(one for one in spec.attachments if one.role == "packages")
    if batch.variables.get(INTERPRETER):  # the environment's Python has started this process
        sys.path_importer_cache.clear()
    elif spec.packages is not None or uses_dev_venv(spec, os.environ):
        _enter(batch.variables["VIRTUAL_ENV"])
    return paths


def uses_dev_venv(spec: TaskSpec, of_executor: Mapping[str, str]) -> bool:
    """Whether a task runs in the developer's environment under `tiflow dev`. Scripts bring their own packages."""
    return DEV_VENV in of_executor and APP_VARIABLE in spec.env and spec.packages is None and not spec.image


def _enter(directory: str) -> None:
    """Make the packages of an environment the only ones that this process can import, besides tiflow."""
    sys.meta_path[:] = [BuiltinImporter, FrozenImporter, PathFinder]
    env_imports.separate(own_path(), keep=lambda name: name.startswith("_sysconfigdata"))
    sys.path[:] = [task_paths.STUB, *filter(_is_standard, sys.path)]
    sys.prefix = sys.exec_prefix = directory
    sys.executable = f"{directory}/bin/python"
    sys.modules.pop("sysconfig", None)  # it caches these values
    spawn = sys.modules.get("multiprocessing.spawn")
    if spawn:
        spawn.set_executable(sys.executable)
    site.PREFIXES, site.ENABLE_USER_SITE = [directory], False
    site.addsitedir(_site_packages(directory))
    if _includes_system_packages(directory):
        site.PREFIXES.append(sys.base_prefix)
        for one in site.getsitepackages([sys.base_prefix]):
            site.addsitedir(one)
    sys.path_importer_cache.clear()  # the code of local projects has not been unpacked yet


def own_path() -> list[str]:
    """Return the directories from which the executor imports. The first has tiflow."""
    return list(dict.fromkeys([os.path.dirname(os.path.dirname(tiflow.__file__)), *filter(os.path.isabs, sys.path)]))


def _is_standard(entry: str) -> bool:
    return entry == _STANDARD or entry.endswith(("/lib-dynload", f"/python{PYTHON.replace('.', '')}.zip"))


def _site_packages(directory: str) -> str:
    return f"{directory}/lib/python{PYTHON}/site-packages"


def _includes_system_packages(directory: str) -> bool:
    with suppress(OSError), open(f"{directory}/pyvenv.cfg", "rb") as file:
        return b"include-system-site-packages=true" in file.read().lower().replace(b" ", b"")
    return False
