"""The most recently failed jobs. The archive can list jobs only in the order of their submission."""

from collections.abc import Iterable

from msgspec.structs import replace

from tiflow.master.views.jobs import full_error, job_info, job_state
from tiflow.master.views.problems import failure_of, subject_of
from tiflow.sched.machine import ArchiveUpdate
from tiflow.sched.state.calls import Call
from tiflow.sched.state.cluster import Subject
from tiflow.sched.state.state import State
from tiflow.views.records import JobInfo

KEPT_MAX = 100


class FailedJobs:
    """Keeps only one run and one delivery per schedule, so that a failing schedule cannot hide other jobs. `JobIndex`
    passes the changes of the state on."""

    def __init__(self) -> None:
        self._by_uid: dict[int, tuple[Subject, JobInfo]] = {}  #: the oldest first
        #: Failures up to this revision and this time may be missing, because they are older than the snapshot from
        #: which this master has started, or because there were too many.
        self.missing_revision = self.missing_ms = 0

    def jobs(self) -> list[JobInfo]:
        return [info for _, info in self._by_uid.values()]

    def reset(self, state: State) -> None:
        self._by_uid.clear()
        self.missing_revision, self.missing_ms = state.revision, state.clock.wall_ms

    def note(self, state: State, job: Call) -> None:
        """Note the new row of a job that has failed, now or before a retry."""
        self._by_uid.pop(job.uid, None)
        if job_state(state, job) != "failed":
            return
        info = job_info(state, job)
        if info.total == 1:
            info = replace(info, error=full_error(state, job))
        self._add(info)

    def forget_deleted(self, updates: Iterable[ArchiveUpdate]) -> None:
        for update in updates:
            if update.change.action == "delete":
                self._by_uid.pop(update.change.uid, None)

    def _add(self, info: JobInfo) -> None:
        known, problem = self._by_uid, failure_of(info)
        assert problem is not None
        subject = subject_of(problem)
        if subject[0] == "schedule":
            for other in [other for its_subject, other in known.values() if its_subject == subject]:
                if other.failed_revision > info.failed_revision:  # an older run has come back from the archive
                    return
                del known[other.uid]

        known[info.uid] = subject, info
        if len(known) > KEPT_MAX:
            _, oldest = known.pop(next(iter(known)))
            self.missing_revision = max(self.missing_revision, oldest.failed_revision)
            self.missing_ms = max(self.missing_ms, oldest.ended_at_ms or 0)
