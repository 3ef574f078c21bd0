"""A file system that hangs like a network share whose server is down. A process that accesses it blocks in the kernel
until the share is unmounted, and cannot be killed."""

import contextlib
import os
import struct
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

_REQUEST_BYTES_MAX = 1 << 17
_HEADER = struct.Struct("<IIQ")
_PARALLEL_DIROPS = 1 << 18  #: flag: the kernel may look up several names of a directory concurrently
_INIT = struct.Struct("<IIIIHHII32x")  #: fuse_init_out


class HangingShare:
    def __init__(self, path: Path) -> None:
        """Mount the share. Skip the test if that is not possible."""
        self.path = path
        self.hanging = 0  #: number of names whose lookup hangs
        path.mkdir()
        self._mounted = False
        try:
            self._device = os.open("/dev/fuse", os.O_RDWR)
        except OSError:
            self._skip()
        options = f"fd={self._device},rootmode=40000,user_id=0,group_id=0,allow_other"
        mount = ["mount", "-i", "-t", "fuse", "-o", options, "hanging", str(path)]
        if subprocess.run(mount, pass_fds=[self._device], check=False).returncode:
            os.close(self._device)
            self._skip()
        self._mounted = True
        self._server = threading.Thread(target=self._serve, daemon=True)
        self._server.start()

    def _serve(self) -> None:
        """Answer only the first request, which negotiates the version of FUSE."""
        with contextlib.suppress(OSError):  # it was unmounted
            _, _, unique = _HEADER.unpack_from(os.read(self._device, _REQUEST_BYTES_MAX))
            answer = _INIT.pack(7, 31, 0, _PARALLEL_DIROPS, 0, 0, 4_096, 0)
            os.write(self._device, _HEADER.pack(_HEADER.size + len(answer), 0, unique) + answer)
            while os.read(self._device, _REQUEST_BYTES_MAX):
                self.hanging += 1

    def _skip(self) -> None:
        assert not os.environ.get("CI"), "CI must not skip"
        pytest.skip("mounting needs root and /dev/fuse")

    def end(self) -> None:
        """Unmount the share. Calls that hang fail."""
        if self._mounted:
            self._mounted = False
            subprocess.run(["umount", "-f", "-l", self.path], check=True)
            self._server.join()
            os.close(self._device)


@contextlib.contextmanager
def hanging_share(path: Path) -> Iterator[HangingShare]:
    share = HangingShare(path)
    try:
        yield share
    finally:
        share.end()
