"""The values that describe attempts and failures to users. The rules of `views` apply."""

from collections.abc import Iterator
from typing import Any

from msgspec import Struct

from tiflow.spec.model import Millis
from tiflow.views.records import AttemptEvent, EndedTasks, JobEvent, JobInfo, TaskInfo
from tiflow.views.steps import JobSteps
from tiflow.views.usage import Usage

ATTEMPTS_MAX = 5_000  #: maximum number of attempts in one reply
STACK_S_MAX = 5.0  #: time that the process of a task has to write its stacks


class Attempt(Struct, frozen=True, gc=False):
    """An attempt of a task, or of several short tasks that were measured together. None means unknown."""

    executor: str  #: name of the executor
    index: int  #: index of the first task
    tasks: int  #: number of tasks
    attempt: int  #: number of the attempt; 0 if this record merges several attempts
    #: one of "placed", "running", "succeeded", "failed", "snoozed", "canceled", "lost", "released" or "preempted"
    outcome: str
    placed_at_ms: Millis | None = None  #: time at which the tasks were placed on the executor
    started_at_ms: Millis | None = None  #: start of the first task
    ended_at_ms: Millis | None = None  #: end of the last task
    duration_ms: float | None = None  #: run time per task
    cpu_s: float | None = None  #: CPU time per task
    memory_bytes: int | None = None  #: peak resident memory
    exit_code: int | None = None  #: exit code of a command; -N if signal N killed it
    reason: str = ""  #: why the attempt did not succeed
    gpus: str = ""  #: GPUs that an ended attempt used, as in CUDA_VISIBLE_DEVICES; "" if it used no GPUs
    #: if the attempt ran in the process of its workflow, the attempt of task 0 that has its output; otherwise 0
    workflow_attempt: int = 0
    silent_tasks: tuple[int, ...] = ()  #: of the tasks that you asked for by index, the ones that have no output

    __added_fields__ = ("silent_tasks",)  # see `digests._record_values`


class TaskAttempts(Struct, frozen=True):
    """A task and its attempts."""

    task: TaskInfo  #: current state of the task
    attempts: tuple[Attempt, ...]  #: attempts of the task, oldest first
    missing: dict[str, str]  #: why measurements are missing, by executor name
    item: Any = None  #: as in `Result.item`, if `task.item` is cut and the caller may see it


class Timeline(Struct, frozen=True):
    """The attempts of a job, ordered by start time."""

    bars: tuple[Attempt, ...]  #: one bar per attempt, or per set of merged attempts
    #: number of bars over the limit that could not be merged, because their executors or outcomes differ
    omitted: int
    missing: dict[str, str]  #: why measurements are missing, by executor name


class ErrorGroup(Struct, frozen=True):
    """Failed tasks whose errors differ only in numbers and paths."""

    message: str  #: the error, with … for the parts that differ
    count: int  #: number of tasks
    executors: dict[str, int]  #: number of failed tasks by executor, for the 20 executors with the most failures
    example: str  #: error of the first task
    index: int  #: index of the first task
    item: str = ""  #: arguments of the first task, as in `TaskInfo.item`


class JobErrors(Struct, frozen=True):
    """The tasks of a job that failed after their last retry."""

    #: the errors, most frequent first. An error that caused a gang to fail comes before all others
    errors: tuple[ErrorGroup, ...]
    omitted: int  #: number of failed tasks that `errors` does not cover


class JobDetails(JobInfo, frozen=True):
    """The state of a job with its errors and steps, from `Job.info(details=True)`."""

    errors: JobErrors = JobErrors((), 0)  #: failed tasks of the job, grouped by error
    steps: JobSteps | None = None  #: a page of the steps of a workflow; None for other jobs, and after they expire


class JobHistory(Struct, frozen=True):
    """The history of a job and its tasks, from `Job.history`. Iterating over it yields its `events`."""

    events: tuple[JobEvent, ...]  #: events of the whole job, oldest first
    tasks: tuple[AttemptEvent, ...]  #: placements, starts and ends of the job's tasks, oldest first
    omitted: int = 0  #: about how many tasks are left out of `tasks`; ask for their histories one at a time
    attempts: tuple[Attempt, ...] = ()  #: measured attempts, ordered by start time; only if requested
    #: number of attempts that were left out because there were too many, and they could not be merged
    attempts_omitted: int = 0
    missing: dict[str, str] = {}  #: why measurements are missing, by executor name
    #: the recorded completions of tasks with a result or an error, oldest first; only if requested
    ends: tuple[EndedTasks, ...] = ()

    def __iter__(self) -> Iterator[JobEvent]:
        return iter(self.events)


class PlacedTask(Struct, frozen=True):
    """A task that is placed on an executor or runs there."""

    job_id: str  #: id of the job
    index: int  #: index of the task in its job
    attempt: int  #: number of the attempt
    state: str  #: either "placed" or "running"
    placed_at_ms: Millis  #: time of the placement
    placement: int  #: number of the placement, which the tasks of a batch share
    work: str = ""  #: the task's function, or the start of its command with secrets masked
    requested: dict[str, int] = {}  #: resources that the task needs, in the units of `ExecutorInfo.capacity`
    #: current resource usage and GPUs; None if unknown, as in the first seconds of the task
    usage: Usage | None = None
    image: str = ""  #: container image of the task; "" if it does not run in a container
    gang_size: int = 0  #: size of the task's gang, in which `index` is its rank; 0 if it is not in a gang
    preemptible: bool = False  #: whether a more urgent task may stop this task


class DrainPreview(Struct, frozen=True):
    """What would become of an executor's tasks at the deadline of a drain, from `client.admin.preview_drain`."""

    #: number of tasks that would "fail" (`at_most_once`), "wait" (no other executor can run them) or "move"
    counts: dict[str, int]
    tasks: dict[str, tuple[str, ...]]  #: the first ten tasks for each key of `counts`, as ``JOB/INDEX``
    #: number of executors that would still accept tasks, for the project of this executor that would have the fewest
    other_executors: int


class TaskStack(Struct, frozen=True):
    """The call stacks of a running Python task, from `Job.stack`."""

    index: int  #: index of the task in its job
    attempt: int  #: number of the running attempt
    executor: str  #: name of the executor that runs the task
    text: str  #: the stack of each thread, as Python's ``faulthandler`` writes it: the most recent call comes first
