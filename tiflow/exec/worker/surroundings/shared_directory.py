"""The directory that all workers of an app's version share on an executor: a copy of the app's files.

Tasks may change it as they like, as the processes of any other server can change their installation. Nothing is
compared or removed between calls. The agent deletes the directory after its last process.
"""

import fcntl
import os
from contextlib import suppress

from tiflow.exec.data import unpacking
from tiflow.exec.linux.trees import make_work_dir
from tiflow.exec.worker.protocol.messages import WorkerBatch
from tiflow.python import running


class SharedDirectory:
    """The copy of an app's files at `root`, which its workers share. Tasks start in its folder `start`."""

    def __init__(self, root: str, start: str) -> None:
        self._root = root
        self._start = os.path.join(root, start)
        self._cwd = ""  #: where the first imports have left the process; "" until they have ended

    def begin(self, batch: WorkerBatch) -> None:
        """Enter the directory, and create it if no other process has. Raises OSError."""
        if self._cwd:
            try:
                os.chdir(self._cwd)
                return
            except FileNotFoundError:  # a task has removed it
                self._cwd = ""
        self._unpack_once(batch)
        os.chdir(self._start)
        if batch.spec.files is not None and batch.spec.files.working_dir:
            running.working_dir = f"{os.path.realpath(self._root)}/"

    def keep_imports(self) -> None:
        """Let later tasks start in the directory that the imports have changed to, as they do not import again."""
        if not self._cwd:
            self._cwd = os.getcwd()

    def _unpack_once(self, batch: WorkerBatch) -> None:
        """Unpack the app's files, unless another process has completely unpacked them already."""
        with open(f"{self._root}.lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if unpacking.end_ns(self._root) is not None and os.path.isdir(self._start):
                return
            with suppress(FileNotFoundError):
                unpacking.unmark_end(self._root)
            make_work_dir(self._start)
            unpacking.unpack(unpacking.read([pack.path for pack in batch.packs]), self._root, batch.reserve_bytes)
            unpacking.mark_end(self._root)
