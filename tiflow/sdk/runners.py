"""Chooses what runs a call: the current workflow's replay, or the client."""

from tiflow.python.runner import Runner, replay_runner


def current_runner() -> Runner:
    """Return the replay of the running workflow, or else the runner of the current client."""
    runner = replay_runner()
    if runner is not None:
        return runner
    from tiflow.client.connect import current_client  # most worker processes never need the client

    return current_client()._calls  # type: ignore[no-any-return]
