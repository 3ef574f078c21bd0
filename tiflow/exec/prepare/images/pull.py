"""The process that pulls an image and unpacks it. In a thread, unpacking would slow down the agent.

It is a child of the agent and not of the supervisor, because podman cannot work in the sandbox of tasks.
"""

import errno
import os
import shutil
import signal
import stat
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO

from msgspec import Struct, json

from tiflow.base.files import sync_directory
from tiflow.base.sizes import show_bytes
from tiflow.exec.linux import recipes, syscalls
from tiflow.exec.linux.trees import remove_tree

ENTRY_BYTES = 4_096  #: minimum size that a file or directory counts toward the size of an image
NO_SPACE, TOO_LARGE, MISSING = 3, 4, 5  #: exit codes


class ImageConfig(Struct, frozen=True, rename="pascal"):
    env: list[str] | None = None
    working_dir: str = ""


class Image(Struct, rename="pascal"):
    """A part of the output of `image inspect`."""

    id: str
    config: ImageConfig = ImageConfig()
    repo_tags: list[str] | None = None
    repo_digests: list[str] | None = None

    def __post_init__(self) -> None:
        self.id = self.id.removeprefix("sha256:")  # only Docker has the prefix


class Engine:
    """Runs podman or docker. If a command fails, this process exits: the command has written the reason to stderr."""

    def __init__(self, program: str) -> None:
        self._program = program

    def find(self, name: str) -> Image | None:
        """Return the image with this full name, if the engine has it."""
        output, _ = self._start("image", "inspect", name, stderr=subprocess.DEVNULL).communicate()
        for image in json.decode(output or b"[]", type=list[Image]):
            # podman finds a digest in any repository, even in one that `images.allowed` excludes
            if self._program == "docker" or name in [*(image.repo_tags or ()), *(image.repo_digests or ())]:
                return image
        return None

    def pull(self, name: str) -> Image:
        self._output_of("pull", "--quiet", name)
        return json.decode(self._output_of("image", "inspect", name), type=list[Image])[0]

    @contextmanager
    def export(self, image: Image, container: str) -> Iterator[IO[bytes]]:
        """Yield the files of an image as a tar stream. Only containers can be exported, so one is created with the
        name `container`. It is never started."""
        options = ["--pull=never", "--network=none", "--entrypoint=none"]
        if self._program == "podman":
            options.append("--image-volume=ignore")
        self._remove(container)
        try:
            self._output_of("create", "--name", container, *options, image.id)
            with self._start("export", container) as process:
                assert process.stdout is not None
                yield process.stdout
                process.stdout.read()
            if process.returncode:
                sys.exit(1)
        finally:
            self._remove(container)

    def _remove(self, container: str) -> None:
        self._start("rm", "--force", "--volumes", container, stderr=subprocess.DEVNULL).communicate()

    def _start(self, *arguments: str, stderr: int | None = None) -> "subprocess.Popen[bytes]":
        argv, die_with_parent = [self._program, *arguments], partial(recipes.die_with_parent, os.getpid())
        return subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=stderr, preexec_fn=die_with_parent)

    def _output_of(self, *arguments: str) -> bytes:
        process = self._start(*arguments)
        output, _ = process.communicate()
        if process.returncode:
            sys.exit(1)
        return output


def main() -> None:
    """Pull and unpack an image. Write its `Image` as JSON to stdout, or an error to stderr.

    Arguments: the pid of the agent, the engine, the full name of the image, the directory of the cache,
    the name of a draft in it, and the maximum size of the image in bytes. If the name of the draft is empty, an image
    that is not unpacked yet causes the exit code MISSING."""
    agent, program, name, directory, draft, bytes_max = sys.argv[1:]
    recipes.die_with_parent(int(agent))
    signal.signal(signal.SIGTERM, lambda signum, frame: sys.exit("the pull was stopped"))
    engine = Engine(program)
    try:
        image = engine.find(name)
        if not (draft or (image and os.path.isdir(f"{directory}/{image.id}"))):
            sys.exit(MISSING)
        image = image or engine.pull(name)
        if draft and not os.path.isdir(f"{directory}/{image.id}"):
            _add(engine, image, directory, draft, int(bytes_max))
    except (OSError, tarfile.TarError) as error:
        sys.stderr.write(f"Error: {error}\n")
        sys.exit(NO_SPACE if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT) else 1)
    sys.stdout.buffer.write(json.encode(image))


def _add(engine: Engine, image: Image, directory: str, draft: str, bytes_max: int) -> None:
    path = f"{directory}/{draft}"
    remove_tree(path)
    os.mkdir(path)
    with engine.export(image, f"tiflow-{draft}") as archive:
        size_bytes = unpack(archive, f"{path}/root", bytes_max)
    with open(f"{path}/size", "w") as file:
        file.write(str(size_bytes))
        file.flush()
        syscalls.checked(syscalls.libc.syncfs(file.fileno()), "syncfs")  # a partial image must not look complete
    try:
        os.rename(path, f"{directory}/{image.id}")
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:  # else the same image was just unpacked under another name
            raise
    sync_directory(directory)


def unpack(archive: IO[bytes], root: str, bytes_max: int) -> int:
    """Unpack a tar stream, and return the size of its files in bytes. Raises OSError, TarError.

    All files belong to this process and can be read by everyone, because tasks have the uid that their sandbox gives
    them. Devices and setuid bits are left out. No link is followed: each entry must be in a directory from this
    archive, and must not exist yet."""
    os.mkdir(root)
    os.chmod(root, 0o755)
    directories, files, size_bytes = {Path(root)}, set(), 0
    with tarfile.open(fileobj=archive, mode="r|") as entries:
        for entry in entries:
            path = Path(root, entry.name.lstrip("/"))
            if path in directories:
                continue
            if path.parent not in directories or (entry.islnk() and Path(root, entry.linkname) not in files):
                raise tarfile.TarError(f"the entry {entry.name!r} leads out of the image")
            size_bytes += max(entry.size, ENTRY_BYTES)
            if size_bytes > bytes_max:
                sys.stderr.write(f"Error: it must be at most {show_bytes(bytes_max)} (images.cache-size)\n")
                sys.exit(TOO_LARGE)
            if entry.isdir():
                path.mkdir()
                path.chmod(entry.mode & (stat.S_ISVTX | 0o777) | 0o755)
                directories.add(path)
            elif entry.issym():
                path.symlink_to(entry.linkname)
                files.add(path)
            elif entry.islnk():
                os.link(Path(root, entry.linkname), path, follow_symlinks=False)
            elif entry.isreg():
                _write_file(entries, entry, path)
                files.add(path)
    return size_bytes


def _write_file(entries: tarfile.TarFile, entry: tarfile.TarInfo, path: Path) -> None:
    content = entries.extractfile(entry)
    assert content is not None
    with path.open("xb") as file:
        shutil.copyfileobj(content, file)
    least = 0o755 if entry.mode & 0o111 else 0o644
    path.chmod(entry.mode & 0o777 | least)
    os.utime(path, (entry.mtime, entry.mtime))  # Python compares it with the time in its bytecode
