"""Starts jobs over streams that stay open. A stream also brings the result of the job that it has started last.

A thread takes a stream for itself, and reads and writes it directly. No other thread is involved, so `start` works in
forked children and with gevent.

The leader answers the first start of a script's function with the name of its template. Later starts of the same
function send only that name, the arguments and the caller's options, like a call of a deployed function.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct, msgpack

from tiflow.base.startup import if_imported
from tiflow.base.systems import after_fork
from tiflow.errors import Unavailable
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api import codec
from tiflow.rpc.api.starts import StartAnswer, StartJobs, StartNews
from tiflow.rpc.channel import IDLE_S_MAX
from tiflow.rpc.duplex import Duplex
from tiflow.rpc.status import CallError, no_answer
from tiflow.rpc.to_masters import ATTEMPT_S_MAX, FIRST_ATTEMPT_S_MAX, MasterChannel
from tiflow.views.records import JobUpdate

IDLE_MAX = 64  #: streams that are kept for later starts
#: Starts that a process sends at the same time. A busy leader accepts new streams so slowly that a larger crowd would
#: time out, and one process must not take all the streams that the leader keeps open for its token.
PERMITS = 32
TEMPLATES_MAX = 256
#: After this many starts without a wait for a result, the process stops asking for the ends of its jobs. The leader
#: can then commit them together with later starts.
UNREAD_MAX = 3
ROUTE_S = 0.5  #: interval at which the files with the token and the certificates are checked for changes
#: The result in a stream is used only if the program asks for it this soon after the start. Later, another process
#: may have deleted the job, which only the leader knows.
RESULT_S_MAX = 0.1

_decode = msgpack.Decoder(StartNews).decode


class _Idle(Struct, gc=False):
    stream: Duplex
    route: object  #: the channel and the credentials; a stream is reused only while they are the same
    used_s: float


class _Permits:
    """A semaphore that serves its waiters in order, and survives a fork.

    A thread takes its permit from `free`, and returns it there. It calls a method only if it or another thread waits.
    """

    def __init__(self) -> None:
        self._reset()
        after_fork(self._reset)  # the threads that had the permits do not exist in the child

    def _reset(self) -> None:
        self.free = [None] * PERMITS
        self.waiters: deque[threading.Lock] = deque()
        self.moved_s = -math.inf  #: when a start last succeeded

    def wait(self, timeout_s: float) -> float:
        """Wait for a permit for as long as earlier starts succeed. Return the seconds since the last success.

        Raises Unavailable if no start has succeeded for `timeout_s`.
        """
        if _locks_block_all_greenlets():
            return 0.0  # this adds a permit, so such a process has no limit
        began_s = time.monotonic()
        waiter = threading.Lock()
        waiter.acquire()
        self.waiters.append(waiter)
        try:
            with suppress(IndexError):  # a permit may have been returned in the meantime
                self.free.pop()
                self.pass_on()
            left_s = timeout_s
            while not waiter.acquire(timeout=-1 if left_s == math.inf else left_s):
                left_s = max(began_s, self.moved_s) + timeout_s - time.monotonic()
                if left_s <= 0:
                    raise Unavailable(
                        f"the job was not started: for {timeout_s:g}s, the masters have answered none of the "
                        "earlier starts of this process; check `tiflow status`"
                    )
        except BaseException:
            try:
                self.waiters.remove(waiter)
            except ValueError:  # it has just received a permit
                self.pass_on()
            raise
        return time.monotonic() - max(began_s, self.moved_s)

    def pass_on(self) -> None:
        try:
            self.waiters.popleft().release()
        except IndexError:
            self.free.append(None)


def _locks_block_all_greenlets() -> bool:
    """Whether gevent has patched the sockets but not the threads, as `patch_all(thread=False)` does."""
    is_patched = if_imported("gevent.monkey", "is_module_patched")
    return is_patched is not None and is_patched("socket") and not is_patched("threading")


class StartStreams:
    """Thread-safe without a lock, which another thread could be holding during a fork.

    Args:
        is_on_executor: Whether this process runs tasks, each of which has a token of its own.

    Attributes:
        templates: The name of each template that the leader has stored, and the uploads that keep its code there.
    """

    def __init__(self, masters: MasterChannel, *, is_on_executor: bool) -> None:
        self.templates: dict[Hashable, tuple[str, Sequence[Any]]] = {}
        self._masters = masters
        self._permits = _Permits()
        self._unread = 0  #: the starts since the last call of `result`
        #: by the uid of the job whose end a stream will report, or else by a negative number; oldest first
        self._idle: dict[int, _Idle] = {}
        self._route_s = 0.0 if is_on_executor else ROUTE_S
        self._known_route: tuple[str, object, float] = "", None, 0.0  #: with its address, and until when it counts

    def template_name(self, key: Hashable) -> str:
        """Return the name of a template, or "" if the caller must send the whole job."""
        name, code = self.templates.get(key, ("", ()))
        if any(upload.is_lost() for upload in code):
            return ""
        return name

    def remember(self, key: Hashable, name: str, code: Sequence[Any] = ()) -> None:
        if len(self.templates) >= TEMPLATES_MAX:
            self.templates.clear()
        self.templates[key] = name, code

    def start(self, message: StartJobs, on_repeat: Callable[[], None]) -> tuple[StartAnswer, ...]:
        """Send a batch, and return its answers. See `MasterChannel.open_duplex` for `on_repeat` and the errors."""
        refuse_in_workflow()
        masters, permits, waited_s = self._masters, self._permits, 0.0
        if masters.outage is not None:
            masters.refuse_in_outage()
        try:
            permits.free.pop()
        except IndexError:
            waited_s = permits.wait(masters.patience.limit_s(time.monotonic(), masters.timeout_s))
        try:
            if masters.outage is not None:
                masters.refuse_in_outage()
            now_s = time.monotonic()
            address, route, until_s = self._known_route
            if address != masters.preferred or now_s >= until_s:
                address = masters.preferred
                route = self._find_route(address)

            self._unread += 1
            idle, stream, failed = self._take_idle(route, now_s), None, None
            if idle is not None:
                stream, sent = idle.stream, message
                if self._unread > UNREAD_MAX:
                    sent = StartJobs(message.starts, ignores_end=True)
                try:
                    reply = self._ask(stream, codec.encode_request(sent))
                except CallError as error:
                    stream, failed = None, (address, error)
                    waited_s += time.monotonic() - now_s
            if stream is None:
                stream, address, reply = masters.open_duplex(
                    message, failed=failed, waited_s=waited_s, on_repeat=on_repeat
                )
                route = self._find_route(address)

            permits.moved_s = masters.answered_s = now_s = time.monotonic()
            key = reply.answers[0].uid if reply.reports_end else -id(stream)
            self._keep(key, _Idle(stream, route, now_s))
        finally:
            if permits.waiters:
                permits.pass_on()
            else:
                permits.free.append(None)
        return reply.answers

    def _find_route(self, address: str) -> object:
        route = self._masters.channel(address), self._masters.metadata(address)
        self._known_route = address, route, time.monotonic() + self._route_s
        return route

    def _ask(self, stream: Duplex, message: bytes) -> StartNews:
        masters = self._masters
        limit_s = min(masters.timeout_s, FIRST_ATTEMPT_S_MAX if len(masters.addresses) > 1 else ATTEMPT_S_MAX)
        stream.send(message, limit_s)
        while (data := stream.receive(limit_s)) is not None:
            news = _decode(data)
            if news.answers:  # otherwise it is the end of the previous job
                masters.outage = None
                masters.count_call()
                return news
        stream.close()
        raise no_answer()

    def result(self, uid: int, timeout_s: float) -> bytes | JobUpdate | None:
        """Wait for the encoded result of a job that was just started, or for the place of a large result. Return None
        if the caller must ask for it."""
        self._unread = 0
        idle = self._idle.pop(uid, None)
        if idle is None:
            return None
        stream, value = idle.stream, None
        try:
            data = None
            if time.monotonic() < idle.used_s + RESULT_S_MAX:
                data = stream.receive(timeout_s)
        except CallError:
            return None
        if data is not None:
            news = _decode(data)
            value = news.update or news.value
        self._keep(-id(stream), idle)
        return value

    def forget(self, uid: int) -> None:
        """Make sure that `result` asks the leader, because the job is about to be deleted or retried."""
        idle = self._idle.pop(uid, None)
        if idle is not None:
            self._keep(-id(idle.stream), idle)

    def forget_all(self) -> None:
        """Like `forget`, for a change of jobs whose uids are not known."""
        for uid in list(self._idle):
            self.forget(uid)

    def close(self) -> None:
        self.templates.clear()
        with suppress(KeyError):
            while True:
                self._idle.popitem()[1].stream.close()

    def _take_idle(self, route: object, now_s: float) -> _Idle | None:
        while self._idle:
            try:
                idle = self._idle.popitem()[1]
                if idle.route == route and now_s < idle.used_s + IDLE_S_MAX and idle.stream.is_reusable():
                    return idle
                idle.stream.close()
            except KeyError:  # another thread was faster
                break
        return None

    def _keep(self, key: int, idle: _Idle) -> None:
        self._idle[key] = idle
        if len(self._idle) > IDLE_MAX:
            for old_key in list(self._idle)[:-IDLE_MAX]:
                self._idle.pop(old_key, None)  # its socket is closed when the stream is freed
