"""Turns the settings in `[sandbox]` into the policy of the guardian, the uids of tasks, and labels."""

import os
import sys
import tempfile
from collections.abc import Iterable
from pathlib import PurePath
from typing import NamedTuple

import structlog

import tiflow
from tiflow.config.executor import TASK_UIDS, ExecutorConfig, parse_uids
from tiflow.errors import FailedPrecondition
from tiflow.exec.linux import task_user
from tiflow.exec.linux.task_user import TaskUser
from tiflow.exec.sandbox.policy import Kernel, Policy, Requirements, decide, measure
from tiflow.security.files import config_dir

DEFAULT_USER = "nobody"  #: lends its group to tasks with their own uids
_NAMESPACES = "allow the executor to create namespaces (CAP_SYS_ADMIN, or user namespaces)"
#: what tasks can do if a promise is not kept, and the remedy
_GAPS = {
    "files": "tasks can use {exposed}: move that to a place of its own, such as /var/lib/tiflow, on Linux 5.19 or "
    f"newer with Landlock, or {_NAMESPACES}",
    "truncation": f"tasks can empty hidden files: use Linux 6.2 or newer with Landlock, or {_NAMESPACES}",
    "processes": "tasks can read the memory of other processes: use Linux 5.19 or newer with Landlock",
    "signals": f"tasks can signal other processes: use Linux 6.12 or newer, set sandbox.task-uids, or {_NAMESPACES}",
    "calls": "tasks can use all system calls: use a kernel with seccomp, on x86-64 or ARM64",
    "uid": "all tasks have the same uid: start the executor as root, and set sandbox.task-uids",
    "tmp": f"tasks have their own TMPDIR, but share /tmp: {_NAMESPACES}",
    "namespaces": f"tasks see the processes and the shared memory of the machine: {_NAMESPACES}",
    "network": f"tasks can use the network: {_NAMESPACES}",
}

log = structlog.get_logger()


class Confinement(NamedTuple):
    policy: Policy
    uids: range  #: of tasks
    labels: dict[str, str]

    @property
    def protects_guardian(self) -> bool:
        return self.policy.level != "off" and (self.policy.seccomp or "signals" not in self.policy.missing)


def task_user_of(config: ExecutorConfig) -> tuple[TaskUser | None, range]:
    """Prepare this process for the user of tasks. Return that (None: the user of the executor), and their uids.
    Raises FailedPrecondition."""
    sandbox = config.sandbox
    name, uids = sandbox.user, sandbox.task_uids
    if not (name or uids) and sandbox.chosen_level in ("user", "strict") and not task_user.missing_capabilities():
        uids = TASK_UIDS
    if not (name or uids):
        return None, range(os.geteuid(), os.geteuid() + 1)
    own = parse_uids(uids, "sandbox.task-uids") if uids else range(0)
    private = {"key-path": config.security.key_path, "token-file": config.security.token_file}
    try:
        user = task_user.set_up(name or DEFAULT_USER, own, config.data_dir, private)
    except task_user.Unusable as error:
        raise FailedPrecondition(f"sandbox.user = {name or DEFAULT_USER}: {error}") from None
    return user, own or range(user.uid, user.uid + 1)


def set_up(
    config: ExecutorConfig, config_path: str, data_dir: str, user: TaskUser | None, uids: range
) -> Confinement:
    """Measure the kernel and decide. This process must have no other threads that hold locks. Raises
    FailedPrecondition if `require` is not met."""
    level = config.sandbox.chosen_level
    kernel = measure(changes_user=user is not None) if level != "off" else Kernel()
    needed = (sys.prefix, sys.base_prefix, os.path.dirname(tiflow.__file__), "/tmp", "/var/tmp", "/etc", "/usr")
    security, user_settings = config.security, str(config_dir())
    # without TLS, the processes of a user recognize each other by a key in that directory
    has_local_key = not (security.insecure or security.cert_path or config.joins)
    keys: tuple[str, ...] = (security.key_path, security.token_file)
    if has_local_key:
        keys += (user_settings,)
    hidden = _real(data_dir, *_in_reach(keys, user), *config.sandbox.hide)
    wanted = Requirements(
        level,
        hidden=hidden,
        settings=_real(*_in_reach((config_path, config.log.file, user_settings), user)),
        busy=_busy(user),
        needed=_real(*needed, *filter(None, [user.home if user else os.path.expanduser("~")])),
        has_own_uids=len(uids) > 1,
        network=config.sandbox.network,
        writes_beside=bool(_writable_parents(hidden)),
    )
    policy = decide(wanted, kernel)
    if policy.has_own_tmp and f"{(store := config.results.store)}/".startswith("file:///tmp/"):
        raise FailedPrecondition(
            f"results.store = {store}: at level {level}, each task has its own /tmp; use another directory"
        )
    gaps = "; ".join(_GAPS[one].format(exposed=", ".join(policy.exposed)) for one in policy.missing)
    if gaps and config.sandbox.require:
        raise FailedPrecondition(f"sandbox.require = true: this machine offers less than level {level}: {gaps}")
    if gaps:
        log.warning("sandbox_incomplete", sandbox=policy.label, kernel=kernel.label, gaps=gaps)
    else:
        log.info("sandbox_used", sandbox=policy.label, kernel=kernel.label)
    if not policy.mounts and (closed := _writable_parents(policy.hidden)):
        log.info(
            "tasks_cannot_make_files_directly_in", directories=closed, remedy=f"use subdirectories, or {_NAMESPACES}"
        )
    _warn_of_unreadable_python(policy)
    if user is None and os.geteuid() == 0:
        log.warning("tasks_run_as_root", remedy="set sandbox.user, or level user (docs/sandbox.md)")
    labels = {"sandbox": policy.label} | ({} if level == "off" else {"sandbox.kernel": kernel.label})
    return Confinement(policy, uids, labels)


def _warn_of_unreadable_python(policy: Policy) -> None:
    """Workers are forks, so simple functions work all the same. The first new import fails, in a puzzling way."""
    for directory in _real(*(os.path.dirname(module.__file__ or "") for module in (os, structlog, tiflow))):
        if policy.has_own_tmp and directory.startswith("/tmp/"):
            reason = f"at level {policy.level}, each task has its own /tmp"
        elif not task_user.can_read(directory):
            reason = "tasks run as another user, who may not enter it"
        else:
            continue
        log.warning(
            "tasks_cannot_read_python",
            directory=directory,
            reason=f"{reason}; imports in Python tasks will fail",
            remedy="install Python and tiflow where all users can read them, such as in /usr and /opt",
        )


def _writable_parents(paths: Iterable[str]) -> list[str]:
    return sorted({str(one) for path in paths for one in PurePath(path).parents if os.access(one, os.W_OK)})


def _in_reach(paths: tuple[str, ...], user: TaskUser | None) -> list[str]:
    return [path for path in paths if path and (user is None or task_user.can_read(path))]


def _busy(user: TaskUser | None) -> tuple[str, ...]:
    """Return the directories in which jobs make files, or the system replaces them."""
    own = (user.home,) if user else (os.path.expanduser("~"), os.getcwd())
    return tuple(path for path in _real("/etc", "/tmp", "/dev", tempfile.gettempdir(), *own) if path != "/")


def _real(*paths: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(os.path.realpath, paths)))
