"""Shortens the time that an executor allows for loading code."""


def short_loading(limit_s: float) -> str:
    """Return a patch for an executor, as in `Cluster(patches={"e1": short_loading(5)})`.

    The limit applies to every import on that executor, including the check of a deploy and each trial."""
    return f"from tiflow.exec.agent import calls_per_worker; calls_per_worker.LOAD_S_MAX = {limit_s}"
