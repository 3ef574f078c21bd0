"""The variables that make a deployed version start its own interpreter. See decisions/interpreters.md."""

import re
from collections.abc import Mapping

#: Workers apply PYTHONPATH themselves, and do not buffer their output, so these two need no new process.
_is_read_at_start = re.compile(
    r"(LD|LC|MALLOC|OPENSSL)_.*|LANG|GLIBC_TUNABLES|PYTHON(?!PATH$|UNBUFFERED$).*"
).fullmatch


def read_at_start(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that have no effect on a running process, such as LD_LIBRARY_PATH."""
    return {name: value for name, value in env.items() if _is_read_at_start(name)}
