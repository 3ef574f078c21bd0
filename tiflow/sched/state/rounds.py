"""The records of gangs that are running. `tiflow.sched.apply.gangs` has the rules."""

from tiflow.sched.state.commands import TaskEvent
from tiflow.spec.record import Record

END_BYTES = 100  #: approximate size of a `MemberEnd` without its texts and results


class MemberEnd(Record, frozen=True):
    """How adjacent members of a gang have ended. The kind of the event is "lost" if their executor was lost."""

    executor: str
    incarnation: int
    event: TaskEvent


class Round(Record, frozen=True):
    """One attempt of all members of a gang. The row exists from their placement until the last of them has ended.

    Invariants: each member is either in a placement or in `ends`. Both kinds count in `Group.running`, because the
    outcome of a member is undecided until its peers have ended. Meanwhile, the group has no retries and no ended
    tasks.
    """

    key: tuple[int, str]  #: uid of the job, and name of the group
    attempt: int
    failures: int = 0  #: number of earlier rounds that failed
    lost_on: tuple[str, ...] = ()  #: see `Retry`; at most one executor for each earlier round
    #: ids of the placements whose executors are still preparing. No member starts until this is empty
    unready: tuple[int, ...] = ()
    host: str = ""  #: host of rank 0; "": its executor is not ready
    port: int = 0  #: port that the executor of rank 0 has found free
    ends: tuple[MemberEnd, ...] = ()  #: in order of arrival
    is_broken: bool = False  #: whether a member has ended without success, so that the others must stop

    @property
    def ended(self) -> int:
        """Number of members that have ended."""
        return sum(end.event.stop - end.event.start for end in self.ends)

    @property
    def size_bytes(self) -> int:
        """Approximate size in a snapshot."""
        return sum(END_BYTES + len(end.event.results) + len(end.event.error) for end in self.ends)
