"""The jobs that have failed last. The archive has them only in the order of their submission."""

from msgspec.structs import replace

from tiflow.master.views.jobs import info_of
from tiflow.sched.apply.follow_ups import first_failure
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job, JobState, job_state
from tiflow.spec.cron import schedule_of
from tiflow.views.records import JobInfo

KEPT_MAX = 100


class FailedJobs:
    """Follows a state machine. Of a schedule it keeps only one run, so that it cannot hide other jobs."""

    def __init__(self, machine: Machine) -> None:
        self.by_id: dict[str, JobInfo] = {}  #: the oldest first
        machine.before_commit.append(self._note)
        machine.on_restored.append(self.by_id.clear)

    def _note(self, draft: Draft, _command: object) -> None:
        known = self.by_id
        for job in draft.jobs.values():
            known.pop(job.id, None)
            if job.ended_at_ms and job_state(job, groups := tuple(draft.groups_of(job))) is JobState.FAILED:
                if name := schedule_of(job.id):
                    known.pop(next((id for id in known if schedule_of(id) == name), ""), None)
                info = info_of(job, groups)
                if info.total == 1:
                    info = replace(info, error=error_of(draft, job))
                known[job.id] = info
                if len(known) > KEPT_MAX:
                    del known[next(iter(known))]
        if draft.deleted_jobs or draft.deleted_archived:
            for id in [job.id for job in draft.deleted_jobs] + [job.id for job in draft.deleted_archived]:
                known.pop(id, None)


def error_of(draft: Draft, job: Job) -> str:
    """Return why a job has failed, followed by the error of its first failed task."""
    first = first_failure(draft, job)
    if first is None or job.failure.endswith(first.error):
        return job.failure
    return ": ".join(filter(None, (job.failure, first.error)))
