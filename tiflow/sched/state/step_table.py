"""The table of the steps and signals of workflows, with its indexes."""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from itertools import takewhile

from msgspec import Struct
from msgspec.structs import force_setattr

from tiflow.sched.state.model import Signal
from tiflow.spec.model import Blob, JobSpec, Millis
from tiflow.spec.steps import END, Step

RECORD_BYTES = 200  #: what a step or a signal counts apart from its data; a part of the format


class JobSteps(Struct):
    """The steps and signals of a job."""

    steps: dict[int, Step] = {}  #: by number, sorted by `order`
    signals: dict[str, Signal] = {}  #: by token, in order of arrival
    size_bytes: int = 0
    open: set[int] = set()  #: numbers of the steps that have not ended
    needed_by: dict[int, set[int]] = {}  #: the reverse of `Step.needed`
    blobs: dict[int, Blob] = {}  #: the large outcomes, by number

    @property
    def order(self) -> int:
        """The `Step.order` of the newest change."""
        return next(reversed(self.steps.values())).order if self.steps else 0

    @property
    def end(self) -> Step | None:
        """The END step. Only timers can end after it."""
        return next((step for step in reversed(self.steps.values()) if step.spec.kind == END), None)

    def after(self, order: int) -> list[Step]:
        """Return the steps that have begun or ended after `order`, oldest first."""
        if not order:
            return list(self.steps.values())
        return list(takewhile(lambda step: step.order > order, reversed(self.steps.values())))[::-1]

    def unreceived(self, *, was_stopped: bool = False) -> Counter[str]:
        """Count by name the signals that the function has not received."""
        names = Counter(signal.name for signal in self.signals.values() if not signal.is_taken)
        names.update(step.spec.name for step in self.unclaimed(was_stopped=was_stopped))
        return names

    def unclaimed(self, *, was_stopped: bool) -> list[Step]:
        """Return the steps whose signals the function has not received.

        A step may hold a signal although the function has stopped waiting for it; END lists these steps. A job that
        was stopped may have no END. Then a signal counts unless the function began a step after its arrival.
        """
        held = [step for step in self.steps.values() if step.arrival] if self.signals else []
        if not held:
            return []
        end = self.end
        if end is not None:
            unclaimed = set(end.spec.unclaimed)
            return [step for step in held if step.spec.number in unclaimed]
        if was_stopped:
            last = self.steps[max(self.steps)]
            return [step for step in held if step is last or step.ended_at_ms > last.began_at_ms]
        return []

    def open_steps(self) -> Iterator[Step]:
        return (self.steps[number] for number in sorted(self.open))


class StepTable(Struct):
    """The steps of all jobs. Only `State.commit` writes to it. Its write methods return by how many bytes the job has
    grown."""

    jobs: dict[int, JobSteps] = {}  #: by uid
    timers: list[tuple[Millis, int, int]] = []  #: sorted (`Step.due_at_ms`, job uid, number)

    def of(self, uid: int) -> JobSteps:
        """Return the steps of a job, which the caller must not change."""
        return self.jobs.get(uid) or JobSteps()

    def write(self, uid: int, number: int, step: Step | None) -> int:
        """Add, replace or (None) delete a step."""
        job = self.jobs[uid] = self.of(uid)
        before, old = job.size_bytes, job.steps.get(number)
        if old is not None:
            self._unindex(uid, job, old)
            if step is None or step.order != old.order:
                del job.steps[number]
        if step is not None:
            job.steps[number] = step
            self._index(uid, job, step)
        if not (job.steps or job.signals):
            del self.jobs[uid]
        return job.size_bytes - before

    def write_signal(self, uid: int, signal: Signal) -> int:
        job = self.jobs[uid] = self.of(uid)
        old, job.signals[signal.token] = job.signals.get(signal.token), signal
        more = len(signal.data) + (RECORD_BYTES if old is None else -len(old.data))
        job.size_bytes += more
        return more

    def remove_signal(self, uid: int, token: str) -> int:
        job = self.jobs[uid]
        size_bytes = RECORD_BYTES + len(job.signals.pop(token).data)
        job.size_bytes -= size_bytes
        return -size_bytes

    def remove(self, uid: int) -> int:
        """Delete all steps and signals of a job."""
        if (job := self.jobs.pop(uid, None)) is None:
            return 0
        size_bytes = job.size_bytes
        for step in job.open_steps():
            self._unindex(uid, job, step)
        return -size_bytes

    def copy_of(self, uid: int) -> "StepTable":
        """Return a table with the records of one job, without indexes except `blobs`."""
        job = self.jobs.get(uid)
        if not job:
            return StepTable({})
        return StepTable({uid: JobSteps(job.steps.copy(), job.signals.copy(), blobs=job.blobs.copy())})

    def _index(self, uid: int, job: JobSteps, step: Step) -> None:
        number = step.spec.number
        job.size_bytes += size_of(step)
        if step.outcome is None:
            job.open.add(number)
        elif isinstance(step.outcome.data, Blob):
            job.blobs[number] = step.outcome.data
        if step.needed:
            job.needed_by.setdefault(step.needed, set()).add(number)
        if step.due_at_ms is not None:
            insort(self.timers, (step.due_at_ms, uid, number))

    def _unindex(self, uid: int, job: JobSteps, step: Step) -> None:
        number = step.spec.number
        job.size_bytes -= size_of(step)
        job.open.discard(number)
        job.blobs.pop(number, None)
        if step.needed:
            job.needed_by[step.needed].remove(number)
            if not job.needed_by[step.needed]:
                del job.needed_by[step.needed]
        if step.due_at_ms is not None:
            del self.timers[bisect_left(self.timers, (step.due_at_ms, uid, number))]


def size_of(step: Step) -> int:
    """Return the approximate size of a step in the log."""
    outcome = step.outcome
    spec, data = step.spec, len(step.spec.arguments or "")
    if outcome is not None:
        data += len(outcome.error)
        if isinstance(outcome.data, bytes):
            data += len(outcome.data)
        else:
            data += len(outcome.text)
    return RECORD_BYTES + 4 * (len(spec.needs) + len(spec.unclaimed)) + sum(map(len, spec.uncompared)) + data


def share_parts(spec: JobSpec) -> None:
    """Make a workflow share equal objects, above all its code, with a recent workflow. This halves the memory of a
    waiting job, and does not change any value."""
    known = _newest_specs(getattr(spec.groups[0].work, "function", ""))
    pairs = ((spec.groups[0], known[0].groups[0]), (spec, known[0])) if known else ()
    for own, other in pairs:
        for name in own.__struct_fields__:
            if name != "groups" and (value := getattr(other, name)) and getattr(own, name) == value:
                force_setattr(own, name, value)
    known[:] = [spec]


@lru_cache(maxsize=64)
def _newest_specs(function: str) -> list[JobSpec]:
    return []
