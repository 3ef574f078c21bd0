"""The values that sum up a cluster for its dashboard. The rules of `views` apply."""

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.spec.views import MetadataInfo


class Problem(Struct, frozen=True):
    """A job or an executor that needs attention."""

    kind: str  #: job or executor
    name: str
    state: str  #: failed, failing, waiting, unhealthy or gone
    reason: str
    at_ms: Millis | None = None  #: end of a failed job or gone executor; submission of another job


class Throughput(Struct, frozen=True):
    """Attempts that have ended in each period of `period_ms`, the oldest first. None: this master does not know."""

    from_ms: Millis
    period_ms: Millis
    succeeded: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    wait_p95_ms: Millis | None  #: time from ready to placed, of tasks that this master has placed


class Overview(Struct, frozen=True):
    """Whether work is going through, and what needs attention."""

    now_ms: Millis
    problems: tuple[Problem, ...]  #: a few of each state; of a schedule, only its last failed run
    more: tuple[str, ...]  #: the states that have more problems
    throughput: Throughput
    jobs: dict[str, int]  #: by state
    executors: dict[str, int]  #: by state
    slots: dict[str, int]  #: used, free, drained and unavailable
    tasks_waiting: int
    metadata: MetadataInfo
    warning: str  #: why problems may be missing; "" if none are
