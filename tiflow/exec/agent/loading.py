"""The time limit for loading a task: its imports, its `setup` and its arguments. Without it, they could hang forever.

Tests shorten the limit by a patch, so import this module and not its constants.
"""

from tiflow.spec.model import LIMITED_LOADING, Python, TaskSpec

LOAD_S_MAX = 600.0
SLOW_S = 60.0  #: loading that takes longer is reported


def is_limited(spec: TaskSpec) -> bool:
    """Whether the limit applies regardless of `timeout`. Code with earlier rules may rely on a longer time."""
    return isinstance(spec.work, Python) and spec.work.rules >= LIMITED_LOADING


def limit_s(spec: TaskSpec) -> float:
    """Return how long a task may take to load; 0 means no limit."""
    if is_limited(spec):
        return LOAD_S_MAX
    return spec.timeout_ms and max(spec.timeout_ms / 1_000, LOAD_S_MAX)


def error(after_s: float) -> str:
    return f"timed out after {after_s:g} s while its code was being imported"
