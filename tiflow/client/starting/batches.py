"""Sends new jobs to the leader in batches. `start` sends a batch of one, and `start_many` sends larger batches.

Each job has its own id and token, which stay the same when a batch is repeated. The masters answer the repeat of a
job from its receipt, so it does not matter which part of a batch a former leader has committed.
"""

import multiprocessing.process
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec

from msgspec import Struct
from msgspec.structs import replace

from tiflow.base import ids
from tiflow.base.counting import has_more_values
from tiflow.client.cluster.services import AnyClient
from tiflow.client.jobs.job import Job
from tiflow.errors import (
    CLASSES,
    AlreadyExists,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from tiflow.python import running
from tiflow.python.pickling.exact_digests import earlier_digests
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api import codec
from tiflow.rpc.api.starts import STARTS_MAX, Start, StartAnswer, StartJobs
from tiflow.spec.names import id_prefix

if TYPE_CHECKING:  # small, plain arguments need no upload
    from tiflow.client.shipping.uploads import Upload

MESSAGE_BYTES_MAX = 512 << 10  #: of a message with several jobs
#: Batches begin with this size, and grow while the leader answers within QUICK_S. They shrink otherwise, so that many
#: callers together neither run into their timeouts nor keep single starts waiting.
FIRST_JOBS, QUICK_S = 32, 0.5

P = ParamSpec("P")


class NewJob(Struct):
    """A job whose arguments are encoded and uploaded."""

    own_id: str  #: "" for a generated id
    name: str  #: the function or the command, with which a generated id begins
    request: Callable[[str, str, int], Start]  #: takes the id, the token and the time
    #: receives each answer, and returns whether `request` must be called and sent again
    on_answer: Callable[[StartAnswer], bool] | None = None
    digested: object = None  #: the value from which `EncodedArguments.digest` was computed


class _Sending(Struct):
    job: NewJob
    position: int
    id: str
    token: str
    request: Start
    digests: list[int] | None = None  #: see `try_next_digest`

    def try_next_digest(self) -> bool:
        """After AlreadyExists, give the request another digest that a stored job may have for the same
        arguments. Return False if none is left. The original digest comes last, so the caller sees its refusal."""
        if self.job.digested is None:
            return False
        request: Any = self.request
        if self.digests is None:
            self.digests = [request.arguments.digest, *earlier_digests(self.job.digested, request.arguments.digest)]
        if not self.digests:
            return False
        self.request = replace(request, arguments=replace(request.arguments, digest=self.digests.pop()))
        return True


class StartBatch:
    """Collects jobs, and sends them. After `send` has succeeded, it can collect further jobs.

    Attributes:
        waiting: The jobs for the next `send`.
        uploads: The cluster keeps their data until the next `send` has ended, or until `release`.
        started: The jobs that exist, by their position among all jobs of this object.
        uncertain: Likewise, the ids of the jobs that may exist.
    """

    def __init__(self, client: AnyClient) -> None:
        if client.services.starts is None:
            raise FailedPrecondition("starting a function by its name is not available in eager mode; import it")
        self.client = client
        self.streams = client.services.starts
        self.waiting: list[NewJob] = []
        self.uploads: list[Upload] = []
        self.started: dict[int, Job[Any]] = {}
        self.uncertain: dict[int, str] = {}
        self._is_repeat = False  #: whether an attempt of this `send` may have had an effect, but had no answer

    def send(self) -> None:
        """Start the waiting jobs. Raises the first refusal, and the errors of `MasterChannel.call`."""
        jobs, self.waiting = self.waiting, []
        self._is_repeat = False
        client = self.client
        left: list[_Sending] = []
        now_ms = client.services.clock.now_ms()
        with ids.SubmissionTokens(len(jobs)) as tokens:
            for job, token in zip(jobs, tokens, strict=True):
                id = job.own_id or ids.new_id(id_prefix(job.name), client.services.rng, now_ms)
                position = len(self.started) + len(left)
                left.append(_Sending(job, position, id, token, job.request(id, token, now_ms)))
            while left:
                count = len(left)
                while count > 1 and _is_too_large(left[:count]):
                    count //= 2
                left[:count] = self._send_message(left[:count], now_ms)
        if self.uploads:
            self.release()

    def release(self) -> None:
        while self.uploads:
            self.uploads.pop().close()

    def _send_message(self, sent: list[_Sending], at_ms: int) -> list[_Sending]:
        """Record the answers to one message, and return the jobs that must be sent again."""
        again, refusal = [], None
        for one, answer in zip(sent, self._ask(sent), strict=True):
            job = one.job
            if answer.refusal is None:
                self.started[one.position] = Job(self.client, answer.id, answer.uid, answer.is_new)
            if answer.refusal is None or not self._is_repeat:  # a refusal says nothing about an earlier attempt
                del self.uncertain[one.position]

            is_taken = answer.refusal is not None and answer.refusal.kind == AlreadyExists.__name__
            if (job.on_answer is not None and job.on_answer(answer)) or (is_taken and one.try_next_digest()):
                again.append(one)
            elif is_taken and not job.own_id:
                one.id = ids.new_id(id_prefix(job.name), self.client.services.rng, at_ms)
                again.append(one)
            elif refusal is None:
                refusal = answer.refusal
        if refusal is not None:
            raise CLASSES.get(refusal.kind, Internal)(refusal.text)
        for one in again:
            if one.digests is None:
                one.request = one.job.request(one.id, one.token, at_ms)
        return again

    def _ask(self, sent: list[_Sending]) -> tuple[StartAnswer, ...]:
        requests = []
        for one in sent:
            requests.append(one.request)
            self.uncertain[one.position] = one.id
        try:
            return self.streams.start(StartJobs(tuple(requests)), self._note_repeat)
        except (Unavailable, OutcomeUnknown, InvalidArgument, PermissionDenied, Unauthenticated) as error:
            if isinstance(error, Unavailable | OutcomeUnknown) and len(sent) == 1:
                error.job_id = sent[0].id
            if not (isinstance(error, OutcomeUnknown) or self._is_repeat):
                self.uncertain.clear()
            raise

    def _note_repeat(self) -> None:
        self._is_repeat = True


def check_imported() -> None:
    """Raise RuntimeError in a child or worker process that is importing the user's script or module.

    A module that submits jobs when it is imported would otherwise submit them again in each of these processes.
    """
    child = getattr(multiprocessing.process.current_process(), "_inheriting", False)
    if child or running.is_imported_code():
        by = "a process that multiprocessing has started" if child else "a worker"
        raise RuntimeError(
            f"{by} imports this module, which submits jobs when it is imported, so it would submit them again and "
            'again; move the submission below `if __name__ == "__main__":`'
        )


def _is_too_large(jobs: list[_Sending]) -> bool:
    data = codec.encode_request(StartJobs(tuple(one.request for one in jobs)))
    return len(data) > MESSAGE_BYTES_MAX or has_more_values(data)


def start_one(
    client: AnyClient, add: Callable[Concatenate[StartBatch, P], None], /, *args: P.args, **kwargs: P.kwargs
) -> Job[Any]:
    """Start the job that `add` adds to a batch."""
    batch = StartBatch(client)
    try:
        add(batch, *args, **kwargs)
        batch.send()
    except BaseException:
        batch.release()
        raise
    return batch.started[0]


def start_many(
    client: AnyClient, add: Callable[[StartBatch, tuple[Any, ...]], None], rows: Iterable[tuple[Any, ...]]
) -> list[Job[Any]]:
    """Start a job for each row of arguments, which `add` adds to a batch. See `Task.start_many`."""
    refuse_in_workflow()
    batch = StartBatch(client)
    try:
        _send_rows(batch, add, rows)
    except BaseException as error:
        batch.release()
        from tiflow.python.many import raise_partly_started  # only a start that fails needs it

        raise_partly_started(error, batch.started, batch.uncertain)
        raise
    return [batch.started[position] for position in range(len(batch.started))]


def _send_rows(
    batch: StartBatch, add: Callable[[StartBatch, tuple[Any, ...]], None], rows: Iterable[tuple[Any, ...]]
) -> None:
    sizer = BatchSizer()
    try:
        for row in rows:
            add(batch, row)
            if sizer.is_due(len(batch.waiting)):
                sizer.send(batch.send)
    except Exception:
        batch.send()  # as in a loop, the items before an invalid item start, wherever the batch happens to end
        raise
    batch.send()


class BatchSizer:
    """Decides when the jobs that a caller has collected are sent. See `FIRST_JOBS`."""

    def __init__(self) -> None:
        self._size = FIRST_JOBS
        self._answered_s = time.monotonic()

    def is_due(self, count: int) -> bool:
        is_slow = time.monotonic() - self._answered_s >= QUICK_S  # a generator may take hours to fill a batch
        return count >= self._size or is_slow

    def send(self, send: Callable[[], None]) -> None:
        """Call `send`, and derive the size of the next batch from its duration."""
        began_s = time.monotonic()
        send()
        self._answered_s = time.monotonic()
        if self._answered_s - began_s < QUICK_S:
            self._size = min(2 * self._size, STARTS_MAX)
        else:
            self._size = max(self._size // 2, 1)
