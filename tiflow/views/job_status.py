"""The keys of a job master's status that tiflow shows for all job types: `summary`, `progress` and `waiting`.

A job type can report anything, so a value of another shape is ignored. The dashboard has the same rules in
`job/status.js`.
"""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, ValidationError, convert

from tiflow.views.records import JobInfo, Progress

WAITING_MAX = 20  #: further texts are ignored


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
        """Return the status of a job from `Job.info`. It is empty, not stale, while the job master is not running."""
        if not job.members or job.members[0].state != "running":
            return cls()
        return cls.parse(job.members[0].status)


def _valid(value: Any, shape: Any) -> Any:
    try:
        return convert(value, shape)
    except ValidationError:
        return None
