"""The threads that connect the jobs of a queue to the cluster. Their number does not depend on the number of jobs.

The network thread opens the jobs, and runs the `Conversation` over one stream. It runs no code of the user, so a slow
callback cannot cost the client its session. It ends only the futures that have a plain result and no callback. The
result thread ends the other futures, and further threads fetch large results as needed.
"""

import logging
import math
import queue as standard_queue
import re
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from tiflow.base.threads import OnDemandThreads, OwnThread
from tiflow.client.cluster.large_results import StoredResult
from tiflow.client.cluster.services import AnyClient
from tiflow.client.futures.conversation import LATER_S, Conversation, Received
from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.job import CallsJob
from tiflow.client.futures.large_results import LargeResults
from tiflow.client.futures.output import ShownOutput
from tiflow.client.starting import new_jobs
from tiflow.client.starting.encoding import usable_slots
from tiflow.errors import CallCanceled, OutcomeUnknown, ResourceExhausted, TiflowError, Unauthenticated, Unavailable
from tiflow.rpc.api import codec
from tiflow.rpc.api.call_streams import OPEN_JOBS_MAX, CallsNews, OpenCalls, SubmitCalls
from tiflow.rpc.api.jobs import GetJob
from tiflow.rpc.api.request import outcome_unknown
from tiflow.rpc.duplex import Duplex
from tiflow.rpc.own_task import own_task
from tiflow.rpc.request_timeouts import Wait
from tiflow.rpc.status import CallError, from_rpc_error, is_ours, no_answer
from tiflow.rpc.to_masters import ATTEMPT_S_MAX
from tiflow.spec.model import Python
from tiflow.spec.options import parsed

RETRY_S = 0.1
SILENT_S = 10.0  #: time without a reply after which a notebook says that no master answers
EXPLAIN_S = 2.0  #: interval at which one job is asked why its calls wait
REASON_S_MAX = 1.0  #: time limit for that question
CANCEL_S_MAX = 10.0  #: time that `Future.cancel` waits for the leader
NAME_CHARS_MAX = 40

_address_of = attrgetter("address")
_decode = msgpack.Decoder(CallsNews).decode


class Link:
    """Serves the jobs of a queue until that queue is closed and has no calls or jobs left, or until `stop`.

    `queue` is the `SubmitQueue`, and `ttl_s` is the timeout of the client's session.
    """

    def __init__(self, client: AnyClient, queue: Any, lock: Any, ttl_s: float) -> None:
        self.jobs: dict[CallsJob, None] = {}  #: the jobs whose futures have not all ended, oldest first
        self.stopped = threading.Event()  #: set once the link stops accepting jobs and making requests
        self.ended = threading.Event()  #: set once the remaining output has been printed as well
        self.receivers: set[int] = set()  #: the ids of the threads that must keep running for results to arrive
        self._output = ShownOutput(client.services.executors)
        self.conversation = Conversation(ttl_s, self._output.reader, self.wake)
        self.large_results = LargeResults(client, queue, lock, self.receivers, self._end_if_read)
        self._client, self._masters = client, client.services.masters
        self._queue, self._lock, self._ttl_s = queue, lock, ttl_s
        self._for_calls = Wait(is_wanted=lambda: not queue.is_drained())
        self._news = threading.Condition(lock)  #: notified for the threads that wait for a cancellation
        self._cancellers = 0
        self._received: standard_queue.SimpleQueue[Callable[[], None] | None] = standard_queue.SimpleQueue()
        self._explainer = OnDemandThreads("tiflow-calls", 1)
        self._waker, self._woken = socket.socketpair()
        self._is_woken = False

        self._unopened: deque[CallsJob] = deque()

        # Only the network thread uses these.
        self._open_at_s = 0.0  #: when a quota may have room for another job
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._stream: Duplex | None = None
        self._address = ""
        self._failed: tuple[str, CallError] | None = None  #: how the previous stream has broken
        self._has_reply = False  #: whether a message other than the first one was answered in this stream
        self._reply_by_s = math.inf
        self._answered_s = self._explain_at_s = time.monotonic()

        _start(self._deliver_all)
        _start(self._converse)

    # ---- the caller must hold the lock for these methods, and for the constructor

    def add(self, job: CallsJob) -> None:
        if not self.jobs:
            self._answered_s = time.monotonic()
        self.jobs[job] = None
        self._unopened.append(job)
        self.wake()

    def wake(self) -> None:
        """Let the network thread look for something to send."""
        if not self._is_woken:
            self._waker.send(b"!")
            self._is_woken = True

    def wake_all(self) -> None:
        """Let the network thread look at all jobs and at the queue again."""
        if self._queue.is_drained() and not self.jobs:
            self.stopped.set()
        for job in self.jobs:
            if job.is_aborted or not job.has_calls():
                self.conversation.send_soon(job)
        self.wake()

    # ---- for any thread

    def is_silent(self) -> bool:
        return bool(self.jobs) and time.monotonic() - self._answered_s > SILENT_S

    def cancel_waiting(self, futures: Sequence[CallFuture]) -> None:
        """Ask the leader to cancel the sent calls that have not started, and wait for its word."""
        undecided, until_s = list(futures), time.monotonic() + CANCEL_S_MAX
        with self._lock:
            for future in futures:
                if not _is_decided(future):
                    future.job.cancel(future, force=False)
            self._cancellers += 1
            try:
                while undecided and (left_s := until_s - time.monotonic()) > 0:
                    if _is_decided(undecided[-1]):
                        undecided.pop()
                    else:
                        self._news.wait(min(left_s, RETRY_S))
            finally:
                self._cancellers -= 1
        for future in futures:
            if future.is_canceled_by_leader:
                self._queue.finish(future, None)  # this may be the result thread, in the callback of another future
                with suppress(CancelledError, TimeoutError):
                    Future.exception(future, CANCEL_S_MAX)  # or that thread may be just ending the future
            elif not _is_decided(future):
                error = CallCanceled("the call is stopped, but may have started: the masters do not answer")
                self._queue.finish(future, error)

    def stop(self) -> None:
        """End all threads. A job that the masters still have fails when the client's session expires."""
        with self._lock:
            self.stopped.set()
            self.wake()
            jobs = list(self.jobs)
        self._output.stop(read_rest=False)
        for job in jobs:
            self._end(job, CallCanceled("the calls were canceled"))

    def _end(self, job: CallsJob, error: Exception) -> None:
        """Stop serving a job. Its calls that are not done end with `error`."""
        with self._lock:
            job.last_error = job.last_error or error
            self.conversation.abandon(job)
        self._queue.fail(job, error)
        job.created.set()
        self.large_results.end(job)
        with self._lock:
            self.jobs.pop(job, None)
            if self._queue.is_drained() and not self.jobs:
                self.stopped.set()
                self.wake()

    def _end_if_read(self, job: CallsJob) -> None:
        if job.last_error is not None and not self.large_results.is_fetching(job):
            self._end(job, job.last_error)

    # ---- the result thread

    def _deliver_all(self) -> None:
        self.receivers.add(threading.get_ident())
        while (deliver := self._received.get()) is not None:
            deliver()
            del deliver  # it would keep its futures and their results alive while this thread waits
        self.receivers.discard(threading.get_ident())  # a later thread may get the same id
        self._output.stop(read_rest=True)
        self.ended.set()

    def _deliver(self, received: Received) -> None:
        for futures, error in received.refusals:
            self._queue.finish_all(futures, error)
        for future, outcome in received.arrivals:
            if outcome is not None and type(outcome.data) is StoredResult:
                with self._lock:
                    self._queue.release(future)
                    self.large_results.fetch(outcome, future)
            else:
                self._queue.finish(future, outcome)
        for job in received.ended:
            self._end_if_read(job)

    # ---- the network thread

    def _converse(self) -> None:
        while not self.stopped.is_set():
            try:
                self._step()
            except CallError as failure:
                if not is_ours(failure):  # otherwise the master works, and should be tried again first
                    self._failed = self._address, failure
                error = from_rpc_error(failure, write=True)
                if isinstance(error, OutcomeUnknown):
                    error = outcome_unknown(error, SubmitCalls.if_unanswered)
                self._recover(error, may_pass=isinstance(error, Unavailable | OutcomeUnknown | Unauthenticated))
            except TiflowError as error:
                self._recover(error, may_pass=isinstance(error, Unavailable | OutcomeUnknown))
            except Exception as bug:  # the futures raise it
                logging.getLogger(__name__).exception("the connection for submitted calls has failed")
                self._recover(bug, may_pass=False)
        self._disconnect()
        with self._lock:
            self._is_woken = True
            for resource in (self._selector, self._waker, self._woken):
                resource.close()
        self._received.put(None)

    def _recover(self, error: Exception, *, may_pass: bool) -> None:
        """Prepare for a new stream. All jobs fail if that cannot help, or if new streams keep failing."""
        has_worked = self._has_reply
        self._disconnect()
        is_overdue = time.monotonic() - self._answered_s > self._ttl_s + self._masters.timeout_s
        if not may_pass or (is_overdue and not has_worked):
            if isinstance(error, Unavailable):  # it would promise that none of the calls has run
                error = outcome_unknown(error, SubmitCalls.if_unanswered)
            with self._lock:
                self.conversation.drop_unanswered()
                self._give_up(list(self.conversation.jobs.values()), error)
        if not has_worked:
            self.stopped.wait(RETRY_S)

    def _give_up(self, jobs: Iterable[CallsJob], error: Exception) -> None:
        """Let the result thread end jobs. The caller holds the lock."""
        for job in jobs:
            self.conversation.abandon(job)
            self._received.put(partial(self._end, job, error))

    def _step(self) -> None:
        """Send what is due, and then wait for the next thing to do. Raises CallError and TiflowError."""
        conversation, now_s = self.conversation, time.monotonic()
        stream = self._stream
        if stream is not None and conversation.unanswered is None and not self._is_wanted(stream):
            self._disconnect()
            stream = None
        if stream is None and conversation.jobs:
            stream = self._connect()

        due_s, message = math.inf, None
        with self._lock:
            self._is_woken = False
            if stream is not None:
                message = conversation.next_message(now_s, is_drained=self._queue.is_drained())
                due_s = min(conversation.due_s(), self._reply_by_s, self._explain_at_s)
        if stream is not None and message is not None:
            if stream.messages_left <= 0:
                self._greet_again(stream)
            self._send(stream, message)
        if self._unopened and len(conversation.jobs) < OPEN_JOBS_MAX:
            due_s = min(due_s, self._open_at_s)
            if now_s >= self._open_at_s:
                self._open_next()
        if self.stopped.is_set():
            return
        while self._wait(stream, due_s) and conversation.jobs and not (self._is_woken or self._unopened):
            due_s = min(conversation.due_s(), self._reply_by_s, self._explain_at_s)
            if due_s <= time.monotonic():
                return

    def _is_wanted(self, stream: Duplex) -> bool:
        """A stream moves to the leader once the client has found it, and to a new connection if the server asks."""
        return bool(self.conversation.jobs) and not stream.is_draining and self._address == self._masters.preferred

    def _wait(self, stream: Duplex | None, until_s: float) -> bool:
        """Wait for a message, a call of `wake`, or the given time. Return whether the stream was read."""
        is_readable = stream is not None and (bool(stream.messages) or stream.has_ended)
        if not is_readable:
            wait_s = None if until_s == math.inf else until_s - time.monotonic()
            for key, _ in self._selector.select(wait_s):
                if key.fileobj is self._woken:
                    self._woken.recv(1_024)
                else:
                    is_readable = True
        if stream is None:
            return False
        now_s = time.monotonic()
        if is_readable:
            data = stream.receive(0)
            if data is not None:
                self._take(_decode(data), now_s)
        elif now_s >= self._reply_by_s:
            raise no_answer()
        if now_s >= self._explain_at_s:
            self._explain(now_s)
        return is_readable and not stream.is_draining

    def _connect(self) -> Duplex:
        with self._lock:
            hello = self.conversation.hello()
        failed, self._failed = self._failed, None
        began_s = time.monotonic()
        stream, self._address, news = self._masters.open_duplex(
            hello, stop=self.stopped, wait=self._for_calls, failed=failed
        )
        self._answered_s += time.monotonic() - began_s  # `_recover` must not count an outage
        self._stream = stream
        self._selector.register(stream.socket, selectors.EVENT_READ)
        self._take(news, time.monotonic(), is_hello=True)
        if self.conversation.unanswered is not None:
            self._send(stream, self.conversation.unanswered)
        elif stream.messages_left < math.inf:  # until the next message, the master counts this stream as an upload
            with self._lock:
                self.conversation.renew_now()
        return stream

    def _greet_again(self, stream: Duplex) -> None:
        """Begin a new call on the connection of a stream, because the master reads no more of the present call."""
        with self._lock:
            hello = self.conversation.hello()
        stream.send(codec.encode(hello), ATTEMPT_S_MAX)
        data = stream.receive(ATTEMPT_S_MAX)
        if data is None:
            raise no_answer()
        self._take(_decode(data), time.monotonic(), is_hello=True)

    def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        self._has_reply, self._reply_by_s = False, math.inf
        if stream is not None:
            self._selector.unregister(stream.socket)
            stream.close()

    def _send(self, stream: Duplex, message: SubmitCalls) -> None:
        """Send the unanswered message."""
        for job, part in self.conversation.sent_parts:
            template = part.calls[0].template
            job.sent_s = time.monotonic()
            job.has_packages |= template.task_spec.packages is not None
            if template.shows_output and template.name != job.shown_name:
                job.shown_name = template.name
                self._output.add_calls(job.uid, part.position, template.name)
        if self._client.services.is_on_executor:
            message = replace(message, waiter=own_task())
        stream.send(codec.encode(message), ATTEMPT_S_MAX)
        self._reply_by_s = time.monotonic() + ATTEMPT_S_MAX

    def _take(self, news: CallsNews, now_s: float, *, is_hello: bool = False) -> None:
        with self._lock:
            received = self.conversation.take(news, now_s, is_hello=is_hello)
            if self._cancellers:
                self._news.notify_all()
        if self._output.is_shown:  # first, because the end of the last job also ends the output
            for of_job in news.jobs:
                self._output.read_from((*of_job.executors, *map(_address_of, of_job.rows)), of_job.uid)
        if received.arrivals:
            received.arrivals = self._queue.finish_plain(received.arrivals)
        if received.arrivals or received.refusals or received.ended:
            self._received.put(partial(self._deliver, received))
        if news.answers is not None and not is_hello:
            self._has_reply, self._answered_s, self._reply_by_s = True, now_s, math.inf
            self._masters.count_call()

    # ---- opening jobs

    def _open_next(self) -> None:
        job = self._unopened[0]
        failure: Exception
        try:
            if job.is_aborted:
                raise CallCanceled(f"job {job.id} was canceled")
            self._open(job)
        except ResourceExhausted as error:
            if self._waits_for_quota(job):
                return
            failed, failure = [job], error
        except (Unavailable, OutcomeUnknown) as error:  # the other new jobs would fail one after another
            failed, failure = list(self._unopened), error
        except Exception as error:  # noqa: BLE001  the futures raise it
            failed, failure = [job], error
        else:
            self._unopened.popleft()
            return
        with self._lock:
            for _ in failed:
                self._unopened.popleft()
            self._give_up(failed, failure)

    def _open(self, job: CallsJob) -> None:
        call, conversation = job.first_call, self.conversation
        assert call is not None
        with self._lock:
            task = conversation.parts.template_of(call).task_spec
        own = msgpack.decode(call.options) if call.options else {}
        selectors = task.selectors + (parsed(own, "selectors") if "selectors" in own else ())
        if isinstance(task.work, Python):
            usable_slots(self._masters, selectors, self.stopped, self._for_calls)  # refuses other versions of Python
        task = replace(task, secrets={}, limits=())  # a missing secret or limit fails only the calls that need it
        spec = replace(job.group.spec, task=task, open=False)
        spec = replace(spec, labels=spec.labels | own.get("labels", {}))  # lists can find only jobs, and not calls

        def request(id: str, token: str, at_ms: int) -> OpenCalls:
            ttl_ms = round(self._ttl_s * 1_000)
            return OpenCalls(replace(spec, id=id), conversation.client, ttl_ms, token, at_ms, own_task())

        opened = new_jobs.submit(
            self._client, job.id, request, _identifier(job.group.name), self.stopped, self._for_calls
        )
        self._answered_s = time.monotonic()
        with self._lock:
            job.id, job.uid, job.first_call, job.refused_s = opened.id, opened.uid, None, math.inf
            conversation.add(job)
        job.created.set()

    def _waits_for_quota(self, job: CallsJob) -> bool:
        """Let the jobs without calls end, because they count toward the quota of their project."""
        now_s = time.monotonic()
        with self._lock:
            has_waited = job.refused_s < math.inf
            if not ((has_waited or self.conversation.jobs) and self.conversation.waits_for_room(job, now_s)):
                return False
            for other in self.conversation.jobs.values():
                if not other.has_calls():
                    other.accepts_calls = False
            self.wake_all()
        self._open_at_s = now_s + LATER_S
        return True

    # ---- why calls wait

    def _explain(self, now_s: float) -> None:
        """Show what executors build for a job, or why none of its calls has started. The jobs take turns."""
        self._explain_at_s = now_s + min(EXPLAIN_S, self._ttl_s / 4)
        if not self._output.is_shown:
            return
        with self._lock:
            for job in sorted(self.conversation.jobs.values(), key=lambda job: job.explained_s):
                is_quiet = now_s >= job.sent_s + self._ttl_s / 4
                is_stuck = is_quiet and not any(future.is_started for future in job.sent.values())
                if job.sent and (is_stuck or job.has_packages):
                    job.explained_s = now_s
                    self._explainer.run(partial(self._show_why_calls_wait, job, is_stuck))
                    return

    def _show_why_calls_wait(self, job: CallsJob, is_stuck: bool) -> None:
        with suppress(TiflowError):
            info = self._masters.call(GetJob(job.id, uid=job.uid), timeout_s=REASON_S_MAX, stop=self.stopped)
            lines = list(info.preparing)
            if is_stuck:
                lines += [f"calls wait: {reason}" for reason in info.waiting[:1]]
            self._output.show_preparations(lines, job.shown_reasons)


def _is_decided(future: CallFuture) -> bool:
    return future.is_claimed or future.is_answered or (future.is_started and not future.is_canceling)


def _identifier(name: str) -> str:
    """Return the name of a function as the beginning of a job id. A long name is cut after a whole word."""
    identifier = re.sub(r"[^A-Za-z0-9_]", "", name).lstrip("_")
    if len(identifier) <= NAME_CHARS_MAX:
        return identifier or "call"
    whole_words, _, _ = identifier[: NAME_CHARS_MAX + 1].rpartition("_")
    return whole_words or identifier[:NAME_CHARS_MAX]


def _start(work: Callable[[], None]) -> None:
    OwnThread(target=work, name="tiflow-calls", daemon=True).start()
