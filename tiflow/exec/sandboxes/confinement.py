"""Turns the settings in `[sandbox]` into the policy of the supervisor, the uids of tasks, and labels."""

import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import NamedTuple

import structlog

import tiflow
from tiflow.config.executor import TASK_UIDS, ExecutorConfig, parse_uids
from tiflow.config.images import ImagesConfig
from tiflow.errors import FailedPrecondition
from tiflow.exec.agent.actions import Container
from tiflow.exec.data import layout
from tiflow.exec.linux import syscalls, task_user
from tiflow.exec.linux.task_user import TaskUser
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.supervisor.isolation import container, private_paths
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.sandbox_levels import Kernel, Policy, Requirements, decide, measure, works
from tiflow.security.files import check_trusted, config_dir
from tiflow.spec.model import CONTAINERS_LABEL, IMAGES_LABEL

DEFAULT_USER = "nobody"  #: tasks with their own uids run with the group of this user
_DOCKER_SOCKET = "/var/run/docker.sock"
_NAMESPACES = "allow the executor to create namespaces (CAP_SYS_ADMIN, or user namespaces)"
#: for each guarantee that cannot be met: what tasks can do as a result, and the remedy
_GAPS = {
    "files": "tasks can use {exposed}: move these files to a dedicated directory, such as /var/lib/tiflow, on Linux "
    f"5.19 or newer with Landlock, or {_NAMESPACES}",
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
    uids: range  #: the uids of tasks
    labels: dict[str, str]

    @property
    def protects_supervisor(self) -> bool:
        return self.policy.level != "off" and (self.policy.seccomp or "signals" not in self.policy.missing)


def task_user_of(config: ExecutorConfig) -> tuple[TaskUser | None, range]:
    """Prepare this process to run tasks as the configured user. Raises FailedPrecondition.

    Return that user (None for the executor's own user) and the uids of tasks."""
    sandbox = config.sandbox
    name, uids = sandbox.user, sandbox.task_uids
    if not (name or uids) and sandbox.chosen_level in ("user", "strict") and not task_user.missing_capabilities():
        uids = TASK_UIDS
    if not (name or uids):
        return None, range(os.geteuid(), os.geteuid() + 1)
    own = parse_uids(uids, "sandbox.task-uids") if uids else range(0)
    private = dict(config.security.private_files())
    # the executor takes the directory over, and checks its content afterwards
    data_dir = Path(config.data_dir)
    check_trusted(data_dir if data_dir.is_symlink() else data_dir.absolute().parent, "data-dir")
    try:
        user = task_user.set_up(name or DEFAULT_USER, own, config.data_dir, private)
    except task_user.UnusableUser as error:
        raise FailedPrecondition(f"sandbox.user = {name or DEFAULT_USER}: {error}") from None
    return user, own or range(user.uid, user.uid + 1)


def set_up(
    config: ExecutorConfig, config_path: str, data_dir: str, user: TaskUser | None, uids: range
) -> Confinement:
    """Probe the kernel and choose the sandbox policy. Raises FailedPrecondition if `require` is not met.

    This process must have no other threads that hold locks."""
    level = config.sandbox.chosen_level
    kernel = measure(changes_user=user is not None) if level != "off" else Kernel()
    needed = private_paths.needed_by_tasks(user.home if user else os.path.expanduser("~"))
    keys = [path for _, path in config.security.private_files()]
    masters = private_paths.of_running_masters() if kernel.mounts else []
    listed = hide_from_tasks([data_dir, *keys, config_path, *_in_reach(masters, user)])
    others = [path for path in listed if os.path.exists(path) and path != os.path.realpath(config_path or "/")]
    if kernel.mounts:  # each task hides the listed paths when it starts, so only paths that cannot be hidden matter
        others = [path for path in others if private_paths.contains_any(path, needed)]
    user_settings = [str(config_dir())] if os.path.exists(config_dir()) else []
    hidden = _real(data_dir, *_in_reach([*keys, *user_settings, *others], user), *config.sandbox.hide)
    # in a container, the user's settings may be in the data directory, where no other process uses them
    is_alone = private_paths.contains_any(data_dir, [private_paths.directory()])
    wanted = Requirements(
        level,
        hidden=hidden,
        settings=_real(*_in_reach([config_path, config.log.file], user)),
        busy=_busy(user),
        needed=needed,
        has_own_uids=len(uids) > 1,
        network=config.sandbox.network,
        writes_beside=bool(_writable_parents(hidden)),
        shares_user=user is None and not is_alone,
        listing=private_paths.directory() if listed else "",
    )
    policy = decide(wanted, kernel)
    store = config.results.store
    if policy.has_own_tmp and f"{store}/".startswith("file:///tmp/"):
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
        log.warning("tasks_run_as_root", remedy="set sandbox.user, or level user (docs/operate/sandbox.md)")
    labels = {"sandbox": policy.label}
    if level != "off":
        labels["sandbox.kernel"] = kernel.label
    engine = _image_engine(config.images)
    if engine:
        if _can_enter_containers(policy, data_dir, user):
            labels[CONTAINERS_LABEL] = engine
            labels[IMAGES_LABEL] = config.images.label
        else:
            log.info("containers_not_offered", remedy=f"use Linux 5.11 or newer, and {_NAMESPACES}")
    return Confinement(policy, uids, labels)


def _image_engine(images: ImagesConfig) -> str:
    """Return the program that pulls images, or "" if there is none. Raises FailedPrecondition."""
    if not images.allowed:
        return ""
    if images.engine:
        if not shutil.which(images.engine):
            raise FailedPrecondition(f"images.engine = {images.engine}: not found; install it, or remove the setting")
        return images.engine
    if shutil.which("podman"):
        return "podman"
    if shutil.which("docker") and (os.environ.get("DOCKER_HOST") or os.access(_DOCKER_SOCKET, os.W_OK)):
        return "docker"
    return ""


def _can_enter_containers(policy: Policy, data_dir: str, user: TaskUser | None) -> bool:
    """Test whether a child can enter an empty image in the same way as a task."""
    is_privileged = syscalls.capabilities() >> syscalls.CAP_SYS_ADMIN & 1
    needs_privileges = user is not None or os.geteuid() == 0  # see `measure`
    if not container.is_supported() or (needs_privileges and not is_privileged):
        return False
    sandbox = f"{layout.sandboxes_dir(data_dir)}/probe"

    def enter() -> None:
        os.makedirs(f"{sandbox}/image")
        Isolator(policy).enter(SandboxSpec(sandbox, os.geteuid()), Container(f"{sandbox}/image"))

    remove_tree(sandbox)
    try:
        return works(enter)
    finally:
        remove_tree(sandbox)


def hide_from_tasks(paths: Iterable[str]) -> list[str]:
    """Hide the files of a master or an executor from the tasks of all executors of this user. Call this before any
    credential is written. Return the paths of all processes of the user; [] if they cannot be listed."""
    try:
        exposed = private_paths.add(paths)
    except OSError as error:  # the user of a service may have no home directory
        log.info("private_paths_not_listed", directory=private_paths.directory(), reason=error.strerror)
        return []
    if exposed:
        reason = "tasks of this user on this machine may read them; move them to a dedicated directory"
        log.warning("paths_not_hidden", paths=exposed, reason=reason)
    return private_paths.listed()


def _warn_of_unreadable_python(policy: Policy) -> None:
    """Warn if tasks cannot read the Python installation.

    Workers are forks, so simple functions still work, but the first new import fails with a confusing error."""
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


def _in_reach(paths: Iterable[str], user: TaskUser | None) -> list[str]:
    return [path for path in paths if path and (user is None or task_user.can_read(path))]


def _busy(user: TaskUser | None) -> tuple[str, ...]:
    """Return the directories in which jobs create files, or in which the system replaces files."""
    own = (user.home,) if user else (os.path.expanduser("~"), os.getcwd())
    return tuple(path for path in _real("/etc", "/tmp", "/dev", tempfile.gettempdir(), *own) if path != "/")


def _real(*paths: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(os.path.realpath, paths)))
