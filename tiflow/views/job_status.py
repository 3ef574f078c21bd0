"""The keys of a job master's status that tiflow shows for all job types: `summary`, `progress` and `waiting`.

A job type can report anything, so a value of another shape is ignored. The dashboard has the same rules in
`job/status.js`.
"""

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Meta, Struct, ValidationError, convert

from tiflow.base.terminal import span
from tiflow.views.records import JobInfo

WAITING_MAX = 20  #: further texts are ignored
_Amount = Annotated[float, Meta(ge=0, le=1e18)]  # which excludes NaN


class Progress(Struct, frozen=True):
    """How far a finite piece of work is."""

    done: _Amount
    total: _Amount  #: may be an estimate
    unit: str = ""
    label: str = ""
    left_s: _Amount | None = None

    @property
    def estimate(self) -> str:
        return "" if self.left_s is None else f"about {span(max(1, round(self.left_s)))} left"

    def __str__(self) -> str:
        """For example `copying 250 of 1,000 rows (25%), about 12s left`."""
        share = f"({int(100 * self.done / max(self.total, self.done))}%)" if self.total else ""
        words = (self.label, f"{self.done:,.0f} of {self.total:,.0f}", self.unit, share)
        return ", ".join(filter(None, (" ".join(filter(None, words)), self.estimate)))


class JobStatus(Struct, frozen=True):
    summary: str = ""
    progress: Progress | None = None
    waiting: tuple[str, ...] = ()

    @classmethod
    def parse(cls, status: Mapping[str, Any]) -> "JobStatus":
        summary = _valid(status.get("summary"), str) or ""
        waiting = [text.strip() for text in _valid(status.get("waiting"), list[str]) or () if text.strip()]
        return cls(" ".join(summary.split()), _valid(status.get("progress"), Progress), tuple(waiting[:WAITING_MAX]))

    @classmethod
    def of(cls, job: JobInfo) -> "JobStatus":
        """Return the status of a job from `Job.info`. It is empty unless the job master runs: it would be stale."""
        return cls.parse(job.members[0].status) if job.members and job.members[0].state == "running" else cls()


def _valid(value: Any, shape: Any) -> Any:
    try:
        return convert(value, shape)
    except ValidationError:
        return None
