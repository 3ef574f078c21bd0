"""Each process of a task runs in a sandbox, which consists of a uid and a directory inside the data directory.

The process cannot use any other part of the data directory. A sandbox holds one process at a time. If that process
leaves the sandbox unchanged, and all tasks share a uid, the sandbox is reused, which saves building its mounts and
rules again.
"""

import asyncio
import itertools
import os
import re
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING

from tiflow.base.task_variables import MASTERS_FILE, NO_NETWORK
from tiflow.daemon.eventloop import next_round
from tiflow.exec.agent.actions import Run
from tiflow.exec.data import layout
from tiflow.exec.linux import task_user
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.supervisor.isolation.entry import SandboxSpec
from tiflow.exec.supervisor.isolation.sandbox_levels import Policy
from tiflow.python import progress
from tiflow.security.files import write_file
from tiflow.security.task_tokens_and_tickets import task_token

if TYPE_CHECKING:  # an executor imports this module before it may import gRPC
    from tiflow.security.tls import Tls

FREE_MAX = 48
PUBLISH_S = 1.0  #: interval at which the tasks' copies of the CA and of the masters' addresses are updated
#: removes files in the background; there may be millions, and removing them must not delay other work
REMOVER = ThreadPoolExecutor(2, thread_name_prefix="tiflow-remove")
_SQLITE_CANNOT_WRITE = re.compile("unable to open database file|readonly database")  #: these errors name no path
_OF_ANOTHER_USER = re.compile(
    "Permission denied|not permitted|uid not found|No user exists|name for user ID|safe.directory"
)


class Sandbox:
    """If the disk is full, a sandbox may lack its directory or its token. A process can still run in it."""

    def __init__(self, path: str, uid: int, variables: dict[str, str], key: bytes, *, has_tmp: bool) -> None:
        self.path, self.uid, self.variables = path, uid, variables
        self.work_dir = ""  #: working directory of the current process
        self.gid = 0  #: supplementary group of the current process; 0: none
        self.is_reused = False
        self.has_forks = False  #: whether its process is a fork server
        self.fork_count = 0  #: the sandboxes of that server's workers that were not released yet
        self.server_sandbox: Sandbox | None = None  #: the sandbox of the fork server of its process, if there is one
        self.read_only_dir = ""  #: the files of that server, unless the process sees its own copy there
        self._key = key
        self._token_fd = -1
        self._directories = [path, layout.tmp_dir(path)] if has_tmp else [path]
        self._when_new: object = None
        with suppress(OSError):
            for directory in self._directories:
                task_user.make_shared_dir(directory, uid)
            self._when_new = self._state()

    @property
    def exists(self) -> bool:
        return self._when_new is not None

    @property
    def has_own_tmp(self) -> bool:
        return "TIFLOW_OWN_TMP" in self.variables

    @property
    def spec(self) -> SandboxSpec:
        """What the supervisor must know."""
        return SandboxSpec(self.path, self.uid, self.gid, self.is_reused, self.has_forks)

    def explain(self, error: str, directory: str) -> str:
        """Add to an error how the sandbox may have caused it. `directory` is the task's intended start directory."""
        if self.read_only_dir and (self.read_only_dir in error or _SQLITE_CANNOT_WRITE.search(error)):
            reason = (
                "workers share the directory from which the app was imported, and cannot write there; use a path "
                "relative to the current directory, or set fork = false in [tool.tiflow]"
            )
        elif self.has_own_tmp and f"{directory}/".startswith("/tmp/"):
            reason = "the directory of the job is in /tmp, but each task has its own /tmp"
        elif self.has_own_tmp and re.search(r"(?<![\w./-])/tmp/", error):
            reason = "each task has its own /tmp"
        elif task_user.is_set_up() and _OF_ANOTHER_USER.search(error):
            reason = "tasks run as a different user than their executor"
        else:
            return error
        return f"{error} (sandbox: {reason})"

    def write_token(self, run: Run) -> None:
        """Give the tasks of a batch their token, in a file. A variable would end up in logs."""
        try:  # noqa: SIM105  `suppress` takes longer than the write
            os.pwrite(self._token_fd, self.token_of(run).encode(), 0)
        except OSError:
            pass

    def write_stop_reason(self, reason: str) -> None:
        """Tell a command why it is stopped. The file makes the sandbox unclean, so no later task can find it."""
        with suppress(OSError):  # the disk is full, or the task has put something there, such as a link
            fd = os.open(layout.stop_path(self.path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400)
            try:
                os.write(fd, f"{reason}\n".encode())
                task_user.give(fd, self.uid)
            finally:
                os.close(fd)

    def token_of(self, run: Run) -> str:
        return task_token(self._key, run.assignment.fence, run.start, run.stop)

    def open(self, name: str) -> None:
        self.work_dir = f"{self.path}/{name}"
        with suppress(OSError):
            self._token_fd = os.open(layout.token_path(self.path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            task_user.give(self._token_fd, self.uid)

    def close(self) -> bool:
        """Remove what `open` and the process created, if it is not much. Return whether the sandbox is clean."""
        fd, self._token_fd = self._token_fd, -1
        if fd < 0:
            return False
        os.close(fd)
        try:
            os.unlink(layout.token_path(self.path))
            with suppress(FileNotFoundError):
                os.rmdir(self.work_dir)
            with suppress(FileNotFoundError):
                os.unlink(layout.progress_path(self.path))
            return self._state() == self._when_new
        except OSError:
            return False

    def _state(self) -> list[tuple[object, ...]]:
        state: list[tuple[object, ...]] = []
        for directory in self._directories:
            status = os.lstat(directory)
            with os.scandir(directory) as entries:
                names = [entry.name for entry in itertools.islice(entries, 2)]
            state.append((status.st_ino, status.st_mode, status.st_uid, status.st_gid, names, _attributes(directory)))
        return state


class SandboxPool:
    """The sandboxes of an executor.

    Args:
        key: Signs the tokens of tasks.
        tls: Holds the CAs that tasks need to reach the cluster, or None if the cluster does not use TLS.
        uids: The range from which each sandbox is assigned a uid. If it holds a single uid, all sandboxes share it.
        fixed: The variables that are set in the executor's settings.
    """

    def __init__(
        self, data_dir: str, key: bytes, tls: "Tls | None", policy: Policy, uids: range, fixed: Collection[str] = ()
    ) -> None:
        self._data_dir, self._key, self._tls = data_dir, key, tls
        self.policy, self.uids, self._fixed = policy, uids, fixed
        self._free: list[Sandbox] = []
        self._numbers = itertools.count(1)
        self._used_uids: set[int] = set()
        # uids are assigned round-robin, from a start that another executor on this machine is unlikely to choose
        self._uid_cursor = SystemRandom().randrange(len(uids))
        self._masters: list[str] = []  #: the lines of the file that MASTERS_FILE names
        self._published: dict[str, bytes] = {}  #: the content of the public files, by path
        top = Path(layout.sandboxes_dir(data_dir))
        for old in (*top.glob(f"*{layout.FORKS_SUFFIX}/*"), *top.glob("*"), top):
            clear(str(old))
        for directory in (layout.sandboxes_dir(data_dir), layout.public_dir(data_dir)):
            with suppress(OSError):  # with a full disk, the executor must start so that jobs can be deleted
                os.makedirs(directory, exist_ok=True)
                os.chmod(directory, 0o711)

    def take(self, name: str, gid: int = 0) -> Sandbox:
        """Return a sandbox for a new process. `name` is its working directory, which is not created here."""
        sandbox = self._free.pop() if self._free else self._new_sandbox(layout.sandboxes_dir(self._data_dir))
        sandbox.open(name)
        sandbox.gid = gid
        return sandbox

    def fork_obstacle(self) -> str:
        """Return why a fork could not leave the sandbox of its fork server for a sandbox of its own, or ""."""
        policy = self.policy
        if not policy.landlock:
            return "the sandbox does not use Landlock"
        if len(self.uids) > 1:
            return "each worker has its own uid"
        if policy.pids:
            return "each worker has its own pid namespace"
        if policy.mounts and (task_user.is_set_up() or not policy.seccomp):
            return "entering a worker's mount namespace needs privileges that tasks must not have"
        if not (policy.mounts or any(map(Path(self._data_dir).resolve().is_relative_to, policy.hidden))):
            return "the sandbox cannot hide the data directory"
        return ""

    def take_for_server(self) -> Sandbox:
        """Return a sandbox for a fork server. Release it after the sandboxes of its workers."""
        sandbox = self._new_sandbox(layout.sandboxes_dir(self._data_dir))
        sandbox.open(layout.FORKED_NAME)
        sandbox.has_forks = True
        with suppress(OSError):
            os.mkdir(layout.forks_dir(sandbox.path))
            os.chmod(layout.forks_dir(sandbox.path), 0o711)
        return sandbox

    def take_for_fork(self, server: Sandbox) -> Sandbox:
        """Return a sandbox for a worker of a fork server."""
        sandbox = self._new_sandbox(layout.forks_dir(server.path))
        sandbox.open(layout.FORKED_NAME)
        sandbox.server_sandbox = server
        server.fork_count += 1
        if not self.policy.mounts:
            sandbox.read_only_dir = server.work_dir
        return sandbox

    def release(self, sandbox: Sandbox, *, may_run: bool = False) -> None:
        """Take a sandbox back. `may_run` means that a killed process may still be hanging in it."""
        if sandbox.server_sandbox is not None:
            sandbox.server_sandbox.fork_count -= 1
        is_reusable = not (may_run or sandbox.has_forks or sandbox.server_sandbox)
        # with the same uid, the next task would own the files that this task left outside the sandbox
        if sandbox.close() and is_reusable and len(self.uids) == 1 and len(self._free) < FREE_MAX:
            sandbox.is_reused = True
            self._free.append(sandbox)
            return
        removal = asyncio.get_running_loop().run_in_executor(REMOVER, _remove_sandbox, sandbox.path)
        removal.add_done_callback(lambda _: self._used_uids.discard(sandbox.uid))

    def _new_sandbox(self, parent: str) -> Sandbox:
        while os.path.isdir(path := f"{parent}/{next(self._numbers)}"):
            pass  # it could not be removed at the start, and may have the files of another task
        variables = self._temporary(path) | self._publish_ca() | {"TIFLOW_TOKEN_FILE": layout.token_path(path)}
        variables[MASTERS_FILE] = layout.masters_path(self._data_dir)
        if self.policy.no_network:
            variables[NO_NETWORK] = "1"
        variables[progress.FILE_VARIABLE] = layout.progress_path(path)
        with suppress(OSError):
            os.makedirs(os.path.dirname(path), 0o711, exist_ok=True)
        return Sandbox(path, self._next_uid(), variables, self._key, has_tmp=self.policy.has_tmp)

    def _next_uid(self) -> int:
        for _ in self.uids:
            self._uid_cursor += 1
            uid = self.uids[self._uid_cursor % len(self.uids)]
            if uid not in self._used_uids:
                break
        self._used_uids.add(uid)
        return uid

    def _temporary(self, path: str) -> dict[str, str]:
        directory = "/tmp" if self.policy.mounts else layout.tmp_dir(path)
        names = []
        if self.policy.has_tmp:
            names.append("TMPDIR")
        if len(self.uids) > 1:
            names.append("HOME")
        variables = {name: directory for name in names if name not in self._fixed}
        if self.policy.has_own_tmp:
            variables["TIFLOW_OWN_TMP"] = "1"
        return variables

    def set_masters(self, addresses: Sequence[str]) -> None:
        """Tell the clients in running tasks and in warm workers where the masters are."""
        current = ",".join(addresses)
        former = [line for line in self._masters if line != current]
        self._masters = [*former, current]
        self._publish_masters()

    async def keep_published(self) -> None:
        """Let the clients in tasks follow a rotation of the CA, and repeat failed writes, until canceled."""
        while True:
            self._publish_ca()
            self._publish_masters()
            await next_round(PUBLISH_S)

    def has_current_ca(self) -> bool:
        """Whether tasks trust the same CAs as the executor. They do not if their copy cannot be written."""
        self._publish_ca()
        return self._tls is None or self._published.get(layout.ca_path(self._data_dir)) == self._tls.trusted_pem()

    def _publish_ca(self) -> dict[str, str]:
        """Copy the CA certificate whenever it changes. The original is often next to a key, hidden from tasks."""
        if self._tls is None:
            return {}
        copy = layout.ca_path(self._data_dir)
        with suppress(OSError):
            self._publish(copy, self._tls.trusted_pem())
        return {"TIFLOW_CA_PATH": copy}

    def _publish_masters(self) -> None:
        with suppress(OSError):
            self._publish(layout.masters_path(self._data_dir), "\n".join(self._masters).encode())

    def _publish(self, path: str, content: bytes) -> None:
        """Write a file that all tasks can read, unless it is up to date. Raises OSError."""
        if content != self._published.get(path):
            write_file(Path(path), content, mode=0o644)
            os.chmod(path, 0o644)  # regardless of the umask
            self._published[path] = content


def clear(path: str) -> None:
    """Remove a sandbox or a part of it, as far as possible. Its processes must have ended."""
    with suppress(OSError):
        owner = os.lstat(path).st_uid
        if owner != os.geteuid():
            with task_user.file_access(owner):
                remove_tree(path)
            os.rmdir(path)  # the task cannot remove it, and `remove_tree` fails if it may not list it
    remove_tree(path)


def _remove_sandbox(path: str) -> None:
    clear(path)
    forks = Path(layout.forks_dir(path))
    if forks.exists():
        for one in (*forks.glob("*"), forks):
            clear(str(one))
    with suppress(OSError):
        os.unlink(layout.batch_path(path))


def _attributes(path: str) -> list[str]:
    """Return the extended attributes. They include ACLs, with which a task could grant access to other users."""
    try:
        return os.listxattr(path)
    except OSError:  # the file system does not support them
        return []
