"""Decides which calls a dedicated executor accepts. See decisions/placement.md.

For example, an executor that is dedicated to one project refuses the calls of all other projects, even when it is
idle.
"""

from collections.abc import Mapping

from tiflow.sched.plan.obstacles import Obstacle, Reason
from tiflow.sched.state.options import CallOptions
from tiflow.spec.model import Dedication


def obstacle(
    dedication: Dedication, labels: Mapping[str, str], project: str, options: CallOptions
) -> Obstacle | None:
    """Return why a machine with this dedication and these labels refuses a call."""
    if dedication.projects and project not in dedication.projects:
        return Obstacle(Reason.DEDICATED_PROJECTS)
    label = dedication.label
    # A selector with != only avoids other executors, so it does not ask for this one.
    if label and not any(selector.key == label and selector.op != "neq" for selector in options.selectors):
        return Obstacle(Reason.DEDICATED_LABEL, f"{label}={labels[label]}")
    return None
