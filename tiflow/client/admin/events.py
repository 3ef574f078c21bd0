"""Reads the events of the cluster from any master, and switches to another master if that one fails."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from heapq import merge

from tiflow.errors import Unavailable
from tiflow.rpc.api import codec
from tiflow.rpc.api.cluster import RaftStatus
from tiflow.rpc.api.status import WatchEvents
from tiflow.rpc.race import race
from tiflow.rpc.status import CallError, from_rpc_error
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.events import ClusterEvent, EventBatch
from tiflow.views.records import MasterInfo

STREAM_S = 3.0  #: time after which a master is chosen again, because a silent one may hang
PAUSE_S = 0.1
TAIL_MAX = 10_000


class EventReader:
    """Tracks its position by revision. Changes of leader are not in the log, so it tracks those by term."""

    def __init__(self, masters: MasterChannel, job: str | Sequence[str], tail: int) -> None:
        self._masters = masters
        if isinstance(job, str):
            job = [job]
        self._jobs = set(filter(None, job))
        self._tail = tail
        self._revision: int | None = None
        self._term = 0
        self._leader: str | None = None  #: "": none; None: not asked yet
        self._cluster_id = ""
        self._names: dict[str, str] = {}  #: the names of the masters, by address

    def read(self, *, follow: bool) -> Iterator[ClusterEvent]:
        is_connected, until_s = True, time.monotonic() + self._masters.timeout_s
        while True:
            try:
                # the leader is never behind; a master that is cut off has no leader
                (master,) = race(
                    self._masters,
                    RaftStatus(),
                    lambda own: own[0].role == "leader" or (follow and bool(own[0].leader)),
                )
            except Unavailable as error:
                if self._revision is None:
                    raise
                if is_connected:
                    yield _now("stream", "", "disconnected", f"trying again: {error}")
                is_connected = False
                continue
            if not is_connected:
                yield _now("stream", "", "connected", f"to {master.name}")
            is_connected = True
            with suppress(Unavailable):
                for events in self._read_from(master):
                    yield from events
                    if not follow:
                        return
            if self._revision is None and time.monotonic() > until_s:
                raise Unavailable(f"master {master.name} does not send its events; see `tiflow status`")
            time.sleep(PAUSE_S)

    def _read_from(self, master: MasterInfo) -> Iterator[list[ClusterEvent]]:
        """Yield new events until the master sees a different leader. Raises Unavailable after STREAM_S."""
        if self._cluster_id and master.cluster_id not in ("", self._cluster_id):
            self._revision, self._term = 0, 0
            yield [_now("stream", "", "reset", "this is another cluster; its events follow")]
        self._cluster_id = master.cluster_id or self._cluster_id
        if not self._jobs and not self._names.keys() >= {name for _, name, _ in master.leaders}:
            self._names = {name: name for _, name, _ in master.leaders}
            self._names |= {one.address: one.name for one in self._masters.call(RaftStatus(all=True))}
        is_first = True
        for events, batch in self._batches():
            leaders = list(self._leader_events(master)) if is_first and not self._jobs else []
            events = list(merge(events, leaders, key=lambda event: event.at_ms))
            if self._revision is None:
                events = events[max(0, len(events) - self._tail) :]
            if batch.has_gap:
                text = f"events may be missing: {master.name} has dropped some events after revision {self._revision}"
                events.insert(0, _now("stream", "", "reset", text))
            self._revision, is_first = batch.revision, False
            yield events
            if batch.leader != master.leader:
                return

    def _batches(self) -> Iterator[tuple[list[ClusterEvent], EventBatch]]:
        """Yield the events of each whole batch, and its last message."""
        masters, kind = self._masters, WatchEvents
        events: list[ClusterEvent] = []
        address, request = masters.preferred, kind(self._revision, self._tail, next(iter(self._jobs), ""))
        if filters := len(self._jobs) > 1:  # a master can filter by only one job
            request = kind(self._revision, self._tail and TAIL_MAX)
        method = masters.channel(address).unary_stream(codec.path(kind))
        call = method(codec.encode_request(request), timeout=STREAM_S, metadata=masters.metadata(address))
        try:
            for message in call:
                batch = codec.decode_reply(kind, message)
                events += (
                    one for one in batch.events if not filters or (one.kind == "job" and one.name in self._jobs)
                )
                if batch.revision is not None:
                    yield events, batch
                    events = []
        except CallError as error:
            raise from_rpc_error(error, write=False) from None
        finally:
            call.cancel()

    def _leader_events(self, master: MasterInfo) -> Iterator[ClusterEvent]:
        new = [(term, name, at_ms) for term, name, at_ms in master.leaders if term > self._term]
        for term, name, at_ms in new:
            self._term = term
            yield ClusterEvent(at_ms, "leader", self._names[name], "elected", f"term {term}")
        if not master.leader and self._leader != "":
            name = self._names.get(master.leaders[-1][1], "") if master.leaders else ""
            # use the master's clock, and a time after the election, so that the events stay in order
            at_ms = master.clock_at_ms - (master.leader_contact_ms or 0)
            at_ms = max([at_ms, *(elected_ms for _, _, elected_ms in master.leaders)])
            yield ClusterEvent(at_ms, "leader", name, "lost", f"{master.name} has no leader; see `tiflow status`")
        elif master.leader and self._leader == "" and not new:
            yield _now("leader", self._names.get(master.leader, ""), "elected", f"still term {master.term}")
        self._leader = master.leader


def _now(kind: str, name: str, change: str, message: str) -> ClusterEvent:
    return ClusterEvent(time.time_ns() // 1_000_000, kind, name, change, message)
