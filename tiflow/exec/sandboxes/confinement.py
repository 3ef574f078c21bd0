"""Turns the settings in `[sandbox]` into the policy of the supervisor, the users of tasks, and labels."""

import os
import shutil
import sys
from collections.abc import Iterable
from glob import escape, glob
from pathlib import Path, PurePath
from typing import NamedTuple

import structlog

import tiflow
from tiflow.config.executor import UNHIDEABLE, ExecutorConfig
from tiflow.config.images import ImagesConfig
from tiflow.errors import FailedPrecondition
from tiflow.exec.agent.actions import Container
from tiflow.exec.data import layout
from tiflow.exec.linux import gpus, syscalls, task_user
from tiflow.exec.linux.credentials import TaskUser
from tiflow.exec.linux.trees import remove_tree
from tiflow.exec.supervisor.isolation import container
from tiflow.exec.supervisor.isolation.entry import Isolator, SandboxSpec
from tiflow.exec.supervisor.isolation.policy import Policy, measure, works
from tiflow.security.files import check_trusted, config_dir
from tiflow.spec.model import CONTAINERS_LABEL, DEFAULT_PROJECT, IMAGES_LABEL, USERS_LABEL

_DOCKER_SOCKET = "/var/run/docker.sock"
_NAMESPACES = "allow the executor to create namespaces (CAP_SYS_ADMIN, or user namespaces)"

log = structlog.get_logger()


class Confinement(NamedTuple):
    policy: Policy
    labels: dict[str, str]

    @property
    def protects_supervisor(self) -> bool:
        return self.policy.seccomp or self.policy.stops_signals


def task_user_of(config: ExecutorConfig) -> TaskUser | None:
    """Prepare this process to run tasks as other users. Raises FailedPrecondition.

    Return the account `sandbox.user`, or None if tasks run as the executor's own user."""
    sandbox = config.sandbox
    if not sandbox.user:
        return None
    # the executor takes the directory over, and checks its content afterwards
    data_dir = Path(config.data_dir)
    check_trusted(data_dir if data_dir.is_symlink() else data_dir.absolute().parent, "data-dir")
    names = dict(sandbox.users)
    if names.get(DEFAULT_PROJECT) == sandbox.user:
        del names[DEFAULT_PROJECT]
    homes = layout.homes_dir(str(data_dir.resolve()))
    try:
        user = task_user.set_up(sandbox.user, names, homes, gpus.device_groups(config.gpus.vendor))
    except task_user.UnusableUser as error:
        raise FailedPrecondition(str(error)) from None
    _check_permissions(config)
    for warning in filter(None, map(task_user.warning_about, (sandbox.user, *names.values()))):
        log.warning("home_is_open", reason=warning)
    return user


def _check_permissions(config: ExecutorConfig) -> None:
    """Raise FailedPrecondition if an account of tasks cannot reach its sandboxes, or can read a key."""
    inside = f"{os.path.abspath(config.data_dir)}/."
    for name, can_enter in task_user.passes_as_accounts(os.path.isdir, inside).items():
        if not can_enter:
            raise FailedPrecondition(
                f"data-dir = {config.data_dir}: tasks run as {name}, who cannot enter a parent of this directory; "
                "use another directory"
            )
    for key, path in config.security.private_files():
        for name, can_read in task_user.passes_as_accounts(_can_read, path).items():
            if can_read:
                raise FailedPrecondition(
                    f"{key} = {path}: tasks run as {name}, who can read this file; give it to the executor's user, "
                    "with mode 0600"
                )


def set_up(config: ExecutorConfig, config_path: str, data_dir: str) -> Confinement:
    """Probe the kernel and choose the sandbox policy. Raises FailedPrecondition if `require` is not met.

    This process must have no other threads that hold locks."""
    policy = Policy()
    labels = {"sandbox": "off", USERS_LABEL: "per-project" if task_user.is_set_up() else "shared"}
    if config.sandbox.level != "off":
        policy = _policy(config, config_path, data_dir)
        labels |= {"sandbox": "on", "sandbox.kernel": _kernel_label(policy)}
    policy = policy._replace(changes_user=task_user.is_set_up())
    _warn_of_unreadable_python()
    if not policy.changes_user and os.geteuid() == 0:
        log.warning("tasks_run_as_root", remedy="set sandbox.user (docs/operate/sandbox.md)")
    engine = _image_engine(config.images)
    if engine:
        if _can_enter_containers(policy, data_dir):
            labels[CONTAINERS_LABEL] = engine
            labels[IMAGES_LABEL] = config.images.label
        else:
            log.info("containers_not_offered", remedy=f"use Linux 5.11 or newer, and {_NAMESPACES}")
    return Confinement(policy, labels)


def reads_credentials(leader_paths: Iterable[str], config: ExecutorConfig, hidden: Iterable[str]) -> bool:
    """Whether tasks that run as this process's user can read the credentials of a master.

    Only an attempt tells, because containers on one host share no files. Besides the leader's files, this tries the
    tokens that the other masters of this user save for clients."""
    own = {os.path.abspath(path) for _, path in config.security.private_files()}  # machines may use equal paths
    saved = [path for path in glob(f"{escape(str(config_dir()))}/tokens/*") if not path.endswith(".pem")]
    return any(not _is_in(path, hidden) for path in _readable({*leader_paths, *saved} - own))


def _policy(config: ExecutorConfig, config_path: str, data_dir: str) -> Policy:
    """Return the policy of a sandbox that is on, and log what it lacks. Raises FailedPrecondition."""
    policy, gaps = measure(), []
    keys = [path for _, path in config.security.private_files()]
    private = _readable([data_dir, *keys, str(config_dir())])
    if policy.landlock:
        own = [data_dir, *private, *_readable([config_path, config.log.file])]
        wanted = {*filter(_is_harmless_to_hide, own), *map(os.path.realpath, config.sandbox.hide)}
        policy = policy._replace(hidden=[path for path in wanted if not _is_in(path, wanted - {path})])
    else:
        gaps.append("Landlock is missing: use Linux 5.19 or newer, and enable it")
    if not policy.seccomp:
        gaps.append("tasks can use all system calls: use a kernel with seccomp, on x86-64 or ARM64")
    exposed = [path for path in private if not _is_in(path, policy.hidden)]
    if exposed:
        gaps.append(f"tasks can use {', '.join(exposed)}: set sandbox.user to a separate account")

    if gaps and config.sandbox.require:
        raise FailedPrecondition(f"sandbox.require = true: the sandbox is incomplete: {'; '.join(gaps)}")
    if gaps:
        log.warning("sandbox_incomplete", kernel=_kernel_label(policy), gaps="; ".join(gaps))
    else:
        log.info("sandbox_used", kernel=_kernel_label(policy))
    return policy


def _is_harmless_to_hide(path: str) -> bool:
    """Whether Landlock can hide a path without breaking tasks, for example by hiding Python with it.

    Hiding also forbids new files in the path's parents, so tasks must not have write access there."""
    needed = sys.prefix, sys.base_prefix, tiflow.__file__
    if _is_in(path, UNHIDEABLE) or any(_is_in(os.path.realpath(one), [path]) for one in needed):
        return False
    if not task_user.is_set_up() and _is_in(os.path.expanduser("~"), [path]):
        return False
    return not any(task_user.passes_as_accounts(_can_write_beside, path).values())


def _kernel_label(policy: Policy) -> str:
    features = []
    if policy.landlock:
        features.append(f"landlock-{policy.landlock}")
    if policy.seccomp:
        features.append("seccomp")
    return ".".join(features) or "none"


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


def _can_enter_containers(policy: Policy, data_dir: str) -> bool:
    """Test whether a child can enter an empty image in the same way as a task."""
    is_privileged = syscalls.capabilities() >> syscalls.CAP_SYS_ADMIN & 1
    # in a user namespace there are no other uids, and root would lose its access to their files
    needs_privileges = policy.changes_user or os.geteuid() == 0
    if not container.is_supported() or (needs_privileges and not is_privileged):
        return False
    sandbox = f"{layout.sandboxes_dir(data_dir)}/probe"

    def enter() -> None:
        os.makedirs(f"{sandbox}/image")
        Isolator(policy).enter(SandboxSpec(sandbox), Container(f"{sandbox}/image"))

    def clean_up() -> None:
        remove_tree(sandbox)
        remove_tree(layout.container_dir(sandbox))

    clean_up()
    try:
        return works(enter)
    finally:
        clean_up()


def _warn_of_unreadable_python() -> None:
    """Warn if tasks cannot read the Python installation.

    Workers are forks, so simple functions still work, but the first new import fails with a confusing error."""
    for module in (os, structlog, tiflow):
        directory = os.path.dirname(module.__file__ or "")
        if not all(task_user.passes_as_accounts(_can_read, directory).values()):
            log.warning(
                "tasks_cannot_read_python",
                directory=directory,
                reason="tasks run as another user, who may not enter it; imports in Python tasks will fail",
                remedy="install Python and tiflow where all users can read them, such as in /usr and /opt",
            )


def _readable(paths: Iterable[str]) -> list[str]:
    """Return the paths that Unix permissions let some task read, without their links."""
    return [os.path.realpath(path) for path in paths if any(task_user.passes_as_accounts(_can_read, path).values())]


def _can_read(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY))  # before Linux 5.8, `os.access` would ignore `file_access`
    except OSError:
        return False
    return True


def _can_write_beside(path: str) -> bool:
    return any(os.access(parent, os.W_OK, effective_ids=True) for parent in PurePath(path).parents)


def _is_in(path: str, directories: Iterable[str]) -> bool:
    return any(map(PurePath(path).is_relative_to, directories))
