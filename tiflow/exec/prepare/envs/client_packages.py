"""A script that checks or adds the packages that tiflow needs in an app's environment. That environment's Python
runs the script in a sandbox, so the script uses only the standard library, and must also start on old versions."""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

#: The dependencies of tiflow-client, with their lowest versions. Deployed versions keep their environments through
#: upgrades of tiflow, so the code of workers and clients must go on working with exactly these.
LOWEST = {
    "cloudpickle": "3.0",
    "h2": "3.2",
    "hpack": "3.0",
    "hyperframe": "5.2",
    "msgspec": "0.23",
    "pathspec": "1.0",
    "protobuf": "3.20.3",
    "tomlkit": "0.11.1",
}
#: Tasks need these two only to send files, and tools such as dbt pin old versions, so the check skips them.
_RARELY_USED = ("pathspec", "tomlkit")
_FOR_ONE_PYTHON = ("msgspec",)  #: the other packages are pure Python, or use the stable ABI
TO_INSTALL = "install: "  #: precedes each requirement in the output of `add`


def problem() -> str:
    """Return why tiflow cannot run in this environment, or ""."""
    if sys.version_info < (3, 11):  # noqa: UP036  the environment may have any version
        return f"it has Python {sys.version.split()[0]}; create it with Python 3.11 or newer"
    for name, lowest in LOWEST.items():
        if name in _RARELY_USED:
            continue
        found = _installed_version(name)
        if not found:
            return f"it lacks {name}; install tiflow-client there"
        if _numbers(found) < _numbers(lowest):
            return f"it has {name} {found}; upgrade that package to {lowest} or newer"
    return ""


def add(python: str, *own_path: str) -> None:
    """Copy the missing packages from the executor, whose minor version and import path are the arguments.

    A copy needs no package index. Print a pinned requirement for each package that cannot be copied."""
    is_same_python = python == "{}.{}".format(*sys.version_info)
    for name in LOWEST:
        if _installed_version(name):
            continue
        own = next(iter(metadata.distributions(name=name, path=list(own_path))))
        if not own.files or (name in _FOR_ONE_PYTHON and not is_same_python):
            sys.stdout.write(f"{TO_INSTALL}{name}=={own.version}\n")
            continue
        for file in own.files:
            if file.suffix != ".pyc" and ".." not in file.parts:
                target = Path(sysconfig.get_path("purelib"), file)
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file.locate(), target)


def _installed_version(name: str) -> str:
    return next((one.version for one in metadata.distributions(name=name)), "")


def _numbers(version: str) -> list[int]:
    return [int(part) for part in re.findall("[0-9]+", version)]


if __name__ == "__main__":
    if sys.argv[1:]:
        add(*sys.argv[1:])
    else:
        sys.exit(problem() or 0)
