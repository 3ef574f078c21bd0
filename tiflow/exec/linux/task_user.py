"""The Unix users that run tasks. Each project has its own user, so that Unix permissions separate the projects.

A project runs as its account in `sandbox.users`, or else with the uid that the masters have given it. Such a uid has
no account. The project `default` and all other projects without a uid run as the *default user*, which
is the account `sandbox.user`. Without that setting, all tasks run as the executor's user.

Each child of the supervisor switches to its uid before it runs any task code, and owns only its sandbox. When the
agent follows paths that a running task controls, it uses the permissions of that task (`file_access`). Otherwise a
symbolic link could trick the agent into reading or removing its own files.

Standard library only: the supervisor imports this.
"""

import contextlib
import errno
import functools
import grp
import math
import os
import pwd
import re
import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from tiflow.exec.linux import recipes, syscalls
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.linux.recipes import Recipe, instruction

_CAPABILITIES = {"CAP_CHOWN": 0, "CAP_KILL": 5, "CAP_SETGID": 6, "CAP_SETUID": 7}
_PR_SET_DUMPABLE = 4
#: see `layout`
_OF_EXECUTOR = ("results", "files", "logs", "index", "journal", "lock", "executor.json", "histories.json")
_IN_TEMPORARY = re.compile(r"(/tmp|/var/tmp|/dev/shm)(/[^/]+|$)")
_SERVICES = ("tiflow-master", "tiflow-executor")  #: the accounts of the systemd units


class UnusableUser(Exception):
    """Tasks cannot run as this user. The message gives the reason and the remedy."""


class _Users(NamedTuple):
    default: TaskUser
    by_project: dict[str, TaskUser]  #: the accounts of `sandbox.users`
    by_uid: dict[int, TaskUser]  #: all accounts
    homes: str  #: the parent of the home directories that the executor provides
    device_groups: tuple[int, ...]  #: the groups through which the default user reaches the GPUs


_users: _Users | None = None  #: set in the agent only; global, like the credentials of a process


def set_up(default: str, by_project: Mapping[str, str], homes: str, device_groups: Collection[int] = ()) -> TaskUser:
    """Prepare the agent and its data directory for the accounts with these names, and return the default user.

    `homes` is directly in the data directory, and `device_groups` own the files of the GPUs.

    Raises:
        UnusableUser: The message begins with the setting and its value.
        OSError: The data directory cannot be changed.
    """
    global _users
    user = _account("sandbox.user", default, homes)
    accounts, by_uid = {}, {user.uid: user}
    for project, name in by_project.items():
        account = _account(f"sandbox.users.{project}", name, homes)
        for other in by_uid.values():
            if account.uid == other.uid or account.gid == other.gid:
                raise UnusableUser(
                    f"sandbox.users.{project} = {name}: has the uid or the primary group of {other.name}, which runs "
                    "other projects; give each project its own account and group"
                )
        accounts[project] = by_uid[account.uid] = account
    effective = syscalls.capabilities()
    missing = ", ".join(capability for capability, bit in _CAPABILITIES.items() if not effective >> bit & 1)
    if missing:
        raise UnusableUser(f"sandbox.user = {default}: the executor lacks {missing}; grant them, or start it as root")
    os.setgroups(user.groups)  # the agent uses the shared store as the default user
    shared_groups = tuple(gid for gid in user.groups if gid in device_groups and gid != user.gid)
    _users = _Users(user, accounts, by_uid, homes, shared_groups)
    _divide(os.path.dirname(homes))
    _provide_home(user, homes)
    return user


def _account(key: str, name: str, homes: str) -> TaskUser:
    """Look up the account that the setting `key` names. Raises UnusableUser."""
    try:
        entry = pwd.getpwnam(name)
    except (KeyError, ValueError):
        raise UnusableUser(f"{key} = {name}: there is no such user; create it with useradd") from None
    if entry.pw_uid in (0, os.geteuid()) or pwd.getpwuid(entry.pw_uid).pw_name in _SERVICES:
        raise UnusableUser(
            f"{key} = {name}: must be neither root nor the user of an executor or a master; create a user for tasks"
        )
    groups = tuple(os.getgrouplist(name, entry.pw_gid))
    closed = {os.getegid()}
    with contextlib.suppress(KeyError):
        closed.add(grp.getgrnam("tiflow-master").gr_gid)
    if not closed.isdisjoint(groups):
        raise UnusableUser(f"{key} = {name}: is in the group of the executor or a master; remove it from that group")
    home = entry.pw_dir
    try:
        is_usable = not os.stat(home).st_mode & stat.S_IWOTH  # in /tmp, other projects could plant code
    except OSError as error:
        is_usable = isinstance(error, PermissionError)
    if not is_usable:
        home = f"{homes}/{name}.{entry.pw_uid}"
    return TaskUser(name, entry.pw_uid, entry.pw_gid, groups, home)


def is_set_up() -> bool:
    return _users is not None


def default_user() -> TaskUser | None:
    """Return the account `sandbox.user`, or None if tasks run as the executor's user."""
    return None if _users is None else _users.default


def of_project(project: str, uid: int) -> TaskUser | None:
    """Return the user of a project, or None for the executor's own user. Raises UnusableUser.

    `uid` comes from the masters, and is 0 if the project has no uid."""
    if _users is None:
        return None
    user = _users.by_project.get(project, _users.default)
    if uid and project not in _users.by_project:
        _check_is_free(project, uid)
        name = f"project-{project}"
        user = TaskUser(name, uid, uid, _users.device_groups, f"{_users.homes}/{name}.{uid}", has_account=False)
    _provide_home(user, _users.homes)
    return user


@functools.cache  # a directory service may be slow
def _check_is_free(project: str, uid: int) -> None:
    """Raise UnusableUser unless a project can use this number as its uid and its gid."""
    problem = ""
    if uid in (os.geteuid(), os.getegid()):
        problem = "belongs to the executor"
    with contextlib.suppress(KeyError):
        problem = f"belongs to the group {grp.getgrgid(uid).gr_name}"
    with contextlib.suppress(KeyError):
        problem = f"belongs to the account {pwd.getpwuid(uid).pw_name}"
    if problem:
        raise UnusableUser(
            f"project {project} has the uid {uid}, which {problem} on this machine; name an account for the project "
            "in the executor's setting sandbox.users"
        )


def _provide_home(user: TaskUser, homes: str) -> None:
    """Create the home directory of a user, if it is in `homes`. On a full disk, tasks run without it."""
    with contextlib.suppress(OSError):
        if os.path.dirname(user.home) != homes or _owner(user.home) == user.uid:
            return
        # A restored cluster may have forgotten the deleted project that had this uid or this name.
        for former in list(Path(homes).glob("*.*[0-9]")):
            if former.stem == user.name or former.suffix == f".{user.uid}":
                os.chown(former, os.geteuid(), os.getegid())
                os.chmod(former, 0o700)
                former.rename(f"{former}.{os.urandom(4).hex()}.closed")
        os.makedirs(user.home, 0o700, exist_ok=True)
        os.chmod(homes, 0o711)
        os.chown(user.home, user.uid, user.gid)


def _owner(path: str) -> int | None:
    return os.stat(path).st_uid if os.path.exists(path) else None


def warning_about(name: str) -> str:
    """Return a warning if other projects can read what tasks write to the home directory of an account, or ""."""
    entry = pwd.getpwnam(name)
    with contextlib.suppress(OSError):
        status = os.stat(entry.pw_dir)
        if status.st_uid == entry.pw_uid and status.st_mode & stat.S_IXOTH:
            return f"all projects can read the files in the home of {name}; run `chmod o-rwx {entry.pw_dir}`"
    return ""


def is_plantable(path: str, user: TaskUser) -> bool:
    """Whether a path is in a temporary directory of the machine, where another project could have put its files."""
    assert _users is not None
    found = _IN_TEMPORARY.match(os.path.normpath(path))
    if found is None:
        return False
    try:
        status = os.lstat(found[0])
        if status.st_uid == user.uid:
            return False
        pwd.getpwuid(status.st_uid)
    except (OSError, KeyError):  # any project can still create it, or it belongs to a project without an account
        return True
    return status.st_uid in _users.by_uid or bool(status.st_mode & stat.S_IWOTH)


def switch(user: TaskUser, parent: int) -> Recipe:
    """Return the recipe that turns a child of `parent` into a user, permanently and without capabilities.
    Its stdout and stderr must be its own pipes already.

    The child still has the supervisor's descriptors, through which the user's other tasks could receive the secrets
    of all projects. So the child must not be dumpable until it executes a program, or calls `allow_inspection`."""
    recipe = [instruction(os.fchown, fd, user.uid, user.gid) for fd in (1, 2)]  # programs open /dev/stdout
    if not user.has_account:  # its files stay private even in /tmp, unless a setgid directory shares them
        recipe.append(instruction(os.umask, 0o007))
    return [
        *recipe,
        instruction(os.setgroups, user.groups),
        instruction(os.setresgid, user.gid, user.gid, user.gid),
        instruction(os.setresuid, user.uid, user.uid, user.uid),
        syscalls.only_capabilities(0),  # the kernel drops them only if the previous user was root
        syscalls.NO_NEW_PRIVILEGES,
        instruction(recipes.die_with_parent, parent),  # a change of the user resets this
    ]


def allow_inspection() -> None:
    """Give the user of this process access to its files in /proc, which `switch` has taken away. Raises OSError."""
    recipes.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)


@contextlib.contextmanager
def file_access(uid: int | None = None) -> Iterator[None]:
    """Access files with this uid and its primary group, or as the default user if `uid` is None or 0.

    This affects the calling thread, so the block must not await. The thread keeps the supplementary groups of the
    default user, so the block must not read or write through a link of another project."""
    if _users is None:
        yield
        return
    if not uid:  # a visit to root would cost the thread its capabilities
        uid = _users.default.uid
    account = _users.by_uid.get(uid)
    own_gid = syscalls.libc.setfsgid(uid if account is None else account.gid)
    own_uid = syscalls.libc.setfsuid(uid)
    try:
        yield
    finally:
        syscalls.libc.setfsuid(own_uid)
        syscalls.libc.setfsgid(own_gid)


def passes_as_accounts(test: Callable[[str], bool], path: str) -> dict[str, bool]:
    """Run a test of a path with the permissions of each account that runs tasks. Return the results by name.

    This changes the groups of the whole process for a moment, so call it only at startup."""
    if _users is None:
        return {"": test(path)}
    results = {}
    for account in _users.by_uid.values():
        os.setgroups(account.groups)
        with file_access(account.uid):
            results[account.name] = test(path)
    os.setgroups(_users.default.groups)
    return results


def make_shared_dir(path: str, uid: int, subdirectories: Collection[str] = ()) -> None:
    """Make a directory for the tasks with this uid, which the agent can use, too. Raises OSError.

    No task may be able to write to the parent, or it could replace the directory with a link and become the owner of
    any file. For the same reason, the `subdirectories` are finished before the directory changes its owner."""
    os.mkdir(path, 0o700)
    try:
        for subdirectory in subdirectories:
            make_shared_dir(subdirectory, uid)
    finally:  # on a full disk, tasks run without the subdirectories
        if _users is not None:
            os.chmod(path, 0o770)
            os.chown(path, uid, os.getegid())


def give(fd: int, uid: int) -> None:
    """Make the user of tasks with this uid the owner of an open file. Raises OSError."""
    if _users is not None:
        os.fchown(fd, uid, -1)


def take(top: str, entries_max: float = math.inf) -> None:
    """Make a tree that tasks created private to the agent, which must own the tree's parent. Raises OSError.

    The agent takes ownership of each directory before listing it, so a running task cannot change it meanwhile."""
    pending, own = [top], os.geteuid()
    while pending:
        path = pending.pop()
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            os.lchown(path, own, -1)
            os.chmod(path, 0o700)
            with os.scandir(path) as entries:
                for entry in entries:
                    entries_max = entries_max - 1
                    if entries_max < 0:
                        raise OSError(errno.E2BIG, "there are too many files")
                    pending.append(entry.path)
        elif stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            os.lchown(path, own, -1)
            os.chmod(path, status.st_mode & 0o700 | 0o400)
        elif status.st_uid == own:  # a hard link to one of the agent's files
            os.unlink(path)


def _divide(data_dir: str) -> None:
    """Make each part of the data directory private. Tasks can only pass through it, to their sandboxes."""
    os.makedirs(data_dir, 0o700, exist_ok=True)
    if os.path.realpath(data_dir) in ("/", "/tmp", "/var/tmp"):
        raise UnusableUser(f"data-dir = {data_dir}: is shared with other programs; use a directory below it")
    os.chown(data_dir, os.geteuid(), os.getegid())
    os.chmod(data_dir, 0o711)
    for path in (f"{data_dir}/{name}" for name in _OF_EXECUTOR):
        with contextlib.suppress(OSError):  # missing, or with a path that is too long
            status = os.lstat(path)
            if status.st_uid != os.geteuid():  # the executor ran as another user before, maybe as the user of tasks
                take(path)
            elif status.st_mode & 0o077:
                os.chmod(path, status.st_mode & 0o700)
