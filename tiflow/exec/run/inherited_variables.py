"""Chooses the environment variables that all tasks get from their executor."""

import os
from fnmatch import fnmatchcase

from tiflow.config.executor import PASS_ENV, ExecutorConfig
from tiflow.exec.dev.protocol import DevSettings
from tiflow.exec.dev.variables import developer_variables
from tiflow.exec.linux.credentials import TaskUser


def inherited_by_tasks(config: ExecutorConfig, user: TaskUser | None, dev: DevSettings | None) -> dict[str, str]:
    """Return the variables by name. Only listed variables pass, because the others may contain credentials."""
    patterns = (*PASS_ENV, *config.pass_env)
    passed = {name: value for name, value in os.environ.items() if any(fnmatchcase(name, p) for p in patterns)}
    if dev is not None:
        passed = developer_variables(dev)
    if user:
        passed |= user.variables
    return passed | config.env
