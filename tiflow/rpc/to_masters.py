"""Calls from a client to the masters, with retries until one of them answers.

The masters recognize a repeated request, so a call with an unknown outcome is repeated. A master that
is not the leader returns the leader's address (NotLeader), which is tried next. A follower can also forward calls to
the leader. Forwarding takes time, so a client that makes many calls looks for the leader in the background.
`request_timeouts` decides how long a call is repeated. Threads and event loops share this code; see `pending`.
"""

import logging
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from tiflow.base.addresses import DEFAULT_ADDRESS, is_local_address
from tiflow.base.threads import OwnThread
from tiflow.errors import (
    FailedPrecondition,
    InvalidArgument,
    NoSpace,
    NotLeader,
    OutcomeUnknown,
    Throttled,
    TiflowError,
    Unauthenticated,
    Unavailable,
)
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api import codec
from tiflow.rpc.api.request import QUIET_S_MAX, Request, outcome_unknown
from tiflow.rpc.api.starts import StartJobs
from tiflow.rpc.channel import Channel
from tiflow.rpc.duplex import Duplex
from tiflow.rpc.leader_search import Backoff, LeaderSearch
from tiflow.rpc.metadata import AUTHORIZATION, PROJECT, RENEWS, STALE, USER, own_name
from tiflow.rpc.outage_probes import Outage, keep_probing
from tiflow.rpc.pending import FirstConnection, Items, Pause, Replies, Waiting, blocking, each, finish
from tiflow.rpc.request_timeouts import Patience, Wait
from tiflow.rpc.status import (
    CallError,
    Interrupted,
    StatusCode,
    from_rpc_error,
    is_hang_up,
    is_of_same_release,
    is_ours,
    is_sign_of_outage,
    is_timeout,
    no_answer,
)
from tiflow.security.tls import Tls, shown_authorities, trust_by_fingerprint
from tiflow.security.tokens import ClientToken

Reply = TypeVar("Reply")

TIMEOUT_S = 15.0  #: must outlast a restart of a single master, which may take ten seconds
ATTEMPT_S_MAX = 5.0  #: time limit per attempt, so that a silent host leaves time for others
FIRST_ATTEMPT_S_MAX = 2.0  #: time limit per attempt while some masters have not been tried yet
#: A stream may be dead, so a thread reopens it after STREAM_S_MAX. An event loop may have thousands of streams. It
#: waits that long for the first message, and then reopens only a stream that is silent for SILENT_S_MAX.
STREAM_S_MAX, SILENT_S_MAX = 10.0, QUIET_S_MAX + 5.0
SLOW_BYTES_PER_S = 64 << 10  #: an attempt also gets the time that its request needs on an uplink this slow
SLOW_S = 2.0  #: time after which the user is told why a call is waiting
LATE_S = 2.0  #: calls that were under way when an outage began may still be answered for this long
BREAKS_MAX = 2
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.05, 0.5  #: the sum of the pauses in one round of attempts
#: minimum number of calls, and minimum time, between two searches for the leader
LEADER_SEARCH_CALLS, LEADER_SEARCH_S = 4, 5.0
#: A stream pauses up to this much longer for each stream of its process, so that a crowd of followers keeps neither
#: that process nor the masters busy during an election.
SPREAD_S, SPREAD_S_MAX = 0.002, 4.0

_streams: set[object] = set()


class MasterChannel:
    """A channel to the masters of a cluster. Thread-safe.

    Args:
        addresses: Addresses of some or all masters.
        timeout_s: Time after which a call fails if no master answers, unless `request_timeouts` allows more.
        refused_s: Time after which a call fails if all masters refuse the connection. Default: `timeout_s`.
        tls: Certificates for TLS. Default: the CA whose fingerprint is in the token, if it has one.
        token: See `ClientToken`. A client with a certificate uses a token only if it is passed here.
        token_file: The file with the token of `context`.
        masters_file: In a task, the file in which the executor lists the masters; see `follow_move`.
        context: Name of the context that these settings come from, if any.
        project: See `Caller.project`.
        anonymous: Whether to send no token, not even one that is saved or in the environment.
        renewal: The proof with which an anonymous executor renews its certificate.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        timeout_s: float = TIMEOUT_S,
        *,
        refused_s: float | None = None,
        tls: Tls | None = None,
        token: str = "",
        token_file: str = "",
        masters_file: str = "",
        context: str = "",
        project: str = "",
        anonymous: bool = False,
        renewal: bytes = b"",
    ) -> None:
        self.given_addresses = tuple(addresses)
        self.addresses = self.given_addresses  #: changes if the cluster moves
        self._masters_file = masters_file
        self.timeout_s = timeout_s
        self.refused_s = timeout_s if refused_s is None else refused_s
        self.patience = Patience()
        #: Set once calls have had no answer for `timeout_s` or `refused_s`, and until a leader answers any call.
        self.outage: Outage | None = None
        self.answered_s = -math.inf  #: when the last call was answered; one slow call among others is no outage
        self.given_tls = self._tls = tls  #: `given_tls` does not include the CA that a token names
        has_certificate = tls is not None and tls.cert_path
        self.context = context
        self.project = project
        uses_token = token or token_file or not (has_certificate or anonymous)
        self._token = ClientToken(addresses, token, context=context, file=token_file) if uses_token else None
        self._fingerprint = self._token.authority() if self._token and tls is None else ""
        self._without_token = () if self.uses_tls else ((USER, own_name().encode()),)
        if renewal:
            self._without_token = ((RENEWS, renewal),)
        self._channels: dict[tuple[str, bool], Channel] = {}  #: by the arguments of `channel`
        self._stamp = 0  #: stamp of the certificates with which `_channels` were opened
        #: channels opened with earlier certificates; they may still have active calls
        self._replaced: list[Channel] = []
        self.times_closed = 0  #: lets a caller see that `close` has ended its call
        self.gone = ""  #: why the cluster will never answer again; "": it may answer
        self.preferred = self.addresses[0]  #: address of the master that is tried first
        self.is_new = len(self.addresses) > 1  #: whether the next call begins with `_Attempts.choose_master`
        self.stale_address = ""  #: address of a master that may answer reads from its own copy of the state
        self.on_slow: Callable[[], None] = lambda: None  #: called while masters answer, but cannot process a call
        self.why_unavailable: Callable[[], str] = lambda: ""  #: explains why such a call failed; "": unknown
        self._calls = 0  #: number of calls since a search for the leader was last considered
        self._searched_s = float("-inf")
        #: called once in each outage that calls outlast
        self.warn: Callable[[str], None] = logging.getLogger(__name__).warning

    def follow_move(self) -> None:
        """Switch to the masters that the task's executor knows now, if the given addresses came from that executor.

        Other addresses may belong to another cluster, or select one master on purpose.
        """
        if not self._masters_file:
            return
        try:
            with open(self._masters_file) as file:
                lines = file.read().splitlines()
        except OSError:  # the executor's disk is full
            return
        if ",".join(self.given_addresses) not in lines:
            return
        current = tuple(lines[-1].split(","))
        if current != self.addresses:
            self.preferred = current[0]
            self.addresses = current

    def metadata(self, address: str) -> tuple[tuple[str, str | bytes], ...]:
        """Return the metadata of a call to a master. A token is sent only with TLS or on loopback."""
        token = self._token and (self.uses_tls or is_local_address(address)) and self._token.get(address)
        proof = ((AUTHORIZATION, f"Bearer {token}"),) if token else self._without_token
        metadata: list[tuple[str, str | bytes]] = list(proof)
        if self.project:
            metadata.append((PROJECT, self.project))
        if address == self.stale_address:
            metadata.append((STALE, "1"))
        return tuple(metadata)

    def only(self, address: str, timeout_s: float) -> "MasterChannel":
        """Return a new channel to one master, with the same credentials."""
        channel = MasterChannel((address,), timeout_s, tls=self.tls, context=self.context, project=self.project)
        if self.trusts(address):  # otherwise the channel uses only a token that is saved for this address
            channel._token = self._token
        return channel

    def trusts(self, address: str) -> bool:
        """Whether to send the credentials to a master that another master has named.

        Without TLS, nothing proves that the named master belongs to the context's cluster. Behind a tunnel, for
        example, its address leads to a different process.
        """
        return not self.context or self.uses_tls or address in self.addresses

    def call(self, request: Request[Reply], **options: Any) -> Reply:
        """Send a request until a master answers, and return its reply. See `calling` for the options and errors."""
        return finish(self.calling(request, **options))

    def calling(
        self,
        request: Request[Reply],
        *,
        timeout_s: float | None = None,
        wait: Wait | None = None,
        done_if: type[TiflowError] | None = None,
        stop: threading.Event | None = None,
    ) -> Waiting[Reply]:
        """Like `call`, for a thread or an event loop.

        Args:
            request: The request.
            timeout_s: Time after which the call fails, even in a task.
            wait: The wait that the call serves.
            done_if: Error that shows that an earlier attempt of the same write succeeded, for example NotFound for
                a deletion. The reply is then None.
            stop: Once this is set, no further attempt is made.

        Raises:
            Rejected: The master refused the request.
            Unavailable: No master could process the request.
            OutcomeUnknown: A write may or may not have taken effect.
        """
        refuse_in_workflow()
        kind, data, write = type(request), codec.encode_request(request), not request.reads
        attempts = _Attempts(self, request, wait, timeout_s=timeout_s)
        if self.outage is not None:
            yield from attempts.check_outage()
        if self.is_new:
            yield from attempts.choose_master()
        while True:
            if stop is not None and stop.is_set():
                raise outcome_unknown("the client has stopped waiting", request.advice())
            address = attempts.address
            metadata = self.metadata(address)
            try:
                channel = yield from self._opening(address)
                call = Replies(channel, codec.path(kind), data, metadata, wait=wait, is_unary=True)
                call.timeout_s = self.timeout_s if kind.is_slow else attempts.attempt_s(len(data))
                yield call
                attempts.queued_s += call.queued_s
                reply = call.only_reply()
            except CallError as error:
                if self._has_new_token(error, address, metadata):
                    continue
                try:
                    yield from attempts.failed(address, error, write=write)
                except TiflowError as verdict:
                    if attempts.may_have_succeeded and done_if is not None and isinstance(verdict, done_if):
                        return None  # type: ignore[return-value]  # for methods without a reply
                    raise
            else:
                attempts.succeeded(address)
                self.count_call()
                return codec.decode_reply(kind, reply)

    def open_duplex(
        self,
        request: Request[Reply],
        *,
        stop: threading.Event | None = None,
        wait: Wait | None = None,
        failed: tuple[str, CallError] | None = None,
        waited_s: float = 0.0,
        on_repeat: Callable[[], None] = lambda: None,
    ) -> tuple[Duplex, str, Reply]:
        """Like `call`, for the first message of a stream. Return the stream, its master's address and the reply.

        `failed` has the address and the error of the stream that this one replaces. It counts as the first attempt.
        `waited_s` is the part of the timeout that has already passed. Enough time for one attempt always remains.
        `on_repeat` is called before the request is repeated after an attempt that may have had an effect.
        """
        kind, data = type(request), codec.encode_request(request)
        waited_s = min(waited_s, max(0.0, self.timeout_s - FIRST_ATTEMPT_S_MAX))
        attempts = _Attempts(self, request, wait, waited_s=waited_s)
        if self.is_new:
            finish(attempts.choose_master())
        if failed is not None and failed[1].code() is not StatusCode.UNAUTHENTICATED:  # the token may be new
            finish(attempts.failed(*failed, write=True))
        while stop is None or not stop.is_set():
            if failed is not None or attempts.may_have_succeeded:
                on_repeat()
            address, limit_s = attempts.address, attempts.attempt_s()
            metadata = self.metadata(address)
            try:
                stream = self.channel(address).duplex(codec.path(kind), limit_s, metadata)
                stream.send(data, limit_s)
                reply = stream.receive(limit_s)
                if reply is None:
                    stream.close()
                    raise no_answer()
            except CallError as error:
                if not self._has_new_token(error, address, metadata):
                    finish(attempts.failed(address, error, write=True))
            else:
                attempts.succeeded(address)
                self.count_call()
                return stream, address, codec.decode_reply(kind, reply)
        raise outcome_unknown("the client has stopped waiting", request.advice())

    def note_outage(self, cause: str) -> Outage:
        """Return the current outage, which begins now unless it is already known."""
        outage = self.outage
        if outage is None:
            outage = self.outage = Outage(cause)
            if not self.patience.is_in_task:
                keep_probing(partial(_recheck, weakref.ref(self), outage, self.times_closed))
        return outage

    def refuse_in_outage(self, wait: Wait | None = None) -> None:
        """Raise Unavailable if an outage is known and continues, except in a task or for a wait.

        Requests that need the leader check this themselves. A start calls it before any of its other requests.
        """
        if self.outage is not None:
            finish(self.refusing_in_outage(wait))

    def refusing_in_outage(self, wait: Wait | None) -> Waiting[None]:
        """Like `refuse_in_outage`, for a thread or an event loop."""
        outage = self.outage
        if outage is None or self.patience.is_in_task or wait is not None:
            return
        if not (yield from outage.is_over({self.preferred, *self.addresses}, self._reaches_leader)):
            raise Unavailable(f"the request was not sent, because the cluster is still unavailable: {outage.cause}")

    def _reaches_leader(self, address: str, *, may_redirect: bool = True) -> bool:
        """Send a cheap read that needs the leader, and end the outage if the read is answered."""
        from tiflow.rpc.api.cluster import GetResultStore  # slow to import, and most senders never need it

        try:
            call = self.channel(address).unary_unary(codec.path(GetResultStore))
            call(codec.encode_request(GetResultStore()), timeout=ATTEMPT_S_MAX, metadata=self.metadata(address))
        except CallError as failure:
            error = from_rpc_error(failure, write=False)
            leader = self.named_leader(address, error)
            if leader and may_redirect:
                return self._reaches_leader(leader, may_redirect=False)
            if isinstance(error, Unavailable | OutcomeUnknown):
                return False
        except Unavailable:  # the CA cannot be fetched
            return False
        except TiflowError:  # the request will raise this error itself
            pass
        self.answered_s = time.monotonic()
        self.preferred, self.outage = address, None
        return True

    def named_leader(self, address: str, error: TiflowError) -> str:
        """Return the leader that the master at `address` has named, if this client may call it; else ""."""
        if not isinstance(error, NotLeader) or not error.leader:
            return ""
        if error.leader == address or not self.trusts(error.leader):
            return ""
        return error.leader

    def _has_new_token(self, error: CallError, address: str, sent: object) -> bool:
        """Whether a call was refused, and the token has changed since, for example because its file was written."""
        return error.code() is StatusCode.UNAUTHENTICATED and self.metadata(address) != sent

    def count_call(self) -> None:
        """Count an answered request. After a few of them, the leader becomes `preferred`."""
        self._calls += 1
        if self._calls < LEADER_SEARCH_CALLS:
            return
        # reset even without a search; otherwise the first call after each pause would compete with a search
        self._calls = 0
        if time.monotonic() >= self._searched_s + LEADER_SEARCH_S:
            self._searched_s = time.monotonic()
            if len(self.addresses) > 1:
                with suppress(RuntimeError, TiflowError):  # no thread can be started, or a certificate is unreadable
                    channels = {address: self.channel(address) for address in (self.preferred, *self.addresses)}
                    OwnThread(target=self._prefer_leader, args=(channels,), daemon=True).start()

    def _prefer_leader(self, channels: dict[str, Any]) -> None:
        """Prefer the leader, if this client can reach it at one of the addresses that it was given."""
        from tiflow.rpc.api.cluster import RaftStatus  # as above

        for address, channel in channels.items():
            with suppress(CallError, TiflowError):
                call = channel.unary_unary(codec.path(RaftStatus))
                reply = call(
                    codec.encode_request(RaftStatus()), timeout=FIRST_ATTEMPT_S_MAX, metadata=self.metadata(address)
                )
                if any(master.role == "leader" for master in codec.decode_reply(RaftStatus, reply)):
                    self.preferred = address
                    return

    def stream(self, request: Callable[[], Request[Reply]], **options: Any) -> Generator[Reply, None, None]:
        """Yield the messages of a stream until a master ends it. See `streaming` for the options and errors."""
        messages = self.streaming(request, **options)
        return each(messages)

    def streaming(
        self,
        request: Callable[[], Request[Reply]],
        *,
        limit_s: float | None = STREAM_S_MAX,
        wait: Wait | None = None,
    ) -> Items[Reply]:
        """Like `stream`, for a thread or an event loop.

        If the stream breaks or has lasted `limit_s`, it is reopened with a new `request()`.

        Raises the same errors as `call`. The timeout restarts with each message. A stream without `limit_s` makes no
        progress by being reopened, so its timeout restarts only a few times.
        """
        timeout_s = self.timeout_s if limit_s is None else None
        attempts, breaks = None, 0
        while True:
            received, sent = False, request()
            if attempts is None:
                attempts = _Attempts(self, sent, wait, timeout_s=timeout_s)
                if self.outage is not None:
                    yield from attempts.check_outage()
                if self.is_new:
                    yield from attempts.choose_master()
            address = attempts.address
            kind, metadata = type(sent), self.metadata(address)
            channel = yield from self._opening(address)
            call = Replies(channel, codec.path(kind), codec.encode_request(sent), metadata, wait=wait)
            try:
                _streams.add(call)
                call.timeout_s = attempts.stream_s(limit_s)
                yield call
                attempts.queued_s += call.queued_s
                while (message := call.receive()) is not None:
                    received = True
                    attempts.succeeded(address)
                    yield codec.decode_reply(kind, message)
                    call.timeout_s = attempts.stream_s(limit_s and SILENT_S_MAX)
                    yield call
                return
            except Interrupted:
                attempts = None
            except CallError as error:
                if received and limit_s is None:
                    breaks += 1
                if received and breaks <= BREAKS_MAX:
                    attempts = _Attempts(self, sent, wait, timeout_s=timeout_s)
                if self._has_new_token(error, address, metadata):
                    continue
                if not (received and error.code() is StatusCode.DEADLINE_EXCEEDED):
                    yield from attempts.failed(address, error, spread_s=min(len(_streams) * SPREAD_S, SPREAD_S_MAX))
            finally:
                _streams.discard(call)
                call.cancel()

    def _opening(self, address: str) -> Waiting[Channel]:
        """Like `channel`, which blocks only if it must fetch the CA."""
        named = self._token.authority() if self._token and self._fingerprint else ""
        if self._fingerprint and (self._tls is None or named != self._fingerprint):
            return (yield from blocking(partial(self.channel, address)))
        return self.channel(address)

    @property
    def uses_tls(self) -> bool:
        return self._tls is not None or bool(self._fingerprint)

    @property
    def tls(self) -> Tls | None:
        """The certificates for TLS.

        The CA that the token names is fetched on first use, and again when the token file names another CA. Fetching
        it can raise Unavailable or Unauthenticated.
        """
        if not (self._token and self._fingerprint):
            return self._tls
        named = self._token.authority() or self._fingerprint
        deadline = time.monotonic() + self.refused_s
        while self._tls is None or named != self._fingerprint:
            try:
                self._tls = trust_by_fingerprint(self.addresses, named)
                self._fingerprint = named
            except Unavailable as error:
                if self._tls is not None:  # the caller may have sent a request, so its attempts must decide
                    break
                if self.outage is not None or time.monotonic() >= deadline:
                    cause = f"{error}; is the cluster up? check these addresses"
                    self.note_outage(cause)
                    raise Unavailable(cause) from None
                time.sleep(BACKOFF_S_MAX)
        return self._tls

    def close(self) -> None:
        channels = [*self._channels.copy().values(), *self._replaced]
        self.times_closed += 1
        for channel in channels:
            channel.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def channel(self, address: str, *, to_master: bool = True) -> Channel:
        """Return a channel to a master or an executor. All channels of a client are cached here.

        The cache has no lock, because another thread could be holding the lock during a fork."""
        if self.gone:
            raise FailedPrecondition(self.gone)
        tls = self.tls
        stamp = tls.stamp() if tls else 0
        if stamp != self._stamp:  # a channel keeps the certificates with which it was opened
            self._replaced = list(self._channels.copy().values())
            self._channels, self._stamp = {}, stamp
        channel = self._channels.get((address, to_master))
        if channel is None:
            channel = self._channels.setdefault((address, to_master), Channel(address, tls, to_master=to_master))
        return channel


class _Attempts:
    """The attempts of a call: how long each may take, when to give up, and which error to raise in the end."""

    def __init__(
        self,
        master: MasterChannel,
        request: Request[Any],
        wait: Wait | None,
        *,
        timeout_s: float | None = None,
        waited_s: float = 0.0,
    ) -> None:
        self._master = master
        self._request = request
        if wait is None and request.reads:
            wait = master.patience.wait_of_reads
        self._wait = wait
        self._own_timeout_s = timeout_s
        self._began = time.monotonic() - waited_s
        self.queued_s = 0.0  #: time in this process's own queue, which says nothing about the masters
        self._times_closed = master.times_closed
        self._has_seen_outage = False
        self._answer: TiflowError | None = None  #: the last error from a master, for example that there is no leader
        self.may_have_succeeded = False  #: whether an attempt has an unknown outcome
        master.follow_move()
        self._begin_search()

    def _begin_search(self) -> None:
        self._known = self._master.addresses
        self._first = self._master.preferred
        addresses = list(dict.fromkeys((self._first, *self._known)))
        backoff = Backoff(BACKOFF_S_MIN / len(addresses), BACKOFF_S_MAX / len(addresses))
        self._search = LeaderSearch(addresses, backoff)
        self._untried = set(self._known)
        self._distrusted: dict[str, str] = {}  #: address → problem with the certificate
        self._hung_up = ""  #: address of a server that has closed a connection without TLS

    @property
    def address(self) -> str:
        """The master to try next."""
        return self._search.address

    def check_outage(self) -> Waiting[None]:
        """Refuse a request during a known outage, unless it needs no leader or has its own time limit."""
        if not (self._request.anywhere or self._master.stale_address or self._own_timeout_s):
            yield from self._master.refusing_in_outage(self._wait)

    def choose_master(self) -> Waiting[None]:
        """Begin with the master that connects first. Only connections compete, so no request is sent twice."""
        master = self._master
        yield from master._opening(self.address)
        first = FirstConnection({one: master.channel(one) for one in self._search.masters}, self.attempt_s())
        yield first
        # If none connects, the first master may have used up much of the time, and another one can tell the cause.
        master.preferred, master.is_new = first.address() or self._search.masters[-1], False
        self._begin_search()

    def attempt_s(self, size_bytes: int = 0) -> float:
        limit_s = FIRST_ATTEMPT_S_MAX if len(self._untried) > 1 else ATTEMPT_S_MAX
        limit_s += size_bytes / SLOW_BYTES_PER_S
        return max(0.05, min(limit_s, self._left_s(self._master.timeout_s)))

    def stream_s(self, limit_s: float | None) -> float | None:
        """Shorten the time limit of a stream, so that a silent master cannot hold a wait beyond its deadline."""
        if limit_s is None or self._wait is None:
            return limit_s
        return min(limit_s, self._wait.left_s(time.monotonic()))

    def succeeded(self, address: str) -> None:
        self._master.patience.has_answered = True
        if not self._request.anywhere:
            self._master.outage = None
            self._master.answered_s = time.monotonic()
        if address != self._first:  # otherwise a search for the leader may have found a better address
            self._master.preferred = self._first = address

    def failed(self, address: str, failure: Any, *, write: bool = False, spread_s: float = 0.0) -> Waiting[None]:
        """Process a failed attempt. Pause if another attempt makes sense; otherwise raise the final error.

        No variable may keep the error that is raised. It would form a reference cycle with its traceback, which keeps
        the variables of all callers, and thus the pins of their values, alive until a garbage collection.
        """
        error = from_rpc_error(failure, write=write)
        name = self._master.context
        if isinstance(error, Unauthenticated) and name:
            problem, tls = str(error), self._master.given_tls
            if AUTHORIZATION not in dict(self._master.metadata(address)) and not (tls and tls.cert_path):
                problem = "not allowed without a token"  # the master's remedy does not apply to contexts
            raise Unauthenticated(
                f"context {name}: {problem}; `tiflow config set-context {name} --token-stdin` stores another token"
            ) from None
        if not isinstance(error, Unavailable | OutcomeUnknown):
            if not is_of_same_release(failure):
                error = type(error)(f"{address}: {error}")
            try:
                raise error from None
            finally:
                del error
        self.may_have_succeeded |= isinstance(error, OutcomeUnknown)
        self._master.follow_move()
        if self._master.addresses != self._known:
            self._begin_search()
            return
        self._untried.discard(address)
        if is_ours(failure):
            self._answer = error
        else:
            if self._master.uses_tls and address not in self._distrusted:
                yield from blocking(partial(self._check_certificate, address, failure.details() or ""))
            if is_hang_up(failure) and not self._master.uses_tls:
                self._hung_up = address
        usual_s = self._usual_s()
        is_last = self._left_s(usual_s) <= 0 or self._is_useless()
        if not is_sign_of_outage(failure):
            self._master.answered_s = time.monotonic()
        elif time.monotonic() >= max(self._began + self.queued_s, self._master.answered_s - LATE_S) + usual_s:
            self._note_outage(error, warns=not is_last)
        if is_last:
            if not is_ours(failure):
                self._pass_over(address)
            verdict = yield from self._verdict(error, has_timed_out=is_timeout(failure))
            self._answer = None
            try:
                raise verdict from None
            finally:
                del verdict, error  # they may be the same object
        if self._answer and time.monotonic() - self._began >= SLOW_S:
            self._master.on_slow()
        pause_s = self._search.failed(address, self._master.named_leader(address, error), spread_s=spread_s)
        pause = Pause(max(0.0, min(pause_s, self._left_s(usual_s))))
        yield pause
        time.sleep(pause.left_s)

    def _pass_over(self, address: str) -> None:
        """Let the next call begin at the master after `address`, if this call had no time left to try all masters.

        Otherwise, a program that polls with a short timeout would keep asking a machine that is switched off."""
        if self._untried and address in self._known and not self._master.stale_address:
            following = (self._known.index(address) + 1) % len(self._known)
            self._master.preferred = self._known[following]

    def _note_outage(self, error: TiflowError, *, warns: bool) -> None:
        if self._has_seen_outage:
            return
        self._has_seen_outage = True
        master = self._master
        cause = f"no leader answers at {', '.join(master.addresses)}: {self._answer or error}"
        outage = master.note_outage(cause)
        if not (warns and outage.claim_warning()):
            return
        if not master.patience.has_answered:
            cause += "; if the masters are up, check that tasks can reach these addresses"
        master.warn(f"warning: trying again until the cluster is available: {cause}")

    def _check_certificate(self, address: str, details: str) -> None:
        tls = self._master.tls
        if tls is not None and (why := tls.explain(address, details)):
            self._distrusted[address] = why

    def _usual_s(self) -> float:
        """Return the time after which the failures so far count as an outage."""
        master = self._master
        if self._answer or self.may_have_succeeded or self._untried:
            return master.timeout_s
        return min(master.refused_s, master.timeout_s)

    def _left_s(self, usual_s: float) -> float:
        master = self._master
        if self._own_timeout_s:
            limit_s = self._own_timeout_s
            if usual_s < master.timeout_s:  # all masters refuse the connection
                limit_s = min(limit_s, usual_s)
        elif master.times_closed != self._times_closed or (self._wait is None and isinstance(self._answer, NoSpace)):
            limit_s = usual_s  # a full disk is no outage, and workflows report it as the reason for their wait
        else:
            limit_s = master.patience.limit_s(self._began, usual_s + self.queued_s, self._wait)
        return self._began + limit_s - time.monotonic()

    def _is_useless(self) -> bool:
        """Whether no master has an acceptable certificate, or another call has seen an outage during this start."""
        master = self._master
        if master.outage and isinstance(self._request, StartJobs) and not master.patience.is_in_task:
            return True
        if self._answer or (self._wait and master.patience.has_answered):  # an operator may repair the certificates
            return False
        return self._distrusted.keys() >= set(master.addresses)

    def _verdict(self, error: TiflowError, *, has_timed_out: bool) -> Waiting[TiflowError]:
        context = self._master.context
        listed = ", ".join(self._master.addresses) + (f" (context {context})" if context else "")
        if self.may_have_succeeded:
            cause = f"no answer from {listed} in {time.monotonic() - self._began:.0f} s ({error})"
            if self._request.reads:
                return Unavailable(cause)
            return outcome_unknown(cause, self._request.advice())
        if isinstance(self._answer, NoSpace | Throttled):
            return self._answer
        if self._answer:
            guess = f"{self._answer}; a majority of them must be up (see `tiflow raft status`)"
            why = self._master.why_unavailable() or guess
            return Unavailable(f"the masters at {listed} cannot process the request: {why}")
        if self._distrusted:
            return Unavailable(f"no master answered at {listed}: {'; '.join(self._distrusted.values())}")
        if has_timed_out and (self._untried or self._master.patience.has_answered):  # the cluster may well be up
            return Unavailable(
                f"no answer from {self.address} in time; that master or this machine may be overloaded, "
                "or the master may be down (see `tiflow raft status`)"
            )
        remedy = "see `tiflow config list -o wide`" if context else "check these addresses"
        if not context and self._master.addresses[0] == DEFAULT_ADDRESS:
            if not os.environ.get("TIFLOW_MASTER_ADDRS"):
                remedy = "set TIFLOW_MASTER_ADDRS to the addresses of its masters"
            remedy += ", or start one with `tiflow dev`"
        if self._hung_up and (yield from blocking(partial(_speaks_tls, self._hung_up))):  # so a retry is useless
            how = "--ca-path or TIFLOW_CA_PATH"
            if context:
                how = f"`tiflow config set-context {context} --ca-path FILE`"
            return InvalidArgument(
                f"ca-path: is required, because {self._hung_up} uses TLS; use a token from `tiflow token create`, "
                f"which identifies the CA, or specify the CA with {how}"
            )
        return Unavailable(f"no master answered at {listed}: {error}; is the cluster up? {remedy}")


def _recheck(channel: weakref.ref[MasterChannel], outage: Outage, times_closed: int) -> bool:
    """Probe the masters. Return False instead if the outage has ended, or if the channel is no longer in use."""
    master = channel()
    if master is None or master.outage is not outage or master.times_closed != times_closed:
        return False
    with suppress(Unavailable):
        master.refuse_in_outage()
    return True


def _speaks_tls(address: str) -> bool:
    try:
        shown_authorities(address)
    except OSError:
        return False
    return True
