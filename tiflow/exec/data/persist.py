"""Moves a task's results and output files from its sandbox to permanent storage, where no task can reach them.

A worker process keeps running meanwhile, and can put anything in its sandbox at any time. So files are moved first
and checked afterwards. The functions block, are idempotent, and raise OSError. They tell `tally` how many bytes they
have added to the directories of the job; see `JobIndex.tally`.
"""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import PurePath
from typing import NamedTuple, TypeAlias

from msgspec.structs import replace

from tiflow.base.files import sync_directory
from tiflow.exec.agent.actions import Run
from tiflow.exec.data import layout, output_files
from tiflow.exec.ends import End
from tiflow.exec.linux import task_user
from tiflow.exec.linux.trees import remove_tree, size_bytes
from tiflow.spec.failures import cut
from tiflow.spec.model import KeptResult, Result

ENTRIES_MAX = 10 * output_files.FILES_MAX  #: files and directories of one attempt
_DRAFT = ".draft"  #: ends the name of what has left its sandbox, but may still belong to a task

Tally: TypeAlias = Callable[[int], None]


class AttemptKey(NamedTuple):
    job_uid: int
    number: int  #: the task's index
    attempt: int


def task_of(run: Run, index: int) -> AttemptKey:
    return AttemptKey(run.assignment.job_uid, index, run.assignment.attempt)


def store_result(
    sandbox: str, task: AttemptKey, result: Result | None, tally: Tally, *, is_exception: bool = False, fence: int = 0
) -> None:
    """Move a large result from its sandbox to permanent storage. Pass `fence` if jobs share the sandbox."""
    if not isinstance(result, KeptResult):
        return
    data_dir = layout.data_dir_of(sandbox)
    stored_bytes = 0
    try:
        if result.url:
            layout.mark_shared(data_dir, task.job_uid)
        else:
            path = layout.result_path(data_dir, *task, result.sha256 if is_exception else "")
            _move(layout.new_result(sandbox, task.number, task.attempt, fence), path, 0)
            stored_bytes = os.lstat(path).st_blocks * 512
    except OSError as error:
        raise OSError(f"the executor cannot keep the result of this task: {error.strerror}") from error
    finally:
        tally(stored_bytes)


def store_files(sandbox: str, task: AttemptKey, tally: Tally) -> None:
    """Move a task's output files and sync their directories: a loss could not be detected after a power cut."""
    target = layout.files_path(layout.data_dir_of(sandbox), *task)
    try:
        _move(layout.new_files(sandbox, task.number, task.attempt), target, ENTRIES_MAX)
        for parent in PurePath(target).parents[:2]:  # the directories that may be new
            sync_directory(parent)
    except OSError as error:
        raise OSError(f"the executor cannot store the files of this task: {error.strerror}") from None
    finally:
        tally(size_bytes(target) + size_bytes(target + _DRAFT))


def store_ends(
    sandbox: str, first: AttemptKey, ends: list[End], tally: Tally, *, has_outputs: bool, fence: int = 0
) -> list[End]:
    """Store the results and files of a worker's consecutive tasks, and return the outcomes of these tasks.

    A task whose result or files cannot be stored is returned as failed."""
    kept = list(ends)
    for at, end in enumerate(ends):
        outcome = end.result or end.exception
        if has_outputs or type(outcome) is KeptResult:
            task = first._replace(number=first.number + at)
            try:
                if has_outputs:
                    store_files(sandbox, task, tally)
                store_result(sandbox, task, outcome, tally, is_exception=not end.result, fence=fence)
            except OSError as error:
                if end.result is not None:
                    kept[at] = replace(end, result=None, error=cut(str(error)), is_fault=True)
    return kept


def _move(source: str, target: str, entries_max: int) -> None:
    """Move a file or a tree. Clients can ask for `target`, so it gets this name only when no task can change it."""
    draft = target + _DRAFT
    try:
        status = os.lstat(source)
    except FileNotFoundError:  # the agent died after moving it
        if not os.path.lexists(draft):
            os.lstat(target)
            return
    else:
        if status.st_uid == os.geteuid() and not task_user.is_set_up():
            _replace(source, target)
            return
        if stat.S_ISDIR(status.st_mode):
            os.lchown(source, os.geteuid(), -1)  # only its owner can move a directory
        _replace(source, draft)
    task_user.take(draft, entries_max)
    _replace(draft, target)


def _replace(source: str, target: str) -> None:
    try:
        os.rename(source, target)
    except FileNotFoundError:  # only the first result of a job pays for its directory
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.rename(source, target)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.EISDIR, errno.ENOTDIR):
            raise
        remove_tree(target)  # a restored cluster reuses attempt numbers
        with suppress(FileNotFoundError):
            os.unlink(target)
        os.rename(source, target)
