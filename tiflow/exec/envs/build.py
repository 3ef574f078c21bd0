"""Builds an environment with uv. Each program runs in a box, like a command: packages can run code when they are
built, and when Python starts."""

import asyncio
import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import MsgspecError, msgpack

from tiflow.exec import task_user
from tiflow.exec.boxes import Box
from tiflow.exec.envs import python_version
from tiflow.exec.envs.index import Index
from tiflow.exec.guardian_client import GuardianClient
from tiflow.spec.failures import CannotRun
from tiflow.spec.model import Packages
from tiflow.spec.packages import CONSTRAINTS, FILES_BYTES_MAX, LOCK, PROJECT, REQUIREMENTS, describe

COMPILERS_MAX = 8
OUTPUT_BYTES = 8 << 10  #: kept at each end of the output of a program
LINE_CHARS_MAX = 200
_EXCLUDED = "excluded.txt"
_TEMPORARY = re.compile(
    "error sending request|Request failed after|timed out|HTTP status server error|429 Too Many|No space left"
)


class Build:
    """One build in a box. `variables`: those of tasks."""

    def __init__(self, guardian: GuardianClient, box: Box, index: Index, variables: Mapping[str, str]) -> None:
        self._guardian, self._box, self._index = guardian, box, index
        self.directory = f"{box.path}/env"
        self._variables = {name: one for name, one in variables.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
        self._variables |= box.variables | {"UV_CACHE_DIR": f"{box.path}/cache", "UV_PYTHON_DOWNLOADS": "never"}
        self._name = ""
        self._origins: dict[str, str] = {}  #: see `Index.opened`

    async def run(self, packages: Packages, blob: str) -> None:
        """Build `self.directory`. `blob`: path of the files of `packages`. Raises CannotRun, OSError."""
        self._name = f"env = {describe(packages)}"
        files = await asyncio.to_thread(self._write_files, packages, blob)
        await asyncio.to_thread(python_version.check, self._name, files.get(PROJECT, ""))
        python = f"{self.directory}/bin/python"
        await self._uv("venv", "--no-project", "--relocatable", "--python", sys.executable, self.directory)
        options = ["-r", PROJECT if PROJECT in files and LOCK not in files else REQUIREMENTS]
        if CONSTRAINTS in files:
            options += ["-c", CONSTRAINTS]
        if LOCK in files:
            export = ("--frozen", "--no-default-groups", "--no-emit-local", "--python", python, "-o", REQUIREMENTS)
            await self._uv("export", *export)
            options += ["--no-deps", *([] if self._index.is_offline else _registries(files[LOCK], self._index.hosts))]
        if self._index.is_offline:
            options += ["--no-index"]
        options += ["--python", python, "--excludes", _EXCLUDED, "--link-mode", "copy"]
        with self._index.opened() as (variables, self._origins):
            await self._uv("pip", "install", *options, secrets=variables)
        # Tasks cannot write bytecode, so each worker process would compile what it imports. Errors do not matter
        compilers = str(min(len(os.sched_getaffinity(0)), COMPILERS_MAX))
        skipped = "site-packages/.*/tests/"  # half of pandas
        await self._run(python, "-IS", "-m", "compileall", "-qq", "-j", compilers, "-x", skipped, "../env/lib")

    def _write_files(self, packages: Packages, blob: str) -> dict[str, str]:
        """Nothing has run in the box yet, so it has no links."""
        files = _read_files(blob) if packages.file else {REQUIREMENTS: "\n".join(packages.requirements)}
        with task_user.file_access(self._box.uid):
            os.mkdir(self._box.work_dir)
            # tasks get the tiflow of their executor
            for name, text in (files | {_EXCLUDED: "tiflow"}).items():
                Path(self._box.work_dir, name).write_text(text, "utf-8")
        return files

    async def _uv(self, *arguments: str, secrets: Mapping[str, str] | None = None) -> None:
        from uv import find_uv_bin

        argv = (find_uv_bin(), "--quiet", "--no-config", "--color=never", *arguments)
        exit_code, output = await self._run(*argv, secrets=secrets)
        if exit_code == 0:
            return
        reason = _reason(re.sub(r"(?<=://)[^\s/]*@", "", output)) or f"it ended with code {exit_code}"
        for relay, origin in self._origins.items():
            reason = reason.replace(relay, origin)
        is_temporary = exit_code < 0 or _TEMPORARY.search(output)
        raise (OSError if is_temporary else CannotRun)(f"{self._name} cannot be built: uv: {reason}")

    async def _run(self, *argv: str, secrets: Mapping[str, str] | None = None) -> tuple[int, str]:
        """Return the exit code of a program, and the beginning and the end of its output."""
        await self._guardian.wait_for_lease()
        loop, output = asyncio.get_running_loop(), bytearray()
        read_end, write_end = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_end, False)

        def read() -> None:
            with suppress(BlockingIOError):
                output.extend(os.read(read_end, 1 << 20))
                del output[OUTPUT_BYTES:-OUTPUT_BYTES]

        loop.add_reader(read_end, read)
        try:
            exit_code = await self._guardian.run_program(self._box, argv, self._variables, secrets or {}, write_end)
            read()
        finally:
            loop.remove_reader(read_end)
            os.close(read_end)
            os.close(write_end)
        await self._guardian.wait_for_lease()  # if its end has killed the program, the tasks are lost, not failed
        return exit_code, output.decode(errors="replace")


def _read_files(blob: str) -> dict[str, str]:
    with open(blob, "rb") as file:
        data = file.read(2 * FILES_BYTES_MAX)
    try:
        files = msgpack.decode(data, type=dict[str, str])
    except (MsgspecError, ValueError) as error:
        raise CannotRun(f"env: its files cannot be read: {error}") from None
    return {name: files[name] for name in (REQUIREMENTS, CONSTRAINTS, PROJECT, LOCK) if name in files}


def _registries(lock: str, known: set[str]) -> list[str]:
    """Return options for the indexes of a lock file, but for PyPI and `known` hosts. Hashes decide between them."""
    urls = set(re.findall(r'\nsource = \{ registry = "(https?://[^"]{1,500})"', lock))
    urls = {url for url in urls if url.split("/")[2] not in (*known, "pypi.org")}
    return [*(f"--index={url}" for url in sorted(urls)), "--index-strategy=unsafe-first-match"] if urls else []


def _reason(output: str) -> str:
    """Return the message of uv in one line. Of the output of a failed build, only the errors and the end are
    kept, or the beginning if no line names an error."""
    own, *built = re.split(r"\[std(?:out|err)\]", output.removeprefix("error: "))
    printed, *hints = re.split(r"\n *hint: ", "".join(built))
    lines = [line.strip() for line in printed.splitlines() if line.strip()]
    hints = [" ".join(hint.split()) for hint in hints if "usually indicate" not in hint]  # uv says that of all builds
    errors = [line for line in lines if re.search(r"(?i)error:", line)]
    kept = (*errors[:1], *errors[-1:]) if errors else (" ".join(lines[: min(2, len(lines) - 1)]),)
    chosen = dict.fromkeys(line[:LINE_CHARS_MAX] for line in (*kept, *lines[-1:], *hints[:1]) if line)
    return " … ".join([" ".join(own.split()).replace(" cause: ", ": "), *chosen])
