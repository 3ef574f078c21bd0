"""Starts a worker process with the Python of an image.

Other worker processes are forks of the supervisor. This one executes the interpreter of the image, because the native
modules of the image need its libraries. The executor's tiflow is mounted in the container, and is kept apart from the
packages of the image in the same way as in an environment (`env_imports`).
"""

import os
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Never

from msgspec import msgpack

from tiflow.base.files import memory_file
from tiflow.exec.worker import env_imports
from tiflow.exec.worker import main as worker
from tiflow.exec.worker.protocol.settings import Settings
from tiflow.python.pickling.versions import PYTHON

OWN_CODE = "/.tiflow/python"  #: the directory in a container that has the executor's tiflow
STUB = f"{OWN_CODE}/tiflow/exec/worker/stub"
UNUSABLE = (
    f"the image cannot run functions: %s; use an image whose python3 is Python {PYTHON} with the executor's C "
    f"library, such as python:{PYTHON}-slim"
)
UNUSABLE_EXIT_CODE = 78  #: the exit code after that message; EX_CONFIG in sysexits.h

#: This code must run on any version of Python 3, at least far enough to print its error.
_START = f"""
import os, sys
def refuse(reason):
    print({UNUSABLE!r} % reason, file=sys.stderr)
    sys.exit({UNUSABLE_EXIT_CODE})
wanted, *own = os.environ["TIFLOW_OWN_PATH"].split(":")
if wanted != "%d.%d" % sys.version_info[:2]:
    refuse("it has Python %d.%d" % sys.version_info[:2])
path, present = [one for one in sys.path if one], dict(sys.modules)
standard = os.path.dirname(os.__file__)
sys.path[:] = [one for one in path if one == standard or one.endswith(("/lib-dynload", ".zip"))] + own
for name in present:
    if name.partition(".")[0] in ("tiflow", "msgspec", "cloudpickle"):
        del sys.modules[name]
try:
    from tiflow.exec.worker.image_entry import main
except ImportError as error:
    refuse(error)
main(path, own, present)
"""


def command(fd: int, memory_fd: int, settings: Settings) -> list[str]:
    """Return the command of a worker process, and let it inherit its descriptors. See `main.serve`."""
    settings_fd = memory_file("tiflow-settings")  # not an argument, which other tasks could read
    os.write(settings_fd, msgpack.encode(settings))
    for one in (fd, memory_fd, settings_fd):
        os.set_inheritable(one, True)
    return ["python3", "-c", _START, str(fd), str(memory_fd), str(settings_fd)]


def main(path: Sequence[str], own_path: Sequence[str], present: Mapping[str, object]) -> Never:
    """Run a worker process. `path` and `present` are `sys.path` and `sys.modules` of the image."""
    import_module("tiflow.exec.worker.loading.calls")
    import_module("tiflow.replay.entry")
    env_imports.separate(own_path, keep=lambda name: name in present or name.startswith("_sysconfigdata"))
    sys.path[:] = path
    fd, memory_fd, settings_fd = map(int, sys.argv[1:])
    del sys.argv[1:]
    with open(settings_fd, "rb") as file:
        file.seek(0)
        settings = msgpack.decode(file.read(), type=Settings)
    os.set_inheritable(fd, False)
    worker.serve(fd, memory_fd, settings)
