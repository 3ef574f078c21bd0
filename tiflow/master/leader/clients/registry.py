"""The clients of one term: their sessions, and the streams that wait for changes of their calls.

Sessions are kept in memory, in monotonic time, and only their expiry is logged. A new leader grants each client a
full session timeout.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tiflow.errors import Unavailable
from tiflow.master.leader.clients.actions import Submitter
from tiflow.master.leader.clients.feed import Feed, FollowedJob
from tiflow.sched.machine import Applied
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.parts import Work
from tiflow.sched.state.state import State


@dataclass
class _Client:
    ttl_s: float = 0.0
    until_s: float = 0.0
    connection: int = 0  #: of its newest stream
    feed: Feed | None = None  #: of that stream, while it is open


class Clients:
    """Tracks the sessions and the streams of clients during one term. `clock` returns monotonic seconds.

    Attributes:
        awaited: By the uid of a started job, the function that receives the job when it has ended.
        streams: The functions that end the open streams.
    """

    def __init__(self, state: State, clock: Callable[[], float]) -> None:
        self.awaited: dict[int, Callable[[Call], None]] = {}
        self.streams: set[Callable[[], None]] = set()
        self._state, self._clock = state, clock
        self._clients: dict[str, _Client] = {}
        self._followed: dict[int, FollowedJob] = {}  #: by uid
        #: By uid, when a job expires unless a stream follows it. Its client may have given it up during an outage, or
        #: never have learned that it was opened, and still renew the session for other jobs.
        self._unfollowed: dict[int, float] = {}
        for _, uid in state.index.clients:
            self._begin_session(state.calls[uid])

    # ---- sessions

    def _begin_session(self, job: Call) -> None:
        client = self._clients.setdefault(job.request.client, _Client())
        client.ttl_s = max(client.ttl_s, job.request.client_ttl_ms / 1_000)
        client.until_s = self._unfollowed[job.uid] = self._clock() + client.ttl_s

    def renew(self, name: str, feed: Feed) -> None:
        """Renew a session because a message has arrived. Raises Unavailable if the client has a newer stream."""
        client = self._clients.get(name)
        if client is None or client.feed is not feed:
            raise Unavailable("a newer stream of the same client has replaced this stream")
        client.until_s = self._clock() + client.ttl_s

    def extend(self, pause_s: float) -> None:
        """Extend all sessions by a time in which this leader did not run, so that no client could renew them."""
        for client in self._clients.values():
            client.until_s += pause_s
        for uid in self._unfollowed:
            self._unfollowed[uid] += pause_s

    def expired(self) -> list[str]:
        """Return the clients that have open jobs but no session, and forget the clients that have neither."""
        now_s, found = self._clock(), []
        for name in [name for name, client in self._clients.items() if now_s >= client.until_s]:
            if self._has_jobs_to_stop(name):
                found.append(name)
            elif self._clients[name].feed is None:
                del self._clients[name]
        return found

    def abandoned(self) -> list[int]:
        """Return the uids of the open jobs that no stream has followed for one session timeout."""
        now_s, found = self._clock(), []
        for uid in [uid for uid, until_s in self._unfollowed.items() if now_s >= until_s]:
            job = self._state.calls.get(uid)
            if job is None or job.stop is not None or job.outcome is not None:
                del self._unfollowed[uid]
            else:
                found.append(uid)
        return found

    def _has_jobs_to_stop(self, name: str) -> bool:
        state = self._state
        return any(state.calls[uid].stop is None for _, uid in state.index.clients.with_prefix((name,)))

    # ---- streams

    def connect(self, name: str, connection: int, feed: Feed) -> None:
        """Replace the stream of a client. Raises Unavailable for a stream that was delayed on its way.

        Otherwise a part that the client believes to be refused could still be accepted from the older stream.
        """
        client = self._clients.setdefault(name, _Client())
        if connection < client.connection:
            raise Unavailable("a newer stream of the same client has replaced this stream")
        if client.feed is not None:
            self.disconnect(name, client.feed)
        client.connection, client.feed = connection, feed

    def disconnect(self, name: str, feed: Feed) -> None:
        client = self._clients.get(name)
        if client is None or client.feed is not feed:
            return  # `connect` has already replaced this stream
        client.feed = None
        for uid, job in feed.jobs.items():
            if self._followed.get(uid) is job:
                del self._followed[uid]
                self._unfollowed[uid] = self._clock() + client.ttl_s

    def follow(self, submitter: Submitter, feed: Feed, uid: int) -> None:
        """Let a stream send the news of a job. A job of another client looks like a job that no longer exists."""
        job = submitter.job(self._state, uid)
        followed = FollowedJob(feed, uid, is_visible=job is not None)
        if job is not None and job.outcome is None:
            self._followed[uid] = followed
            self._unfollowed.pop(uid, None)

    def end_term(self) -> None:
        for end in self.streams:
            end()

    # ---- log entries

    def on_applied(self, applied: Applied) -> None:
        changes, followed, awaited = applied.changes, self._followed, self.awaited
        for uid, old, new in changes.get("calls", ()):
            if old is None and new.request.client:
                self._begin_session(new)
            if uid in awaited and (new is None or new.outcome is not None):
                awaited.pop(uid)(new or old)
            if followed:
                self._note_call(old, new)
        if not followed:
            return
        for uid, old, _ in changes.get("maps", ()):
            if old is not None and uid not in followed:
                self._note_part(uid)
        for (uid, work, _, _), _, new in changes.get("chores", ()):
            if work is Work.SETTLE and new is None:  # only now can the part be released
                self._note_part(uid)

    def _note_call(self, old: Call | None, new: Call | None) -> None:
        call = new or old
        assert call is not None
        if call.uid in self._followed:
            if new is None or new.outcome is not None:
                self._followed.pop(call.uid).note_change(call.uid)
            return

        owner, first = call.owner, 0
        if call.kind is Kind.ITEMS and owner in self._state.calls:
            part = self._state.calls[owner]
            owner, first = part.owner, part.position
        job = self._followed.get(owner)
        if job is None:
            return
        if new is None:
            job.next_rows.pop(call.uid, None)
        elif new.lease is not None:
            known = None if old is None else old.lease
            if known is None or known.fence != new.lease.fence or known.prefetched != new.lease.prefetched:
                job.note_grant(new, first)
        elif new.outcome is None and new.attempt:
            job.note_retry(new, first)
        elif new.outcome is not None and new.kind is not Kind.ITEMS:
            job.note_change(new.uid)

    def _note_part(self, uid: int) -> None:
        part = self._state.calls.get(uid)
        if part is not None and part.owner in self._followed:
            self._followed[part.owner].note_change(uid)
