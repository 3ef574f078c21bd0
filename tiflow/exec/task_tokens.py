"""The files from which tasks read their tokens. A variable would end up in logs, which viewers can read."""

import os
import shutil
from contextlib import suppress

from tiflow.exec import task_user
from tiflow.exec.actions import Run
from tiflow.security.signed import task_token


class TokenFile:
    """The token of one process. If the disk is full it has none, and can still run."""

    def __init__(self, directory: str, key: bytes) -> None:
        self.path = f"{directory}/{os.urandom(12).hex()}"
        self._key = key
        self._fd = -1
        with suppress(OSError):
            self._fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o400)
            task_user.give(self._fd)

    def write(self, run: Run) -> None:
        with suppress(OSError):
            os.pwrite(self._fd, task_token(self._key, run.assignment.placement, run.start, run.stop).encode(), 0)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)
            with suppress(OSError):
                os.unlink(self.path)


class TaskTokens:
    """A directory that tasks cannot list if they have their own user. `ca_path`: "" without TLS. Raises OSError."""

    def __init__(self, directory: str, key: bytes, ca_path: str) -> None:
        self._directory, self._key = directory, key
        shutil.rmtree(directory, ignore_errors=True)
        os.makedirs(directory, exist_ok=True)
        os.chmod(directory, 0o711)
        if ca_path and not task_user.can_read(ca_path):
            os.chmod(ca_path := shutil.copyfile(ca_path, f"{directory}/ca.pem"), 0o644)
        self.variables = {"TIFLOW_CA_PATH": os.path.abspath(ca_path)} if ca_path else {}

    def new_file(self) -> TokenFile:
        return TokenFile(self._directory, self._key)
