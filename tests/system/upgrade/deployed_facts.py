"""Checks what a deploy has recorded about a version of `work/facts`, only by the behavior of its calls."""

from uuid import uuid4

import tiflow
from tests.support.cluster import eventually

WAIT_S = 120


def check_facts(client: tiflow.Client, settings: str, deployed_by: tuple[int, ...]) -> None:
    """Check the current version, whose settings `work/store.py` calls "private" or "forked".

    Each release has recorded more facts, and a version keeps the behavior of the release that has deployed it."""

    def call(function: str, *args: object) -> object:
        return client.function(f"facts/{function}").start(*args).result(WAIT_S)

    def held_limits() -> list[str]:
        return [limit.name for limit in client.limits.list() if limit.running and limit.name.startswith("facts/")]

    is_forked = settings == "forked"
    # Forks need shared directories, so a version of 0.2 has not been forked since 0.3; see docs/operate/upgrades.md.
    is_shared = is_forked and deployed_by >= (0, 3)
    seen = call("look")
    assert seen == {
        "middleware": True,
        "forked": is_shared,
        "preloaded": is_shared,
        "optimized": not is_forked and deployed_by >= (0, 4),
        "own interpreter": is_forked and deployed_by >= (0, 4),
    }, seen

    file = uuid4().hex
    call("leave_file", file)
    assert call("leave_file", file) == is_shared, "whether calls share their directory"
    assert call("step_has_retries"), "the app's defaults apply to steps"

    tidy = client.function("facts/tidy").start()
    held = eventually(held_limits, WAIT_S)
    tidy.cancel(force=True)
    eventually(lambda: not held_limits(), WAIT_S)
    assert held == ["facts/facts.cleanup"], held
