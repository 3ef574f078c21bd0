"""Layout of an executor's data directory.

    results/<job uid>/<group>/<index>.<attempt>
    results/<job uid>/shared.<directory>                 marks a job with results there in the shared store
    files/<job uid>/<group>/<index>.<attempt>/…          output files of tasks; see `outputs`
    logs/<job uid>/<group>/<index>.<attempt>.out, .err   see `logs`
    logs/workers.log                                     output of worker processes outside of tasks
    results/, files/, logs/<job uid>.<history>           data of other clusters; see `histories`
    histories.json                                       see `histories`
    store-dir                                            link whose text names the directory in the shared store
    work/…                                               working directories of running attempts
    tokens/…                                             see `task_tokens`
    tls/…                                                see `joining`
    attempts.db                                          see `attempts`
    journal                                              see `journal`

Standard library only: worker processes import this.
"""

import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TypeAlias

from tiflow import shared_store
from tiflow.exec import logs
from tiflow.exec.trees import remove_tree

KINDS = ("results", "files", "logs")
#: `task_user.file_access`, for all kinds but logs; not imported, because members would start more slowly
Access: TypeAlias = Callable[[], AbstractContextManager[None]]


def result_path(data_dir: str, job_uid: int, group: str, index: int, attempt: int) -> str:
    return f"{data_dir}/results/{job_uid}/{group}/{index}.{attempt}"


def files_path(data_dir: str, job_uid: int, group: str, index: int, attempt: int) -> str:
    return f"{data_dir}/files/{job_uid}/{group}/{index}.{attempt}"


def attempts_with_files(data_dir: str, job_uid: int) -> list[tuple[str, int, int, str]]:
    """Return group, index, attempt and directory of the attempts of a job that have output files. Tasks may have made
    other directories with any name."""
    found = []
    for path in Path(data_dir, "files", str(job_uid)).glob("*/*"):
        index, _, attempt = path.name.partition(".")
        if path.parent.name.isascii() and _is_uint32(index) and _is_uint32(attempt):
            found.append((path.parent.name, int(index), int(attempt), str(path)))
    return sorted(found)


def _is_uint32(name: str) -> bool:
    return name.isascii() and name.isdigit() and int(name) < 2**32


def job_uids(data_dir: str, as_task: Access) -> list[int]:
    """Return the uids of the jobs that have results, files or logs here."""
    uids: set[int] = set()
    for kind in KINDS:
        with nullcontext() if kind == "logs" else as_task():
            uids.update(logs.job_uids(f"{data_dir}/{kind}"))
    return sorted(uids)


def store_dir(data_dir: str) -> str:
    """Return the directory of the shared store that gets new results; "": its top."""
    try:
        return os.readlink(f"{data_dir}/store-dir")
    except FileNotFoundError:
        return ""


def set_store_dir(data_dir: str, directory: str) -> None:
    """Tell the processes of tasks the directory. Every user can read a link, and a short one needs no disk space."""
    if directory != store_dir(data_dir):
        with suppress(FileNotFoundError):
            os.unlink(f"{data_dir}/store-dir")
        if directory:
            os.symlink(directory, f"{data_dir}/store-dir")


def mark_shared(data_dir: str, job_uid: int, directory: str) -> None:
    """Mark a job that has results in a directory of the shared store, so that they are removed with it."""
    mark = f"{data_dir}/results/{job_uid}/shared.{directory}".removesuffix(".")
    if not os.path.exists(mark):
        os.makedirs(os.path.dirname(mark), exist_ok=True)
        with suppress(FileExistsError):
            open(mark, "xb").close()  # "wb" would wait if a task has put a named pipe there


def store_dirs(data_dir: str, job_uid: int) -> list[str]:
    """Return the directories of the shared store into which this executor has put results of the job."""
    names = (mark.name.partition(".") for mark in Path(data_dir, "results", str(job_uid)).glob("shared*"))
    return [directory for name, _, directory in names if name == "shared" and shared_store.is_directory(directory)]


def remove_job(data_dir: str, job_uid: int, groups: Collection[str], as_task: Access) -> None:
    """Remove the results, files and logs of a job, or of some of its groups."""
    for kind in KINDS:
        job = f"{data_dir}/{kind}/{job_uid}"
        for path in [f"{job}/{group}" for group in groups] or [job]:
            with nullcontext() if kind == "logs" else as_task():
                remove_tree(path)
