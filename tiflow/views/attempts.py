"""The values that describe attempts and failures to users. The rules of `views` apply."""

from collections.abc import Iterator

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.views.records import CheckpointInfo, Ended, JobEvent, JobInfo, TaskInfo, TaskStep
from tiflow.views.steps import JobSteps
from tiflow.views.usage import Usage

ATTEMPTS_MAX = 5_000  #: in one answer


class Attempt(Struct, frozen=True, gc=False):
    """An attempt of a task, or of several short tasks that were measured together. None means unknown."""

    executor: str  #: name of the executor
    group: str  #: name of the group; "" in a merged bar of a timeline
    index: int  #: index of the first task
    tasks: int  #: number of tasks
    attempt: int  #: number of the attempt; 0 in a merged bar of a timeline
    outcome: str  #: placed, running, succeeded, failed, canceled, lost, released, preempted or result-lost
    placed_at_ms: Millis | None = None  #: when the executor got the tasks
    started_at_ms: Millis | None = None  #: start of the first task
    ended_at_ms: Millis | None = None  #: end of the last task
    duration_ms: float | None = None  #: run time per task
    cpu_s: float | None = None  #: CPU time per task
    memory_bytes: int | None = None  #: highest resident memory
    exit_code: int | None = None  #: of a command; -N if signal N killed it
    reason: str = ""  #: why it did not succeed
    gpus: str = ""  #: the devices of an ended attempt, as in CUDA_VISIBLE_DEVICES; "" if it had none


class TaskAttempts(Struct, frozen=True):
    """A task and its attempts."""

    task: TaskInfo  #: current state
    attempts: tuple[Attempt, ...]  #: oldest first
    missing: dict[str, str]  #: by name of an executor: why its measurements are missing


class Timeline(Struct, frozen=True):
    """The attempts of a job, in the order of their starts."""

    bars: tuple[Attempt, ...]
    omitted: int  #: bars beyond the limit that have different executors or outcomes, and so cannot be merged
    missing: dict[str, str]  #: as in `TaskAttempts`


class ErrorGroup(Struct, frozen=True):
    """Failed tasks whose errors differ only in numbers and paths."""

    message: str  #: the error, with … for the parts that differ
    count: int  #: number of tasks
    executors: dict[str, int]  #: number of tasks by executor, for the 20 executors with the most
    example: str  #: error of the first task
    group: str  #: its group
    index: int  #: its index
    item: str = ""  #: its arguments, as in `TaskInfo.item`


class JobErrors(Struct, frozen=True):
    """The tasks of a job that failed after their last retry."""

    errors: tuple[ErrorGroup, ...]  #: the most frequent first, but after the error that has broken a gang
    omitted: int  #: failed tasks that are in none of these


class JobDetails(JobInfo, frozen=True):
    """The state of a job with its errors, steps and checkpoints, from `Job.info(details=True)`."""

    errors: JobErrors = JobErrors((), 0)  #: its failed tasks, grouped by their errors
    steps: JobSteps | None = None  #: a page of the steps of a workflow; None for other jobs, and after they expire
    checkpoints: tuple[CheckpointInfo, ...] = ()  #: the checkpoints of a long-running job, for submitters


class JobHistory(Struct, frozen=True):
    """What has happened to a job and its tasks, from `Job.history`. Iterating over it yields its `events`."""

    events: tuple[JobEvent, ...]  #: events of the whole job, oldest first
    tasks: tuple[TaskStep, ...]  #: placements, starts and ends of its tasks, oldest first
    omitted: int = 0  #: number of older entries of `tasks` that are no longer kept
    attempts: tuple[Attempt, ...] = ()  #: the measured attempts in the order of their starts, if requested
    attempts_omitted: int = 0  #: as `Timeline.omitted`
    missing: dict[str, str] = {}  #: by name of an executor: why its measurements are missing
    ends: tuple[Ended, ...] = ()  #: ends of tasks with a result or an error, oldest first, if requested

    def __iter__(self) -> Iterator[JobEvent]:
        return iter(self.events)


class PlacedTask(Struct, frozen=True):
    """A task that is placed on an executor or runs there."""

    job_id: str  #: id of the job
    group: str  #: name of the group
    index: int  #: index of the task in its group
    attempt: int  #: number of the attempt
    state: str  #: placed or running
    placed_at_ms: Millis  #: time of the placement
    placement: int  #: number of the placement, which the tasks of a batch share
    work: str = ""  #: its function, or the beginning of its command without what looks like a secret
    requested: dict[str, int] = {}  #: the resources that it needs, in the units of `ExecutorInfo.capacity`
    usage: Usage | None = None  #: what it uses, and its GPUs; None if unknown, as in its first seconds
    image: str = ""  #: its container image; "" if it has none
    gang_size: int = 0  #: number of tasks in its gang, in which `index` is its rank; 0 if it is not in a gang
    preemptible: bool = False  #: whether a more urgent task may stop it
