"""Sends a task spec's `working_dir`, `inputs` and `stdin`, and rewrites its paths to point at the tasks' copies."""

import importlib.util
import marshal
import os
import posixpath
import re
import sys
import warnings
from collections.abc import Iterator, Sequence
from functools import lru_cache
from pathlib import PurePath

from msgspec.structs import replace

from tiflow.base.paths import is_of_executors, with_slashes
from tiflow.client.shipping import inputs, working_dir
from tiflow.client.shipping.packing import AttachmentPacker, SentFile
from tiflow.client.shipping.sent_paths import with_paths_of_executors
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument
from tiflow.spec import placeholders
from tiflow.spec.data import packs
from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import Command, Files, Python, TaskSpec, Work
from tiflow.spec.validate import check_files

COMPILED_BYTES_MIN = 32 << 10  #: a smaller module takes a worker only milliseconds to compile
COMPILED_BYTES_MAX = 8 << 20  #: total for all modules, because the submission waits while they are compiled
_CHECKED_BY_HASH = (0b11).to_bytes(4, "little")  #: flags of a bytecode file; see PEP 552
_SCRIPT_BYTES_MAX = 1 << 20
_is_from_windows = re.compile(rb"\xef\xbb\xbf|\xff\xfe|[^\n\0]*\r\n").match


def ship_files(task: TaskSpec, upload: Upload) -> TaskSpec:
    """Return the task spec with its files as attachments. Raises TiflowError."""
    files = task.files
    if files is None or files.is_sent:
        return task
    check_files(with_paths_of_executors(task))
    places, packer = _Places(files), AttachmentPacker(upload)
    try:
        shared = inputs.shared_inputs(files, places.start)
        code = []
        if files.working_dir:
            code = working_dir.list_files(places.root, {one.name for one in shared})
        own = inputs.own_inputs(task, files, places.start)
        work = task.work
        if files.has_directory:
            work = places.map_work(work, [code, shared, *own])
        if isinstance(work, Command):
            _check_script(work, places.start, [*code, *shared])
        code, shared, own = _merge(places.root, code, shared, own)
        if files.has_directory:
            start = [SentFile(packs.DIRECTORY, places.start)] if places.start else []
            packer.add_shared([*code, *start], "working_dir")
        if isinstance(work, Python):
            packer.add_shared(list(_bytecode(code)), "bytecode")
        packer.add_shared(shared, "inputs")
        packer.add_each(own)
        packer.finish()
    except OSError as error:
        raise InvalidArgument(f"{error.filename}: cannot be sent to the tasks: {error.strerror or error}") from None
    files = replace(files, has_src=_has_src({source.name for source in code}))
    return replace(
        task,
        work=work,
        directory="" if files.has_directory else task.directory,
        files=replace(files, stdin_data=b"", start=places.start, is_sent=True),
        attachments=(*task.attachments, *packer.attachments),
    )


def _check_script(work: Command, start: str, sent: Sequence[SentFile]) -> None:
    """Refuse a script that the kernel or a shell would misread. Python and most other interpreters accept it."""
    is_shell = posixpath.basename(work.argv[0]) in ("sh", "bash", "dash", "zsh")
    script = next((one for one in work.argv[1:] if one.strip("-eux")), "") if is_shell else work.argv[0]
    name = posixpath.normpath(posixpath.join(start, work.cwd, script)) if is_shell or "/" in script else None
    for source in sent:
        if source.name == name and 0 < source.size_bytes < _SCRIPT_BYTES_MAX and _is_from_windows(source.read()):
            reason = "has Windows line ends (CRLF) or a byte order mark; save it as plain UTF-8 with LF"
            raise InvalidField("argv", reason, script)


def _merge(
    root: str, code: list[SentFile], shared: list[SentFile], own: list[list[SentFile]]
) -> tuple[list[SentFile], list[SentFile], list[list[SentFile]]]:
    """Return the same files, arranged so that no file replaces another. An input behind a link in `code` is placed
    at the link's target. If the target is outside the copy, the input is sent instead of the link."""
    links = {one.name for one in code if one.kind == packs.LINK}
    replaced: set[str] = set()

    def place(source: SentFile) -> SentFile:
        if not links:
            return source
        parts, at = source.name.split("/"), 0
        while at < len(parts):
            at += 1
            link = "/".join(parts[:at])
            if link not in links:
                continue
            target = PurePath(os.path.realpath(f"{root}/{link}"))
            if not target.is_relative_to(root):
                replaced.add(link)
                break
            parts, at = [*target.relative_to(root).parts, *parts[at:]], 0
        return source._replace(name="/".join(parts))

    def new(sources: list[SentFile], known: set[str]) -> list[SentFile]:
        placed = {one.name: one for one in map(place, sources) if one.name or one.kind == packs.STDIN}
        return [one for name, one in placed.items() if name not in known]

    known = {one.name for one in code} - links
    shared = new(shared, known)
    known |= {one.name for one in shared}
    own = [new(sources, known) for sources in own]
    return [one for one in code if one.name not in replaced], shared, own


class _Places:
    """Maps paths of this machine to paths that are relative to the directory in which tasks start."""

    def __init__(self, files: Files) -> None:
        self._files = files
        #: the directory that each task gets a copy of
        self.root = os.path.realpath(files.working_dir or files.base)
        name = self._name_of(files.base)
        self.start = "" if name in (None, ".") else str(name)

    def map_work(self, work: Work, sent: Sequence[Sequence[SentFile]]) -> Work:
        names = {source.name for sources in sent for source in sources}
        if isinstance(work, Command):
            return self._map_command(work, names)
        return replace(work, path=self._map_path(work.path, names)) if self._files.working_dir else work

    def _map_command(self, work: Command, names: set[str]) -> Command:
        program, cwd = work.argv[0], work.cwd
        name = self._name_of(program)
        if name is not None:
            if name in names or placeholders.has_any(name):
                program = f"./{self._from_start(name)}"
            elif self._files.working_dir:
                reason = "is not among the files that are sent; if it exists but is ignored, add it to inputs"
                raise InvalidField("argv", reason, program)
        name = self._name_of(cwd)
        if name is not None:
            cwd = self._from_start(name)
        elif os.path.isabs(cwd) or is_of_executors(cwd):
            raise InvalidField("cwd", f"must be in {self.root}, of which tasks get a copy", cwd)
        return replace(work, argv=(program, *work.argv[1:]), cwd=cwd)

    def _map_path(self, path: Sequence[str], names: set[str]) -> tuple[str, ...]:
        own = [name for name in map(self._name_of, path) if name is not None]
        own += [".", *["src"] * _has_src(names)]
        # with a parent of the directory on the path, tasks would import the original instead of the copy
        others = [one for one in path if not PurePath(self.root).is_relative_to(os.path.realpath(one))]
        others = [one for one in others if self._name_of(one) is None]
        return (*dict.fromkeys(map(self._from_start, own)), *others)

    def _name_of(self, path: str) -> str | None:
        """Return the name of a path in the copy; None if it is not part of it."""
        if not os.path.isabs(path) or is_of_executors(path):
            return None
        path = os.path.normpath(path)
        # `root` contains no links, but `path` may reach it through links
        for parent in reversed([PurePath(path), *PurePath(path).parents]):
            real = PurePath(os.path.realpath(parent))
            if real.is_relative_to(self.root):
                inside = str(real / os.path.relpath(path, parent))
                name = with_slashes(os.path.relpath(inside, self.root))
                return None if working_dir.is_in_environment(inside, self.root) else name
        return None

    def _from_start(self, name: str) -> str:
        return posixpath.relpath(f"/{name}", f"/{self.start}")


def _has_src(names: set[str]) -> bool:
    return "src" in names and "src/__init__.py" not in names


def _bytecode(code: Sequence[SentFile]) -> Iterator[SentFile]:
    """Compile the largest modules here, and not in each worker process. Other Python versions ignore the result."""
    left = COMPILED_BYTES_MAX
    for source in sorted(code, key=lambda one: -one.size_bytes):
        if source.name.endswith(".py") and COMPILED_BYTES_MIN <= source.size_bytes <= left:
            left -= source.size_bytes
            if data := _compile(source.name, source.read()):
                directory, name = posixpath.split(source.name)
                name = f"{name.removesuffix('.py')}.{sys.implementation.cache_tag}.pyc"
                yield SentFile(packs.FILE, posixpath.join(directory, packs.BYTECODE_DIR, name), "", len(data), data)


@lru_cache(COMPILED_BYTES_MAX // COMPILED_BYTES_MIN // 4)
def _compile(name: str, text: bytes) -> bytes:
    try:
        with warnings.catch_warnings(action="ignore"):
            code = compile(text, name, "exec", dont_inherit=True, optimize=0)
    except (SyntaxError, ValueError, RecursionError, MemoryError):  # a task that imports it reports this
        return b""
    return importlib.util.MAGIC_NUMBER + _CHECKED_BY_HASH + importlib.util.source_hash(text) + marshal.dumps(code)
