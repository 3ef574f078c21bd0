"""Records of what has happened to a job or a schedule, and the sentences that describe them.

The handler that causes an event reports its kind and its data. Code that reacts to an event reads these fields.
Sentences are only for people: they are built in this module, and nothing parses them.
"""

from typing import Literal, TypeAlias

from tiflow.spec.model import Millis
from tiflow.spec.record import Record

JobEventKind: TypeAlias = Literal[
    "submitted",
    "restored",
    "warning",
    "building",
    "started",
    "paused",
    "resumed",
    "updated",
    "failures",
    "failing",
    "canceling",
    "ended",
    "follow-up",
    "retried",
    "rerun",
]


class JobEvent(Record, frozen=True):
    """An event in the history of a job. Handlers pass it to `Draft.add_event`."""

    kind: JobEventKind
    #: free text: the caller's reason, an error, a warning, the new version, or the name of the building executor
    detail: str = ""
    tasks: int = 0  #: submitted, restored, retried: number of tasks that will run
    state: str = ""  #: ended: succeeded, failed or canceled
    succeeded: int = 0  #: ended: number of tasks with this outcome; likewise for the next three fields
    failed: int = 0  #: also for failures: number of tasks that have failed so far
    canceled: int = 0
    skipped: int = 0
    job_id: str = ""  #: follow-up: the job that was started; "": none was started, and `detail` has the reason
    # `apply.job_events` sets the remaining fields, which are the same for all events of a command
    revision: int = 0
    at_ms: Millis = 0  #: wall clock of the leader
    by: str = ""  #: name of the caller whose command caused the event; "": tiflow itself

    @property
    def message(self) -> str:
        """The data of the event as a sentence, which is shown next to its kind."""
        match self.kind:
            case "submitted" | "restored" | "retried" if self.tasks and not self.detail:
                return _tasks(self.tasks)
            case "building":
                return f"executor {self.detail} builds the environment"
            case "failures" if self.failed == 1:
                return f"1 task has failed; last error: {self.detail}"
            case "failures":
                return f"{self.failed} tasks have failed; last error: {self.detail}"
            case "ended":
                return f"{self.state}: {self.outcomes}"
            case "follow-up" if self.job_id:
                return f"started job {self.job_id}"
            case "rerun":
                return "a result was lost with its executor"
            case _:
                return self.detail

    @property
    def outcomes(self) -> str:
        """The numbers of tasks of an ended job as text."""
        text = f"{self.succeeded} succeeded, {self.failed} failed, {self.canceled} canceled"
        if self.skipped:
            text += f", {self.skipped} skipped"
        return text


class RunOutcome(Record, frozen=True):
    """What a schedule did at a time when a run was due."""

    kind: Literal["started", "missed", "skipped", "postponed", "failed", "rejected"]
    job_id: str = ""  #: started: the new run; skipped, postponed: the earlier run that has not ended
    #: skipped: number of runs that have not ended, if it has reached the limit. If neither this field nor `job_id` is
    #: set, the run was skipped because it had started early
    active_runs: int = 0
    detail: str = ""  #: started: a warning; failed, rejected: the error
    times_blocked: int = 0  #: how many consecutive runs the run `job_id` has blocked
    is_stuck: bool = False  #: whether it has blocked runs for long enough to need attention

    @property
    def is_blocked(self) -> bool:
        """Whether no run was started, for a reason other than the schedule's `overlap` and `missed` settings."""
        return self.kind in ("failed", "rejected") or self.active_runs > 0 or self.is_stuck

    @property
    def message(self) -> str:
        """The outcome as a sentence."""
        match self.kind:
            case "started" if self.detail:
                return f"started {self.job_id} ({self.detail})"
            case "started":
                return f"started {self.job_id}"
            case "missed":
                return "missed: there was no leader at that time"
            case _ if self.is_stuck:
                return f"{self.kind}: {self.job_id} has not ended and seems stuck; blocked runs: {self.times_blocked}"
            case "postponed":
                return "postponed: it runs at the end of the backfill"
            case "skipped" if self.job_id:
                return f"skipped: {self.job_id} has not ended"
            case "skipped" if self.active_runs:
                return f"skipped: {self.active_runs} runs have not ended"
            case "skipped":
                return "skipped: it ran early, while a clock was ahead"
            case _:
                return f"{self.kind}: {self.detail}"


def _tasks(count: int) -> str:
    return "1 task" if count == 1 else f"{count} tasks"
