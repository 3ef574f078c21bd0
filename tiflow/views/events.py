"""The events of a cluster. The rules of `views` apply."""

from msgspec import Struct

from tiflow.spec.model import Millis

KEPT_MAX = 10_000  #: events that each master keeps, in its memory


class ClusterEvent(Struct, frozen=True):
    """A change in the cluster."""

    at_ms: Millis  #: time of the change
    kind: str  #: what has changed: job, executor, schedule, leader, or the stream of events itself
    name: str  #: id of the job; name of the executor, the schedule or the leader; "" for the stream
    #: job: submitted, started, succeeded, failed, canceled, or another `JobEvent.kind`; executor: joined, stopped,
    #: lost, drained or undrained; schedule: blocked; leader: elected or lost; stream: disconnected, connected, or
    #: reset if events may be missing
    change: str
    message: str = ""  #: details
    project: str = ""  #: of the job or the schedule
    by: str = ""  #: caller of the command that caused the event; "" if it is not known, or was tiflow itself
    revision: int | None = None  #: revision of the change; None for the leader and the stream


class EventBatch(Struct, frozen=True):
    """A message of `WatchEvents`."""

    events: tuple[ClusterEvent, ...]
    revision: int | None = None  #: up to which all events were sent; None: the next message continues this one
    leader: str = ""  #: as in `MasterInfo`
    has_gap: bool = False  #: whether the master lacks events between the requested revision and these
