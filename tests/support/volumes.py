"""Disks that are slow, full or lose power. The file systems need root."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

MIB = 1 << 20
SYSTEM_PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"


@contextmanager
def mounted(directory: Path, *options: str) -> Iterator[Path]:
    """Run `mount OPTIONS DIRECTORY` for the time of the `with` block. Skip the test if mounting is not possible."""
    if os.getuid() != 0:
        pytest.skip("mounting a file system needs root")
    directory.mkdir(parents=True, exist_ok=True)
    done = subprocess.run(["mount", *options, str(directory)], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"cannot mount here: {done.stderr.strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


@contextmanager
def tmpfs(directory: Path, size_bytes: int) -> Iterator[Path]:
    with mounted(directory, "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs") as path:
        yield path


class PowerCut:
    """An ext4 file system for each data directory in `directory`, which can lose all data that was not synced.

    The file systems are images in files. A power cut is simulated by a copy of the images: the kernel writes unsynced
    data back only after 300 s."""

    def __init__(self, directory: Path, names: list[str], size_bytes: int = 48 * MIB) -> None:
        self._directory = directory
        self._names = names
        self._stack = ExitStack()
        self._generation = 0
        self._old: list[Path] = []
        if shutil.which("mkfs.ext4", path=SYSTEM_PATH) is None:
            pytest.skip("mkfs.ext4 is not installed")
        for name in names:
            image = self._image(name)
            with image.open("wb") as file:
                file.truncate(size_bytes)
            mkfs = ["mkfs.ext4", "-q", "-m", "0", "-E", "nodiscard,lazy_itable_init=1", str(image)]
            subprocess.run(mkfs, check=True, env=os.environ | {"PATH": SYSTEM_PATH})
        self._mount()

    def ballast(self, name: str) -> "Ballast":
        return Ballast(self._directory / name)

    @contextmanager
    def frozen(self, name: str) -> Iterator[None]:
        """Let all writes to a file system hang for the time of the `with` block."""
        directory, environment = str(self._directory / name), os.environ | {"PATH": SYSTEM_PATH}
        subprocess.run(["fsfreeze", "--freeze", directory], check=True, env=environment)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", directory], check=True, env=environment)

    def cut(self) -> None:
        """Copy the images as they are now. All processes that write to them must be stopped before (SIGSTOP)."""
        before = [self._image(name) for name in self._names]
        self._generation += 1
        for image, name in zip(before, self._names, strict=True):
            subprocess.run(["cp", "--sparse=always", str(image), str(self._image(name))], check=True)
        self._old = before

    def restore(self) -> None:
        """Mount the copies. All processes that used the old file systems must have ended."""
        self.close()
        self._mount()
        for image in self._old:
            image.unlink()

    def close(self) -> None:
        self._stack.close()

    def _mount(self) -> None:
        for name in self._names:
            options = ("-o", "loop,commit=300", str(self._image(name)))
            self._stack.enter_context(mounted(self._directory / name, *options))

    def _image(self, name: str) -> Path:
        return self._directory / f"{name}-{self._generation}.img"


_SLOW_SYNCS = """
import os, pathlib, time
def slowed(sync, file=pathlib.Path({file!r})):
    return lambda fd: (time.sleep(float(file.read_text())), sync(fd))[1]
os.fsync, os.fdatasync = slowed(os.fsync), slowed(os.fdatasync)
"""


class SlowDisks:
    """Delays the syncs of the named processes while they run, except inside SQLite. `patches` are for `Cluster`."""

    def __init__(self, directory: Path, *names: str) -> None:
        self._files = {name: directory / f"{name}.sync" for name in names}
        self.patches = {name: _SLOW_SYNCS.format(file=str(file)) for name, file in self._files.items()}
        self.set(0, *names)

    def set(self, delay_s: float, *names: str) -> None:
        for name in names:
            draft = self._files[name].with_suffix(".draft")
            draft.write_text(str(delay_s))
            draft.replace(self._files[name])


class Ballast:
    """A file that fills up a small file system."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._path = directory / "ballast"

    def leave(self, free_bytes: int) -> None:
        """Fill the file system until only `free_bytes` are free."""
        self.remove()
        stat = os.statvfs(self._directory)
        # the metadata of the file needs space, too, so that the last bytes may be missing
        with self._path.open("wb") as file, suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, stat.f_bavail * stat.f_frsize - free_bytes)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


@contextmanager
def small_disks(directory: Path, names: list[str], size_bytes: int) -> Iterator[dict[str, Ballast]]:
    """Mount a tmpfs for each data directory in `directory`."""
    with ExitStack() as stack:
        yield {name: Ballast(stack.enter_context(tmpfs(directory / name, size_bytes))) for name in names}
