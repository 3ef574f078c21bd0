"""Counts and lists the messages of Celery's queues, which are the unfinished calls with a QUEUE_LABEL."""

from heapq import merge
from itertools import islice

from tiflow.master.views.job_properties import update_sets
from tiflow.rpc.api.apps import ListedMessage, ListMessages, Stage
from tiflow.sched.actions.jobs import end_of_delay
from tiflow.sched.state.calls import Call, Kind, Phase
from tiflow.sched.state.sorted_set import SortedSet
from tiflow.sched.state.state import State
from tiflow.spec.deployed.apps import ID_LABEL, QUEUE_LABEL
from tiflow.spec.model import Millis


class CeleryQueues:
    """An exact index of the jobs that are Celery messages, by app, stage and queue. `JobIndex` maintains it."""

    def __init__(self) -> None:
        #: By app, stage and queue: the time at which each message is due, and its uid. No set is empty.
        self._sets: dict[tuple[str, Stage, str], SortedSet[tuple[Millis, int]]] = {}

    def count(self, job: Call, sign: int) -> None:
        """Add a job if `sign` is 1, or remove it if `sign` is -1. A job that is no message is ignored."""
        queue, stage = _labels_of(job).get(QUEUE_LABEL), stage_of(job)
        if queue is not None and stage is not None:
            key = (app_of(job), stage, queue)
            update_sets(self._sets, [(key, (_due_at_ms(job), job.uid), sign)])

    def first(self, app: str, stage: Stage, queue: str | None, most: int) -> tuple[int, list[int]]:
        """Return the number of messages, and the uids of those that are due first. `queue` None means all queues."""
        if queue is None:
            sets = [messages for key, messages in self._sets.items() if key[:2] == (app, stage)]
        else:
            sets = [self._sets.get((app, stage, queue), SortedSet())]
        uids = [uid for _, uid in islice(merge(*sets), most)]
        return sum(messages.size for messages in sets), uids


def app_of(job: Call) -> str:
    """Return the key of the app whose function a job calls."""
    return job.request.function.partition("/")[0]


def stage_of(job: Call) -> Stage | None:
    """Return Celery's name for a job's stage, such as "active"; None unless it is a single call that may run."""
    if job.kind is not Kind.CALL or job.outcome is not None:
        return None
    if job.lease is not None:
        return "reserved" if job.lease.prefetched else "active"
    if job.stop is not None:
        return None
    return "scheduled" if job.phase is Phase.DELAYED else "queued"


def has_id(job: Call, request: ListMessages) -> bool:
    """Return whether a job is a message with the app, the stage and the Celery id of a request."""
    labels = _labels_of(job)
    if QUEUE_LABEL not in labels or labels.get(ID_LABEL) != request.celery_id:
        return False
    return app_of(job) == request.name and stage_of(job) == request.stage


def listed_message(state: State, job: Call) -> ListedMessage:
    executor, slot_at_ms = "", None
    if job.lease is not None:
        executor = state.executors[job.lease.seat.executor].name
        if not job.lease.prefetched:
            slot_at_ms = job.lease.placed_at_ms
    function = job.request.function.partition("/")[2]
    return ListedMessage(function, _labels_of(job), _due_at_ms(job), executor, slot_at_ms)


def _labels_of(job: Call) -> dict[str, str]:
    overrides = job.request.overrides
    return {} if overrides is None else dict(overrides.values.labels)


def _due_at_ms(job: Call) -> Millis:
    return max(job.submitted_at_ms, end_of_delay(job))
