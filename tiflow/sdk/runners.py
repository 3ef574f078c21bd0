"""Chooses what runs a call: the current workflow's replay, or the client."""

from tiflow.python.runner import Starter, Submitter, replay_runner
from tiflow.python.running import refuse_wait_in_batch


def current_submitter() -> Submitter:
    """Return the replay of the running workflow, or else the part of the current client that makes futures."""
    replay = replay_runner()
    if replay is not None:
        return replay
    from tiflow.client.connect import current_client  # most worker processes never need the client

    refuse_wait_in_batch()
    return current_client()._calls


def current_starter() -> Starter:
    """Return the replay of the running workflow, or else the part of the current client that starts jobs."""
    replay = replay_runner()
    if replay is not None:
        return replay
    from tiflow.client.connect import current_client  # as above

    return current_client()._starter
