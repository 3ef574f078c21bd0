"""The most recently failed jobs. The archive can list jobs only in the order of their submission."""

from msgspec.structs import replace

from tiflow.master.views.jobs import info_of
from tiflow.master.views.problems import failure_of, subject_of
from tiflow.sched.apply.follow_ups import first_failure
from tiflow.sched.apply.machine import Machine
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import Job, JobState, Subject, job_state
from tiflow.views.records import JobInfo

KEPT_MAX = 100


class FailedJobs:
    """Follows a state machine. It keeps only one run and one delivery per schedule, so that a failing schedule cannot
    hide other jobs."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._by_id: dict[str, tuple[Subject, JobInfo]] = {}  #: the oldest first
        #: Failures up to this revision and this time may be missing, because they are older than the snapshot from
        #: which this master has started, or because there were too many.
        self.missing_revision = self.missing_ms = 0
        self._reset()
        machine.before_commit.append(self._note)
        machine.on_restored.append(self._reset)

    def jobs(self) -> list[JobInfo]:
        return [info for _, info in self._by_id.values()]

    def _reset(self) -> None:
        self._by_id.clear()
        self.missing_revision = self._machine.state.revision
        self.missing_ms = self._machine.state.wall_ms

    def _note(self, draft: Draft, _command: object) -> None:
        known = self._by_id
        for job in draft.jobs.values():
            known.pop(job.id, None)
            if not job.ended_at_ms:
                continue
            groups = tuple(draft.groups_of(job))
            if job_state(job, groups) is JobState.FAILED:
                info = info_of(job, groups)
                if info.total == 1:
                    info = replace(info, error=error_of(draft, job))
                self._add(info)
        if draft.deleted_jobs or draft.deleted_archived:
            for id in [job.id for job in draft.deleted_jobs] + [job.id for job in draft.deleted_archived]:
                known.pop(id, None)

    def _add(self, info: JobInfo) -> None:
        known, problem = self._by_id, failure_of(info)
        assert problem is not None
        subject = subject_of(problem)
        if subject[0] == "schedule":
            for other in [other for its_subject, other in known.values() if its_subject == subject]:
                if other.failed_revision > info.failed_revision:  # an older run has come back from the archive
                    return
                del known[other.id]
        known[info.id] = subject, info
        if len(known) > KEPT_MAX:
            _, oldest = known.pop(next(iter(known)))
            self.missing_revision = max(self.missing_revision, oldest.failed_revision)
            self.missing_ms = max(self.missing_ms, oldest.ended_at_ms or 0)


def error_of(draft: Draft, job: Job) -> str:
    """Return why a job has failed, followed by the error of its first failed task."""
    first = first_failure(draft, job)
    if first is None or job.failure.endswith(first.error):
        return job.failure
    return ": ".join(filter(None, (job.failure, first.error)))
