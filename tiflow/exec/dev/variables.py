"""The environment variables of tasks under `tiflow dev`. They never become a part of a job."""

import os
from pathlib import Path

from tiflow.base.env_file import read_env_file
from tiflow.base.task_variables import DEV_DEBUGGER, DEV_VENV
from tiflow.exec.dev.protocol import DevSettings

_OF_SHELL = ("PWD", "OLDPWD", "_")  #: these would be wrong in a task


def developer_variables(settings: DevSettings) -> dict[str, str]:
    """Return the variables that tasks inherit. The shell overrides `.env`. Raises InvalidArgument."""
    variables = read_env_file(Path(settings.root))
    for name, value in os.environ.items():
        if not name.startswith("TIFLOW_") and name not in _OF_SHELL and _is_text(name + value):
            variables[name] = value
    if variables.get("PYTHONBREAKPOINT") != "0":  # a debugger such as ipdb would find no terminal
        variables.pop("PYTHONBREAKPOINT", None)
    variables[DEV_DEBUGGER] = settings.debugger
    if settings.venv:
        variables[DEV_VENV] = settings.venv
    return variables


def _is_text(value: str) -> bool:
    """Whether a variable's value is valid UTF-8. A shell allows any bytes, but the messages to workers do not."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True
