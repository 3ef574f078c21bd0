"""Shortens the time that an executor allows for loading code."""


def short_loading(limit_s: float) -> str:
    """Return a patch for an executor, as in `Cluster(patches={"e1": short_loading(5)})`.

    The limit applies to every import on that executor, including the check of a deploy and each trial. An
    import counts as slow after half of the limit."""
    return f"from tiflow.exec.agent import loading; loading.LOAD_S_MAX, loading.SLOW_S = {limit_s}, {limit_s / 2}"
