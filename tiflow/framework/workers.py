"""How a job master declares a worker, and what it learns about the worker."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from tiflow.spec.model import PlacementPolicy, RetryPolicy

DEFAULT_KIND = "worker"


class WorkerSpec(Struct, frozen=True):
    """The declaration of a worker that needs more than a config. See `JobMaster.set_workers`."""

    config: Mapping[str, Any] = {}  #: `Member.config` of the worker
    kind: str = DEFAULT_KIND  #: key of its class in `JobMaster.kinds`; by default the class `JobMaster.worker`
    selectors: Sequence[str] = ()  #: conditions on the labels of executors, for example "zone=eu"
    #: its needs, like [resources] in a job file
    resources: Mapping[str, float | str] = {}
    #: how the workers of its kind are spread; `PlacementPolicy(max_per_executor=1)` puts each on another executor
    placement: PlacementPolicy = PlacementPolicy()
    retry: RetryPolicy | None = None  #: when it is started again after a failure; by default as the job file says
    grace_s: float = 5.0  #: seconds between `on_stop` and SIGKILL


class WorkerView(Struct):
    """The state of a worker, as its job master sees it. The object is updated in place."""

    name: str  #: for example "part-3"
    kind: str = DEFAULT_KIND  #: key of its class in `JobMaster.kinds`
    state: str = "waiting"  #: waiting, placed, running, succeeded, failed or canceled
    attempt: int = 1  #: the current or next attempt, or 0 if the worker has ended
    #: failed attempts; reset to 1 when an attempt fails that ran for at least `RetryPolicy.backoff_reset_s`
    failures: int = 0
    losses: int = 0  #: attempts lost with their executor; reset to 1 when an attempt is lost that ran for a minute
    executor: str = ""  #: name of the executor of the current attempt
    error: str = ""  #: error of the newest failure
    status: dict[str, Any] = {}  #: newest status that the worker reported
    result: Any = None  #: return value of `run`

    @property
    def ended(self) -> bool:
        """Whether the worker has succeeded, failed or been canceled."""
        return self.state in ("succeeded", "failed", "canceled")
