"""Each process of a task runs in a sandbox, which consists of a user and a directory inside the data directory.

A sandbox holds one process at a time. If that process leaves the sandbox unchanged, the sandbox is reused for the
same user, which saves building its Landlock rules again.

The workers of an app can change each other's calls anyway, because each of them serves many calls. So their sandboxes
are the *members* of one `SandboxGroup`, and share its directory. A fork server and its forks always form a group,
because a fork cannot leave the restrictions of its server without privileges.
"""

import itertools
import os
import re
from collections.abc import Collection, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING

from tiflow.base.task_variables import MASTERS_FILE
from tiflow.daemon.eventloop import next_round
from tiflow.exec.agent.actions import Assignment, Run
from tiflow.exec.data import layout
from tiflow.exec.linux import task_user
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.supervisor.isolation.entry import SandboxSpec
from tiflow.python import progress
from tiflow.security.files import write_file
from tiflow.security.task_tokens_and_tickets import task_token

if TYPE_CHECKING:  # an executor imports this module before it may import gRPC
    from tiflow.security.tls import Tls

FREE_MAX = 48
PUBLISH_S = 1.0  #: interval at which the tasks' copies of the CA and of the masters' addresses are updated
#: removes files in the background; there may be millions, and removing them must not delay other work
REMOVER = ThreadPoolExecutor(2, thread_name_prefix="tiflow-remove")
#: The names of groups are random. Landlock does not keep a task from listing a directory whose path it can guess.
_GROUP_NUMBERS = range(10**11, 10**12)
_OF_ANOTHER_USER = re.compile(
    "Permission denied|not permitted|uid not found|No user exists|name for user ID|safe.directory"
)


class SandboxGroup:
    """A directory that several processes use at once. It is removed after its last member.

    `app` is the name of the app whose directories it holds, or "" for the forks of a script."""

    def __init__(self, path: str, user: TaskUser | None, project: str, app: str) -> None:
        self.path, self.user, self.project, self.app = path, user, project, app
        self.uid = os.geteuid() if user is None else user.uid
        self.members: set[Sandbox] = set()
        self.copies: dict[Hashable, str] = {}  #: the working directories that members share, by what they contain
        self.size_bytes = 0  #: as last measured; see `tiflow.exec.run.thread_disk_limits`
        self.is_retired = False  #: whether the app's later processes get a new group
        self.exists = False
        with suppress(OSError):
            task_user.make_shared_dir(path, self.uid)
            self.exists = True


class Sandbox:
    """The user and the directory of a task's process. On a full disk, it works without its directory or token.

    `directories` are created for the sandbox, and must be unchanged for it to be reused. The first directory contains
    the others."""

    def __init__(
        self, path: str, user: TaskUser | None, variables: dict[str, str], key: bytes, directories: list[str]
    ) -> None:
        self.path, self.user, self.variables = path, user, variables
        self.uid = os.geteuid() if user is None else user.uid
        self.work_dir = ""  #: working directory of the current process
        self.shares_work_dir = False
        self.is_reused = False
        self.group: SandboxGroup | None = None
        self._key = key
        self._token_fd = -1
        self._directories = directories
        self._when_new: object = None
        with suppress(OSError):
            if directories:
                task_user.make_shared_dir(directories[0], self.uid, directories[1:])
            self._when_new = self._state()

    @property
    def exists(self) -> bool:
        return self._when_new is not None

    @property
    def private_dirs(self) -> list[str]:
        """The directories with the files that only its own process has written."""
        if self.group is None:
            return [self.path, layout.container_dir(self.path)]
        if self.shares_work_dir:
            return [layout.container_dir(self.path)]
        return [self.work_dir, layout.tmp_dir(self.path)]

    @property
    def spec(self) -> SandboxSpec:
        """The description of this sandbox that the supervisor needs to start a process in it."""
        return SandboxSpec(self.path, self.user, self.is_reused, self.work_dir, self.shares_work_dir)

    def explain(self, error: str) -> str:
        """Add the user of the task to an error that this user may have caused."""
        if self.user is None or not _OF_ANOTHER_USER.search(error):
            return error
        if self.user.has_account:
            return f"{error} (sandbox: the task runs as the user {self.user.name})"
        return f"{error} (sandbox: the task runs as its project's uid {self.uid}; sandbox.users can name an account)"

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

    def open(self, work_dir: str) -> None:
        self.work_dir = work_dir
        with suppress(OSError):
            self._token_fd = os.open(layout.token_path(self.path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            task_user.give(self._token_fd, self.uid)

    def close(self) -> bool:
        """Remove the token and the empty working directory. Return whether the sandbox is clean enough to reuse."""
        fd, self._token_fd = self._token_fd, -1
        if fd < 0:
            return False
        os.close(fd)
        if self.group is not None or os.path.exists(layout.container_dir(self.path)):
            return False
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
        fixed: The variables that are set in the executor's settings.
    """

    def __init__(self, data_dir: str, key: bytes, tls: "Tls | None", fixed: Collection[str] = ()) -> None:
        self._data_dir, self._key, self._tls = data_dir, key, tls
        self._sets_tmpdir = "TMPDIR" not in fixed
        self.groups: set[SandboxGroup] = set()  #: those with members
        self._groups_of_apps: dict[tuple[TaskUser | None, str, str], SandboxGroup] = {}  #: by user, project and app
        self._free: list[Sandbox] = []  #: oldest first
        self._numbers = itertools.count(1)
        self._masters: list[str] = []  #: the lines of the file that MASTERS_FILE names
        self._published: dict[str, bytes] = {}  #: the content of the public files, by path
        top = Path(layout.sandboxes_dir(data_dir))
        for old in (*top.glob("*.forks/*"), *top.glob("*"), top):  # a sandbox may be left at each of these levels
            clear(str(old))
        for directory in (layout.sandboxes_dir(data_dir), layout.public_dir(data_dir)):
            with suppress(OSError):  # with a full disk, the executor must start so that jobs can be deleted
                os.makedirs(directory, exist_ok=True)
                os.chmod(directory, 0o711)

    def take(self, name: str, user: TaskUser | None) -> Sandbox:
        """Return a sandbox for a new process. `name` is its working directory, which is not created here."""
        for sandbox in reversed(self._free):
            if sandbox.user == user:
                self._free.remove(sandbox)
                break
        else:
            sandbox = self._new_sandbox(user)
        sandbox.open(f"{sandbox.path}/{name}")
        return sandbox

    def take_for_app(self, assignment: Assignment, app: str, content: Hashable) -> Sandbox:
        """Return a sandbox in an app's sandbox group. Members with equal `content` share a working directory."""
        key = assignment.user, assignment.project, app
        group = self._groups_of_apps.get(key)
        if group is None or not group.exists:
            group = self._groups_of_apps[key] = self._new_group(*key)
        if content not in group.copies:
            group.copies[content] = f"{group.path}/w{next(self._numbers)}"
        return self._take_sharing(group, group.copies[content], has_image=assignment.container is not None)

    def take_for_server(self, assignment: Assignment) -> Sandbox:
        """Return a sandbox in a new sandbox group, for the fork server of a script."""
        return self._take_private(self._new_group(assignment.user, assignment.project, ""))

    def take_for_fork(self, server: Sandbox) -> Sandbox:
        """Return a sandbox for a worker of a fork server."""
        assert server.group is not None
        if server.shares_work_dir:
            return self._take_sharing(server.group, server.work_dir)
        return self._take_private(server.group)

    def retire(self, group: SandboxGroup) -> None:
        """Give the later processes of an app a new group, so that this group is removed when its members are gone."""
        group.is_retired = True
        if self._groups_of_apps.get((group.user, group.project, group.app)) is group:
            del self._groups_of_apps[group.user, group.project, group.app]

    def release(self, sandbox: Sandbox, *, may_run: bool = False) -> None:
        """Take a sandbox back. `may_run` means that a killed process may still be hanging in it."""
        if sandbox.close() and not may_run:
            sandbox.is_reused = True
            self._free.append(sandbox)
            if len(self._free) > FREE_MAX:
                REMOVER.submit(_remove_sandbox, self._free.pop(0).path)
        elif sandbox.group is not None:
            self._leave_group(sandbox, sandbox.group)
        else:
            REMOVER.submit(_remove_sandbox, sandbox.path)

    def _new_sandbox(self, user: TaskUser | None) -> Sandbox:
        while os.path.isdir(path := f"{layout.sandboxes_dir(self._data_dir)}/{next(self._numbers)}"):
            pass  # it could not be removed at the start, and may have the files of another task
        with suppress(OSError):
            os.makedirs(os.path.dirname(path), 0o711, exist_ok=True)
        tmp = layout.tmp_dir(path)
        directories = [path] if user is None else [path, tmp]
        return Sandbox(path, user, self._variables(path, tmp), self._key, directories)

    def _variables(self, path: str, tmp: str) -> dict[str, str]:
        variables = self._publish_ca() | {"TIFLOW_TOKEN_FILE": layout.token_path(path)}
        variables[MASTERS_FILE] = layout.masters_path(self._data_dir)
        if self._sets_tmpdir and task_user.is_set_up():
            variables["TMPDIR"] = tmp
        variables[progress.FILE_VARIABLE] = layout.progress_path(path)
        return variables

    # ---- groups

    def _new_group(self, user: TaskUser | None, project: str, app: str) -> SandboxGroup:
        parent = layout.sandboxes_dir(self._data_dir)
        with suppress(OSError):
            os.makedirs(parent, 0o711, exist_ok=True)
        group = SandboxGroup(f"{parent}/{SystemRandom().choice(_GROUP_NUMBERS)}", user, project, app)
        self.groups.add(group)
        return group

    def _take_sharing(self, group: SandboxGroup, work_dir: str, *, has_image: bool = False) -> Sandbox:
        tmp = layout.tmp_dir(group.path)
        sandbox = self._new_member(group, layout.member_path(group.path, next(self._numbers)), work_dir, tmp)
        sandbox.shares_work_dir = True
        if has_image and self._sets_tmpdir:  # the /tmp of a container belongs to its image
            sandbox.variables["TMPDIR"] = tmp
        return sandbox

    def _take_private(self, group: SandboxGroup) -> Sandbox:
        number = next(self._numbers)
        path = layout.member_path(group.path, number)
        return self._new_member(group, path, f"{group.path}/w{number}", layout.tmp_dir(path))

    def _new_member(self, group: SandboxGroup, path: str, work_dir: str, tmp: str) -> Sandbox:
        # Other members can put a link at any path, so the agent must not change the owner of what it has created.
        with suppress(OSError), task_user.file_access(group.uid):
            os.mkdir(tmp, 0o700)
        sandbox = Sandbox(path, group.user, self._variables(path, tmp), self._key, [])
        sandbox.group = group
        sandbox.open(work_dir)
        group.members.add(sandbox)
        return sandbox

    def _leave_group(self, sandbox: Sandbox, group: SandboxGroup) -> None:
        group.members.discard(sandbox)
        if not group.members:
            self.retire(group)
            self.groups.discard(group)
            REMOVER.submit(_remove_group, sandbox.path)
            return
        unused_dir = ""
        if all(member.work_dir != sandbox.work_dir for member in group.members):
            unused_dir = sandbox.work_dir
            group.copies = {content: path for content, path in group.copies.items() if path != unused_dir}
        REMOVER.submit(_remove_member, sandbox.path, unused_dir)

    # ---- public files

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
    """Remove a sandbox or a part of it, as far as possible."""
    with suppress(OSError):
        owner = os.lstat(path).st_uid
        if owner != os.geteuid():
            with task_user.file_access(owner):
                remove_tree(path)
            os.rmdir(path)  # the task cannot remove it, and `remove_tree` fails if it may not list it
    remove_tree(path)


def _remove_sandbox(path: str) -> None:
    clear(path)
    _remove_files_beside(path)


def _remove_files_beside(sandbox: str) -> None:
    clear(layout.container_dir(sandbox))
    with suppress(OSError):
        os.unlink(layout.batch_path(sandbox))


def _remove_group(last_member: str) -> None:
    clear(layout.root_of(last_member))
    _remove_member(last_member, "")


def _remove_member(member: str, unused_dir: str) -> None:
    """Remove the files of a sandbox in a group, and its working directory if no other sandbox uses it."""
    group = layout.root_of(member)
    prefixes = (member, f"{unused_dir}.") if unused_dir else (member,)
    with suppress(OSError):  # the group has been removed
        for path in [entry.path for entry in layout.entries_in(group)]:
            if path == unused_dir or path.startswith(prefixes):
                try:
                    os.unlink(path)
                except OSError:
                    clear(path)
    _remove_files_beside(member)


def _attributes(path: str) -> list[str]:
    """Return the extended attributes. They include ACLs, with which a task could grant access to other users."""
    try:
        return os.listxattr(path)
    except OSError:  # the file system does not support them
        return []
