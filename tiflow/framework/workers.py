"""How a job master declares a worker, and what it learns about the worker."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from tiflow.spec.options import Duration, Failure

DEFAULT_KIND = "worker"


class WorkerSpec(Struct, frozen=True):
    """The declaration of a worker that needs more than a config. See `JobMaster.set_workers`."""

    config: Mapping[str, Any] = {}  #: configuration that the worker receives as `Member.config`
    #: key of the worker's class in `JobMaster.kinds`. By default, the class is `JobMaster.worker`
    kind: str = DEFAULT_KIND
    selectors: Sequence[str] = ()  #: conditions on executor labels, as in the `selectors` option
    cpu: float | str | None = None  #: CPU cores to reserve, as in the `cpu` option
    memory: int | str | None = None  #: memory to reserve, as in the `memory` option
    gpu: float | None = None  #: GPUs to assign, as in the `gpu` option
    resources: Mapping[str, float | str] | None = None  #: custom resources to reserve, as in the `resources` option
    #: how workers of this kind are spread; ``{"max_per_executor": 1}`` puts each on a different executor
    placement: Mapping[str, str | int] | None = None
    #: how many times a failed worker is retried; -1 means unlimited. Defaults to the job's `retries`
    retries: int | None = None
    #: which failures are retried. Defaults to the job's `retry_on`
    retry_on: Failure | Sequence[Failure] | None = None
    backoff: Duration | None = None  #: delay before the first retry. Defaults to the job's `backoff`
    backoff_max: Duration | None = None  #: longest delay between two attempts. Defaults to the job's `backoff_max`
    grace: Duration | None = None  #: time between `on_stop` and SIGKILL; 5 s by default


class WorkerView(Struct):
    """The state of a worker, as its job master sees it. The object is updated in place."""

    name: str  #: name of the worker, such as "part-3"
    kind: str = DEFAULT_KIND  #: key of the worker's class in `JobMaster.kinds`
    state: str = "waiting"  #: one of "waiting", "placed", "running", "succeeded", "failed" or "canceled"
    attempt: int = 1  #: number of the current or next attempt, or 0 if the worker has ended
    #: number of failed attempts. It is reset to 1 if an attempt fails after running for a minute; see `[job-backoff]`
    #: in the masters' settings
    failures: int = 0
    #: number of attempts that were lost with their executor. It is reset to 1 if an attempt is lost after running for
    #: a minute
    losses: int = 0
    executor: str = ""  #: name of the executor of the current attempt
    error: str = ""  #: error message of the latest failure
    status: dict[str, Any] = {}  #: newest status that the worker reported
    result: Any = None  #: return value of `run`

    @property
    def ended(self) -> bool:
        """Whether the worker has succeeded, failed or been canceled."""
        return self.state in ("succeeded", "failed", "canceled")
