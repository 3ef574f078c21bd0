"""The unpacked images of an executor. Tasks cannot reach this directory; each only gets a view of its own image.

images/<id>/root, size   complete; the time of modification of <id> is the time of its last use
images/<other name>/     being unpacked or removed
"""

import asyncio
import hashlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO
from weakref import WeakValueDictionary

import structlog
from msgspec import json
from msgspec.structs import replace

from tiflow.base.files import memory_file, sync_directory
from tiflow.errors import NoSpace, redact
from tiflow.exec.agent.actions import Assignment, Container, Mount
from tiflow.exec.context import ExecutorContext
from tiflow.exec.data import layout
from tiflow.exec.data.disk_space import Cache, Cached
from tiflow.exec.linux import procs
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.prepare.images import contents, pull
from tiflow.exec.prepare.images.pull import Image
from tiflow.exec.prepare.step import SharedWork, doing
from tiflow.exec.sandboxes.pool import REMOVER
from tiflow.spec.failures import CannotRun
from tiflow.spec.images import check_image, full_name
from tiflow.spec.model import Python

PULLS_MAX = 4  #: images that are pulled or unpacked at the same time
RESOLVED_MAX = 1_000  #: jobs for which the image behind a name is remembered
REMEMBERED_S = 60.0  #: how long the error of a failed pull is reused for later tasks of its job
POLL_S = 0.02
STOP_S_MAX = 5.0  #: time that a stopped pull gets to clean up
OUTPUT_BYTES_MAX = 1 << 20
MESSAGE_BYTES_MAX = 4 << 10

log = structlog.get_logger()


class Images:
    """Pulls and caches container images. `in_use` returns the assignments of all tasks and worker processes."""

    def __init__(self, context: ExecutorContext, in_use: Callable[[], Iterable[Assignment]]) -> None:
        self._context, self._in_use = context, in_use
        self._config = context.config.images
        self._directory = layout.images_dir(context.data_dir)
        self._work = SharedWork(context.tasks)
        self._pull_permits = asyncio.Semaphore(PULLS_MAX)
        #: By image name. A canceled pull must finish cleaning up before the next pull uses the same draft.
        self._drafts: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._sizes: dict[str, int] = {}  #: size of each unpacked image in bytes, by id, least recently used first
        self._resolved: dict[tuple[str, int], Image] = {}  #: by `spec.image` and job uid, oldest first
        self._failures: dict[tuple[str, int, int], Exception] = {}  #: by name, job uid and attempt
        with suppress(OSError):  # the directory does not exist yet
            for found in sorted(os.scandir(self._directory), key=lambda found: found.stat().st_mtime_ns):
                if not (re.fullmatch("[0-9a-f]{64}", found.name) and self._load(found.name)):
                    REMOVER.submit(remove_tree, found.path)
        context.disk_space.caches.append(Cache(self._size_bytes, self._unused))

    async def prepare(self, assignment: Assignment) -> Assignment:
        """Return the assignment with its container. Raises CannotRun, NoSpace, OSError."""
        spec = assignment.spec
        if not spec.image:
            return assignment
        name = self._allowed_name(assignment)
        while True:
            image = self._resolved.get((spec.image, assignment.job_uid))
            if image is None or not self._use(image.id):
                await self._resolve(name, assignment)
                continue
            container = await self._container(image, assignment)
            if image.id in self._sizes:  # else it was removed meanwhile
                break
        # the directory of the client does not exist in the container
        has_own_directory = spec.outputs or assignment.start_in_copy is not None
        directory = "" if has_own_directory else image.config.working_dir
        return replace(assignment, container=container, spec=replace(spec, directory=directory))

    def _allowed_name(self, assignment: Assignment) -> str:
        check_image(assignment.spec)
        image, name = assignment.spec.image, full_name(assignment.spec.image)
        if not self._context.image_engine:
            raise CannotRun(f'image = {image}: this executor runs no containers; add the selector "containers"')
        if not self._config.allows(name):
            raise CannotRun(
                f"image = {image}: this executor does not allow {name}; use an image that matches images.allowed "
                f"({', '.join(self._config.allowed)}), or choose other executors with selectors"
            )
        return name

    async def _container(self, image: Image, assignment: Assignment) -> Container:
        settings = self._context.settings
        env = contents.variables(image, settings.env, owns_files=assignment.user is None)
        mounts: list[Mount] = []
        if isinstance(assignment.spec.work, Python):
            added, mounts = contents.for_functions(env, settings.results_url)
            env |= added
        if "gpu" in assignment.spec.resources:
            added, of_driver = await asyncio.to_thread(contents.for_gpus, env)
            env |= added
            mounts += of_driver
        return Container(self._root_of(image.id), env, tuple(mounts))

    def _root_of(self, image_id: str) -> str:
        return f"{self._directory}/{image_id}/root"

    def _use(self, image_id: str) -> bool:
        """Mark an image as recently used. Return whether it is unpacked."""
        with suppress(FileNotFoundError):
            os.utime(f"{self._directory}/{image_id}")
        return self._load(image_id)

    def _load(self, image_id: str) -> bool:
        """Record an image's size as the newest entry of the cache. Return whether the image is unpacked."""
        size_bytes = self._sizes.pop(image_id, 0)
        try:
            os.stat(f"{self._directory}/{image_id}")
            self._sizes[image_id] = size_bytes or int(Path(self._directory, image_id, "size").read_text())
        except FileNotFoundError:
            return False
        return True

    # ---- pulling

    async def _resolve(self, name: str, assignment: Assignment) -> None:
        """Resolve a name to an image. This is repeated for each job, because the tag may have moved."""
        attempt = name, assignment.job_uid, assignment.attempt
        failed = self._failures.get(attempt)
        if failed is not None:
            raise type(failed)(str(failed))
        try:
            with doing(f"pulls the image {name}"):
                image = await self._work.run(name, lambda: self._pull(name))
        except (CannotRun, NoSpace, OSError) as error:
            self._failures[attempt] = error
            asyncio.get_running_loop().call_later(REMEMBERED_S, self._failures.pop, attempt, None)
            raise
        self._resolved[assignment.spec.image, assignment.job_uid] = image
        if len(self._resolved) > RESOLVED_MAX:
            del self._resolved[next(iter(self._resolved))]

    async def _pull(self, name: str) -> Image:
        os.makedirs(self._directory, 0o700, exist_ok=True)
        with open(memory_file("tiflow-image"), "rb") as output, open(memory_file("tiflow-pull"), "rb") as errors:  # noqa: ASYNC230  in memory
            exit_code = await self._run_pull(name, "", output, errors)
            if exit_code == pull.MISSING:
                # always the same draft, so that a pull replaces the container that a killed one has left
                draft = hashlib.sha256(f"{self._context.uid} {name}".encode()).hexdigest()[:24]
                async with self._drafts.setdefault(name, asyncio.Lock()), self._pull_permits:
                    exit_code = await self._run_pull(name, draft, output, errors)
            if exit_code:
                error = _failure(name, exit_code, errors)
                log.info("image_failed", image=name, error=str(error))
                raise error
            if os.fstat(output.fileno()).st_size > OUTPUT_BYTES_MAX:
                raise CannotRun(f"image = {name}: its variables must be at most {OUTPUT_BYTES_MAX} bytes")
            image = json.decode(os.pread(output.fileno(), OUTPUT_BYTES_MAX, 0), type=Image)
        if image.id not in self._sizes:
            log.info("image_unpacked", image=name, id=image.id)
        self._use(image.id)
        self._limit_size(spared=image.id)
        return image

    async def _run_pull(self, name: str, draft: str, output: IO[bytes], errors: IO[bytes]) -> int:
        """Pull an image in another process, and return its exit code. Without a `draft`, it only looks for the image,
        which needs no space. Raises NoSpace, OSError."""
        engine = self._context.image_engine
        arguments = str(os.getpid()), engine, name, self._directory, draft, str(self._config.cache_size.bytes)
        argv = procs.tiflow_program("prepare.images.pull", *arguments)
        process = subprocess.Popen(  # noqa: ASYNC220  asyncio would fork this process, which has threads
            argv, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, start_new_session=True
        )
        until_s = time.monotonic() + self._config.pull_timeout.seconds
        try:
            while process.poll() is None:
                if time.monotonic() > until_s:
                    raise OSError(
                        f"image = {name}: not pulled within {self._config.pull_timeout} (images.pull-timeout)"
                    )
                if draft and not await self._context.disk_space.has_room_to_prepare():
                    raise NoSpace(f"image = {name} cannot be pulled: the disk of the executor is full")
                await asyncio.sleep(POLL_S)
        finally:
            await asyncio.to_thread(_stop, process)
            if draft:
                self._remove(draft)
        return process.returncode

    def _limit_size(self, spared: str) -> None:
        """Remove the least recently used images that are not in use, until the rest fits in the cache."""
        for one in self._unused(spared):
            if self._size_bytes() > self._config.cache_size.bytes:
                one.remove()

    def _size_bytes(self) -> int:
        return sum(self._sizes.values())

    def _unused(self, spared: str = "") -> list[Cached]:
        """Return the images that are not in use, the least recently used first."""
        used = set()
        for assignment in self._in_use():
            if assignment.container is not None:
                used.add(assignment.container.root)
            elif image := self._resolved.get((assignment.spec.image, assignment.job_uid)):
                used.add(self._root_of(image.id))  # a later step of its preparation may wait, as for a gang
        unused = []
        for image_id, size_bytes in self._sizes.items():
            if image_id != spared and self._root_of(image_id) not in used:
                unused.append(Cached(self._used_ms(image_id), size_bytes, partial(self._remove, image_id)))
        return unused

    def _used_ms(self, image_id: str) -> int:
        try:
            return os.stat(f"{self._directory}/{image_id}").st_mtime_ns // 1_000_000
        except FileNotFoundError:  # an operator has removed it to free space
            return 0

    def _remove(self, name: str) -> Future[None]:
        self._sizes.pop(name, None)
        trash = f"{self._directory}/{os.urandom(12).hex()}"
        with suppress(FileNotFoundError):
            os.rename(f"{self._directory}/{name}", trash)
        return REMOVER.submit(_remove_renamed, trash)


def _stop(process: "subprocess.Popen[bytes]") -> None:
    if process.poll() is None:
        procs.kill_group(process.pid, signal.SIGTERM)
        try:
            process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            procs.kill_group(process.pid, signal.SIGKILL)


def _remove_renamed(path: str) -> None:
    sync_directory(os.path.dirname(path))  # a half-removed image must not look complete after a power cut
    remove_tree(path)


def _failure(name: str, exit_code: int, errors: IO[bytes]) -> Exception:
    """Return the exception for a failed pull, with the last message of the engine. A retry may help, because engines
    do not distinguish a missing image from a registry that is down."""
    start = max(0, os.fstat(errors.fileno()).st_size - MESSAGE_BYTES_MAX)
    text = os.pread(errors.fileno(), MESSAGE_BYTES_MAX, start).decode(errors="replace")
    reason = " ".join(redact(text).rpartition("Error: ")[2].split()) or f"the pull ended with code {exit_code}"
    message = f"image = {name} cannot be pulled: {reason}"
    if exit_code == pull.NO_SPACE or "no space left on device" in reason:
        return NoSpace(message)
    if exit_code == pull.TOO_LARGE:
        return CannotRun(message)
    return OSError(message)
