"""The option `env`: the packages of a job, or the environment variables of a command."""

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

from tiflow.errors import InvalidArgument
from tiflow.spec.model import Packages
from tiflow.spec.paths import absolute
from tiflow.spec.rules import ID_CHARS

_is_known_file = re.compile(
    r"(\S*/)?(requirements[\w-]*\.(txt|in)|pyproject\.toml|uv\.lock|environment\.ya?ml)"
).fullmatch


def parse_env(env: Any, directory: str | None, key: str = "env") -> Packages | None:
    """Return the packages that `env` names; None if it has variables. Paths are relative to `directory`; None: the
    job comes from another machine. Raises InvalidArgument."""
    if env is None or isinstance(env, Mapping):
        return None
    if isinstance(env, Sequence) and not isinstance(env, str | bytes) and all(isinstance(one, str) for one in env):
        if file := next(filter(_is_known_file, env), None):
            raise InvalidArgument(f'{key} = {env!r:.80}: has a file; write {key} = "{file}", without a list')
        return Packages(requirements=tuple(env))
    if not (isinstance(env, str | os.PathLike) and isinstance(text := os.fspath(env), str)):
        raise InvalidArgument(f'{key} = {env!r:.80}: must be a list of packages, such as ["numpy==2.*"], or a path')
    if text.endswith((".yml", ".yaml")) and text != "ruamel.yaml":
        raise InvalidArgument(
            f"{key} = {text!r:.80}: files of conda are not supported; list the packages, or create the environment "
            "on the executors and name its path"
        )
    if os.path.basename(text) in ("Pipfile", "setup.py", "setup.cfg"):
        raise InvalidArgument(f"{key} = {text!r:.80}: this format is not supported; export it to a requirements file")
    is_file = text.endswith((".txt", ".in", ".toml", ".lock"))
    if not is_file and isinstance(env, str) and re.fullmatch(ID_CHARS, text):
        return Packages(prebuilt=text)
    if not is_file and isinstance(env, str) and (text in ("", ".") or re.search(r"^[^/]*[=<>\[@, ]", text)):
        raise InvalidArgument(
            f'{key} = {text!r:.80}: must be a list of packages, such as ["numpy==2.*"], a requirements file, '
            "pyproject.toml, uv.lock, or the path or name of a prebuilt environment"
        )
    if directory is None and (is_file or not text.startswith("/")):
        raise InvalidArgument(f"{key} = {text!r:.80}: files of the client cannot be read here; list the packages")
    path = absolute(os.path.expanduser(text), directory or "/")
    return Packages(file=path) if is_file else Packages(prebuilt=path)


def parse_variables(env: Any, env_vars: Mapping[str, str] | None, key: str) -> Mapping[str, str]:
    """Return the environment variables of a command. `key` names `env_vars`. Raises InvalidArgument."""
    if not isinstance(env, Mapping):
        return env_vars or {}
    if env and env_vars:
        raise InvalidArgument(f"{key}: env has variables, too; put all of them into one of the two")
    return env or env_vars or {}
