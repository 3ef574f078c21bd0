"""The accounts of the services and the tasks."""

import os
import pwd
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tiflow.cli.install import settings
from tiflow.cli.install.host import EXECUTOR, MASTER, TASK_USER, Host
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.security.files import SERVICE_USERS
from tiflow.security.service_users import as_user_of


def create(host: Host, users: Sequence[str]) -> None:
    for user in users:
        home = ["--create-home", f"--home-dir={host.task_home}"] if user == TASK_USER else []
        host.run("useradd", "--system", "--user-group", "--shell=/usr/sbin/nologin", *home, user)


def check_task_user(host: Host, name: str) -> None:
    if not host.has_user(name):
        raise InvalidArgument(f"--task-user = {name}: no such account; name the account that owns your app's files")
    user = pwd.getpwnam(name)
    groups = os.getgrouplist(name, user.pw_gid)
    taken = ["root", *SERVICE_USERS]
    if host.executor_settings.exists():
        by_project = settings.read_executor(host).sandbox.users
        taken += [account for project, account in by_project.items() if project != "default"]
    for other_name in taken:
        with suppress(KeyError):
            other = pwd.getpwnam(other_name)
            is_in_service_group = other_name in (MASTER, EXECUTOR) and other.pw_gid in groups
            if user.pw_uid == other.pw_uid or user.pw_gid == other.pw_gid or is_in_service_group:
                raise InvalidArgument(
                    f"--task-user = {name}: has the uid or the group of {other_name}; name an account that is "
                    "separate from root, from tiflow's own accounts and from other projects"
                )


def is_task_user_open(host: Host) -> bool:
    return not host.has_user(TASK_USER) or _has_open_home(host) or _can_log_in(host) or _receives_mail(host)


def close_task_user(host: Host) -> None:
    """Keep other projects out of the tasks' home, and other services from running the code that tasks put there."""
    if _has_open_home(host):
        with as_user_of(host.task_home):
            host.task_home.chmod(0o700)
    if _can_log_in(host):  # despite the shell nologin, a login with a planted SSH key starts the user's systemd units
        host.run("usermod", "--expiredate=1970-01-02", TASK_USER)
    if _receives_mail(host):  # a mail server runs the commands in ~/.forward
        with host.mail_aliases.open("a") as file:
            file.write(f"\n{TASK_USER}: root\n")
        with suppress(OSError, FailedPrecondition):  # the file may be left from a mail server that no longer works
            host.run("newaliases")


def _has_open_home(host: Host) -> bool:
    return host.task_home.exists() and host.task_home.stat().st_mode & 0o077 != 0


def _can_log_in(host: Host) -> bool:
    """Whether the account lacks an expiry date, which is the last field but one."""
    return _has_line(host.root / "etc/shadow", f"{TASK_USER}:.*::$")


def _receives_mail(host: Host) -> bool:
    return host.mail_aliases.exists() and not _has_line(host.mail_aliases, f"{TASK_USER}:")


def _has_line(path: Path, pattern: str) -> bool:
    return path.exists() and re.search(f"(?m)^{pattern}", path.read_text(errors="replace")) is not None
