"""The table of checkpoints in the replicated state, with the sums that its limits need."""

from collections.abc import Iterable

from msgspec import Struct

from tiflow.sched.state.model import Saved


class JobCheckpoints(Struct):
    """The checkpoints of a job. For an archived job, only checkpoints in files remain here, and the rest are in the
    archive."""

    values: dict[str, Saved] = {}  #: by key
    fences: dict[str, int] = {}  #: by holder: the attempt that may write
    bytes: int = 0  #: size of all values
    inline_bytes: int = 0  #: size of the values that are not in files


class CheckpointChange(Struct, frozen=True):
    """What a command changes in the checkpoints of a job. None deletes an entry."""

    uid: int
    values: dict[str, Saved | None] = {}
    fences: dict[str, int | None] = {}


class CheckpointTable(Struct):
    """All checkpoints. Only `State.commit` writes to it."""

    jobs: dict[int, JobCheckpoints] = {}  #: by uid; none is empty
    files: dict[str, int] = {}  #: by file name: number of checkpoints that refer to the file
    count: int = 0
    inline_bytes: int = 0

    def of(self, uid: int) -> JobCheckpoints:
        """Return the checkpoints of a job, which the caller must not change."""
        return self.jobs.get(uid) or JobCheckpoints()

    def write(self, change: CheckpointChange) -> None:
        job = self.jobs[change.uid] = self.of(change.uid)
        for key, saved in change.values.items():
            old = job.values.pop(key, None)
            if old is not None:
                self._count(job, old, -1)
            if saved is not None:
                job.values[key] = saved
                self._count(job, saved, 1)
        for holder, attempt in change.fences.items():
            if attempt is None:
                job.fences.pop(holder, None)
            else:
                job.fences[holder] = attempt
        if not (job.values or job.fences):
            del self.jobs[change.uid]

    def removal(self, uid: int, keys: Iterable[str] | None = None) -> CheckpointChange:
        """Return the change that deletes the fences of a job and the given keys, or all keys by default."""
        job = self.of(uid)
        if keys is None:
            keys = job.values
        return CheckpointChange(uid, dict.fromkeys(keys), dict.fromkeys(job.fences))

    def _count(self, job: JobCheckpoints, saved: Saved, sign: int) -> None:
        self.count += sign
        self.inline_bytes += sign * len(saved.value)
        job.inline_bytes += sign * len(saved.value)
        job.bytes += sign * saved.size
        if saved.file:
            self.files[saved.file] = self.files.get(saved.file, 0) + sign
            if not self.files[saved.file]:
                del self.files[saved.file]
