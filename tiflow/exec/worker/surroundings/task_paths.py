"""The environment variables through which a task's programs find its environment and its code."""

import os
from collections.abc import Mapping

from tiflow.spec.model import TaskSpec

STUB = os.path.normpath(f"{__file__}/../../stub")  #: on PYTHONPATH, it provides the executor's tiflow


def completed(
    spec: TaskSpec, work_dir: str, variables: Mapping[str, str], prepared: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables, such as PATH, that lead to a task's packages and code even if its job overrides them.

    `work_dir` is the task's own directory."""
    added = {}
    python_path = [variables.get("PYTHONPATH", "")]
    if spec.packages is not None:
        programs = f"{prepared['VIRTUAL_ENV']}/bin"
        if not variables["PATH"].startswith(f"{programs}:"):
            added["PATH"] = f"{programs}:{variables['PATH']}"
        python_path.append(STUB)
    if spec.files is not None and spec.files.working_dir:
        added["TIFLOW_WORKING_DIR"] = work_dir
        if spec.files.has_src:
            python_path.append(f"{work_dir}/src")
    if any(python_path[1:]):
        added["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, python_path)))
    return added
