"""How a deployed version records that it may run in its own interpreter. See decisions/interpreters.md."""

import re
from collections.abc import Mapping

from tiflow.spec.model import INTERPRETERS_LABEL, Selector

#: Holds the `requires-python` of an app with `packages`, and is empty for other apps. A version without this variable
#: was deployed to a cluster of 0.3, and always runs in forks of the executor's own process.
PYTHON_VARIABLE = "TIFLOW_APP_PYTHON"
STARTS_INTERPRETERS = Selector(INTERPRETERS_LABEL, "exists")  #: excludes the executors of 0.3

#: Workers apply PYTHONPATH themselves, and do not buffer their output, so these two need no new process.
_is_read_at_start = re.compile(
    r"(LD|LC|MALLOC|OPENSSL)_.*|LANG|GLIBC_TUNABLES|PYTHON(?!PATH$|UNBUFFERED$).*"
).fullmatch


def read_at_start(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that have no effect on a running process, such as LD_LIBRARY_PATH."""
    return {name: value for name, value in env.items() if _is_read_at_start(name)}
