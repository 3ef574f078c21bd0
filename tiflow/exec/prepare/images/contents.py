"""The variables and mounts that a container gets from its executor."""

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import MsgspecError, Struct, field, yaml

import tiflow
from tiflow.exec.agent.actions import Mount
from tiflow.exec.prepare.images.pull import Image
from tiflow.exec.worker import image_entry
from tiflow.python.pickling.versions import PYTHON
from tiflow.spec.failures import CannotRun

NVIDIA_DEVICE = "/dev/nvidiactl"
CDI_DIRECTORIES = (Path("/var/run/cdi"), Path("/etc/cdi"))  #: the first has precedence
_DRIVER = "/.tiflow/driver"  #: the directory in a container that has the libraries of the GPU driver
#: variables of the executor that name files of its machine, or locales that an image may lack
_OF_MACHINE = ("PATH", "HOME", "SHELL", "TMPDIR", "LD_*", "PYTHON*", "VIRTUAL_ENV", "SSL_CERT_*", "LANG", "LC_*")
_DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def variables(image: Image, of_tasks: Mapping[str, str], *, owns_files: bool) -> dict[str, str]:
    """Return the variables that a container uses instead of `of_tasks`, the variables of tasks without an image.

    `owns_files` means that tasks run with the executor's uid, and so can write anywhere in the container."""
    env = {name: value for name, value in of_tasks.items() if not any(fnmatchcase(name, one) for one in _OF_MACHINE)}
    env["PATH"] = _DEFAULT_PATH
    env["HOME"] = "/root" if owns_files else "/tmp"
    for entry in image.config.env or ():
        name, _, value = entry.partition("=")
        if name and "\0" not in entry:
            env[name] = value
    return env


def for_functions(env: Mapping[str, str], results_url: str) -> tuple[dict[str, str], list[Mount]]:
    """Return the extra variables and mounts of a worker process: the executor's tiflow with its dependencies, and
    the shared store into which the process writes large results."""
    mounts = [Mount(os.path.dirname(tiflow.__file__), f"{image_entry.OWN_CODE}/tiflow")]
    own_path = [image_entry.OWN_CODE]
    installed = [path for path in sys.path if path.endswith(("/site-packages", "/dist-packages"))]
    for number, path in enumerate(installed):
        own_path.append(f"{image_entry.OWN_CODE}-{number}")
        mounts.append(Mount(path, own_path[-1]))
    store = urlsplit(results_url)
    if store.scheme == "file":
        mounts.append(Mount(store.path, store.path, is_writable=True))
    added = {
        "PYTHONPATH": ":".join(filter(None, (image_entry.STUB, env.get("PYTHONPATH")))),
        "PYTHONHASHSEED": env.get("PYTHONHASHSEED", "0"),  # as in other worker processes
        "TIFLOW_OWN_PATH": ":".join([PYTHON, *own_path]),
    }
    return added, mounts


class _CdiMount(Struct, rename="camel"):
    host_path: str
    container_path: str


class _CdiEdits(Struct):
    mounts: list[_CdiMount] = []


class _CdiSpec(Struct, rename="camel"):
    """A part of a file of the Container Device Interface."""

    kind: str
    container_edits: _CdiEdits = field(default_factory=_CdiEdits)


def for_gpus(env: Mapping[str, str]) -> tuple[dict[str, str], list[Mount]]:
    """Return the extra variables and mounts of a task with GPUs. Raises CannotRun, OSError.

    These are NVIDIA's driver files, which must match the version of the kernel module. Images for AMD include their
    own libraries."""
    if not os.path.exists(NVIDIA_DEVICE):
        return {}, []
    mounts = []
    for one in _nvidia_spec().container_edits.mounts:
        mounts.append(Mount(one.host_path, one.container_path))
        # programs load a library by a shorter name, which a container runtime would create by running ldconfig
        library = Path(one.host_path).resolve()
        stem, is_library, _ = library.name.partition(".so")
        if is_library:
            names = [path.name for path in library.parent.glob(f"{stem}.so*") if path.resolve() == library]
            mounts += [Mount(one.host_path, f"{_DRIVER}/{name}") for name in sorted(names)]
    return {"LD_LIBRARY_PATH": ":".join(filter(None, (env.get("LD_LIBRARY_PATH"), _DRIVER)))}, mounts


def _nvidia_spec() -> _CdiSpec:
    for directory in CDI_DIRECTORIES:
        for path in sorted([*directory.glob("*.yaml"), *directory.glob("*.json")]):
            with suppress(MsgspecError):  # the file of another vendor must not matter
                spec = yaml.decode(path.read_bytes(), type=_CdiSpec)
                if spec.kind == "nvidia.com/gpu":
                    return spec
    raise CannotRun(
        "gpu: a container needs the files of the GPU driver, but this executor has no valid CDI specification that "
        "lists them; run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` on its machine"
    )
