"""Layout of an executor's data directory.

    results/<job uid>/<index>.<attempt>
    results/<job uid>/shared.<directory>                 marks a job with results there in the shared store
    files/<job uid>/<index>.<attempt>/…                  output files of tasks; see `output_files`
    logs/<job uid>/<index>.<attempt>.out, .err           long logs; see `logs`
    logs/workers.log                                     output of worker processes outside of tasks
    results/, files/, logs/<job uid>.<history>           data of other clusters; see `set_aside`
    binding.json                                         the projects of a bound executor; see `binding`
    histories.json                                       see `set_aside`
    index/jobs.db, changes.<number>, ballast             short logs, and what the directories above hold; see `index`
    work/<sandbox>/                                      the only directory that a task's process can use
    work/<sandbox>/<process>/, tmp/, token               its working directory, temporary files and token
    work/<sandbox>/progress                              see `tiflow.python.progress`
    work/<sandbox>/stop                                  why its command is being stopped
    work/<sandbox>/<process>.unpacked, .tick             see `unpacking`
    work/<sandbox>/result.…, files.…                     its result and output files, until `persist` moves them
    work/<sandbox>.container/                            its changes to its image; see `isolation.container`
    work/<sandbox>.batch                                 see `salvage`
    work/<group>/                                        the directory that all processes of a `SandboxGroup` can use
    work/<group>/w<number>/, tmp/                        a shared copy of an app's version; the app's temporary files
    work/<group>/<member>.token, <member>.result.…       what other sandboxes have in their own directories
    work/<group>.<member>.batch, .container/             the same, where no other member can change it
    homes/<user>.<uid>/                                  the home directory of a project; see `linux.task_user`
    apps.json                                            see `ready_apps`
    public/ca.pem                                        the certificate by which tasks recognize the masters
    public/masters                                       the addresses of the masters; see `base.task_variables`
    public/blobs/…                                       see `store.files`
    public/envs/…                                        see `envs.cache`
    public/store-dir                                     link whose text names the directory in the shared store
    images/…                                             see `images.cache`
    tls/…                                                see `joining`
    attempts.db                                          see `attempts`
    journal                                              the report spool; see `reports.spool`
    probe                                                see `disk_monitor`

Standard library only: worker processes import this.
"""

import errno
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tiflow.base import shared_store
from tiflow.exec.linux.trees import remove_tree

KINDS = ("results", "files", "logs")
UID_END = 2**53  #: all uids of jobs are less than this; they begin at the clock in microseconds
WORK_DIR_PATTERN = r"work/\d+/\w+"  #: matches the working directory of any process; see also `pickling.digests`


def sandboxes_dir(data_dir: str) -> str:
    return f"{data_dir}/work"


def public_dir(data_dir: str) -> str:
    return f"{data_dir}/public"


def homes_dir(data_dir: str) -> str:
    return f"{data_dir}/homes"


def ca_path(data_dir: str) -> str:
    return f"{public_dir(data_dir)}/ca.pem"


def masters_path(data_dir: str) -> str:
    return f"{public_dir(data_dir)}/masters"


def images_dir(data_dir: str) -> str:
    return f"{data_dir}/images"


def index_dir(data_dir: str) -> str:
    return f"{data_dir}/index"


def ready_apps_path(data_dir: str) -> str:
    return f"{data_dir}/apps.json"


def probe_path(data_dir: str) -> str:
    return f"{data_dir}/probe"


def member_path(group: str, number: int) -> str:
    """Return the path that identifies a sandbox in a group. It is no directory, but the beginning of its files'
    names.

    The other members could replace a directory with a link, which the agent would then follow. This way, tasks
    control only the last part of each path, as in any other sandbox."""
    return f"{group}/{number}."


def root_of(sandbox: str) -> str:
    """Return the directory that the process of a sandbox can use."""
    if sandbox[-1] == ".":
        return sandbox.rpartition("/")[0]
    return sandbox


def data_dir_of(sandbox: str) -> str:
    return root_of(sandbox).rsplit("/", 2)[0]


def _inside(sandbox: str, name: str) -> str:
    if sandbox[-1] == ".":
        return sandbox + name
    return f"{sandbox}/{name}"


def _beside(sandbox: str, name: str) -> str:
    """Return a path that belongs to a sandbox, but that no task can reach."""
    if sandbox[-1] == ".":
        group, _, member = sandbox.rpartition("/")
        return f"{group}.{member}{name}"
    return f"{sandbox}.{name}"


def tmp_dir(sandbox: str) -> str:
    return _inside(sandbox, "tmp")


def container_dir(sandbox: str) -> str:
    """Return the directory of a sandbox's container. A privileged process fills it, so no task may change it."""
    return _beside(sandbox, "container")


def token_path(sandbox: str) -> str:
    return _inside(sandbox, "token")


def progress_path(sandbox: str) -> str:
    return _inside(sandbox, "progress")


def stop_path(sandbox: str) -> str:
    return _inside(sandbox, "stop")


def batch_path(sandbox: str) -> str:
    return _beside(sandbox, "batch")


def new_result(sandbox: str, index: int, attempt: int, fence: int = 0) -> str:
    """Return the path of a new result. `fence` is only for calls that share a sandbox with other jobs' calls."""
    if fence:
        return _inside(sandbox, f"result.{index}.{attempt}.{fence}")
    return _inside(sandbox, f"result.{index}.{attempt}")


def new_files(sandbox: str, index: int, attempt: int) -> str:
    return _inside(sandbox, f"files.{index}.{attempt}")


def has_results(data_dir: str) -> bool:
    try:
        with os.scandir(f"{data_dir}/results") as entries:
            return any(entries)
    except OSError:
        return False


def result_path(data_dir: str, job_uid: int, index: int, attempt: int, exception: str = "") -> str:
    """Return the path of a stored result or exception.

    `exception` is the SHA-256 of the exception that the task raised. The masters do not reveal it to viewers, so
    viewers cannot request that file. It is hashed again, because it is untrusted and must not contain a slash."""
    path = f"{data_dir}/results/{job_uid}/{index}.{attempt}"
    if exception:
        path += f".{hashlib.sha256(exception.encode()).hexdigest()}"
    return path


def files_path(data_dir: str, job_uid: int, index: int, attempt: int) -> str:
    return f"{data_dir}/files/{job_uid}/{index}.{attempt}"


def attempts_with_files(data_dir: str, job_uid: int) -> list[tuple[int, int, str]]:
    """Return index, attempt and directory of the attempts of a job that have output files. Other names and
    links are skipped, because a task without a sandbox can create them."""
    found = []
    for path in Path(data_dir, "files", str(job_uid)).glob("*"):
        index, _, attempt = path.name.partition(".")
        if _is_uint32(index) and _is_uint32(attempt) and not path.is_symlink():
            found.append((int(index), int(attempt), str(path)))
    return sorted(found)


def _is_uint32(name: str) -> bool:
    return name.isascii() and name.isdigit() and int(name) < 2**32


def job_uids(directory: str) -> Iterator[int]:
    """Yield the uids of the jobs that have a subdirectory in `results/`, `files/` or `logs/`, in any order."""
    for entry in entries_in(directory):
        if is_uid(entry.name):
            yield int(entry.name)


def entries_in(directory: str) -> Iterator[os.DirEntry[str]]:
    """Yield the entries of a directory, which a task without a sandbox may have replaced with anything."""
    try:
        with os.scandir(directory) as entries:
            yield from entries
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP):
            raise


def is_uid(name: str) -> bool:
    return name.isascii() and name.isdigit() and int(name) < UID_END


def store_dir(data_dir: str) -> str:
    """Return the directory of the shared store that receives new results, or "" for the store's root."""
    try:
        return os.readlink(f"{public_dir(data_dir)}/store-dir")
    except FileNotFoundError:
        return ""


def set_store_dir(data_dir: str, directory: str) -> None:
    """Tell tasks which directory of the shared store takes new results, by a symlink, which needs no disk space."""
    if directory != store_dir(data_dir):
        with suppress(FileNotFoundError):
            os.unlink(f"{public_dir(data_dir)}/store-dir")
        if directory:
            os.symlink(directory, f"{public_dir(data_dir)}/store-dir")


def mark_shared(data_dir: str, job_uid: int) -> None:
    """Mark a job that has results in the shared store, so that they are removed with it."""
    mark = Path(f"{data_dir}/results/{job_uid}/shared.{store_dir(data_dir)}".removesuffix("."))
    if not mark.exists():
        mark.parent.mkdir(parents=True, exist_ok=True)
        mark.touch()


def store_dirs(data_dir: str, job_uid: int) -> list[str]:
    """Return the directories of the shared store into which this executor has put results of the job."""
    names = (mark.name.partition(".") for mark in Path(data_dir, "results", str(job_uid)).glob("shared*"))
    return [directory for name, _, directory in names if name == "shared" and shared_store.is_directory(directory)]


def remove_job(data_dir: str, job_uid: int) -> None:
    """Remove the directories of a job."""
    for kind in KINDS:
        remove_tree(f"{data_dir}/{kind}/{job_uid}")
