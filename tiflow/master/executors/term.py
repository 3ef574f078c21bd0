"""What all parts of the leader share during one term."""

import asyncio
from collections.abc import Callable, Container, Coroutine
from typing import Any

from tiflow.daemon.tasks import Scope
from tiflow.daemon.throttle import LoopThrottle
from tiflow.errors import OutcomeUnknown, Unavailable
from tiflow.master.executors.session import Session
from tiflow.master.replica.machine import Listener
from tiflow.master.replica.replica import Replica
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.sched.plan.shared_users import Exposure
from tiflow.sched.state.state import State

#: A proposal fails with these errors when the leadership ends or the disk is full. The work is not lost, because this
#: leader or the next one finds it again in the state.
TRANSIENT_ERRORS = (Unavailable, OutcomeUnknown)
NO_SPACE_PAUSE_S = 1.0  #: before a proposal is repeated that a full disk has refused


class Term:
    """The Raft term `number`, in which this master is the leader. Its background tasks end with it."""

    def __init__(self, number: int, replica: Replica) -> None:
        self.number = number
        self.config = replica.config
        self.raft = replica.raft
        self.machine = replica.machine
        self.proposer = replica.proposer
        self.clocks = replica.clocks
        self.sessions: dict[str, Session] = {}  #: by the uid of the executor
        self.available: set[str] = set()  #: the uids of the executors whose sessions take tasks
        self.load_failures: dict[str, dict[tuple[str, str], str]] = {}  #: see `Conditions.load_failures`
        self.exposures: dict[str, Exposure] = {}  #: see `Conditions.exposures`
        self.awaited: dict[str, frozenset[int]] = {}  #: see `Conditions.awaited`
        self.stopping_allocations: set[int] = set()  #: see `Conditions.stopping`
        #: Spreads the reads and writes of all sessions over iterations of the event loop.
        self.throttle = LoopThrottle()
        self.tasks = Scope("term")
        self.listeners: list[Listener] = []  #: they receive what each log entry of the term has changed
        #: By fence, the functions that see the report of a short submitted call before it is committed. Each returns
        #: whether it has passed the result on.
        self.awaited_reports: dict[int, Callable[[Session, pb.TaskEvent], bool]] = {}
        self.watched: Container[int] = ()  #: see `Watchers.waiting`
        self.awaited_ends: Container[int] = ()  #: see `Clients.awaited`

    @property
    def state(self) -> State:
        return self.machine.state

    def review_session(self, session: Session) -> None:
        """Update what the planner knows about an executor after its session has opened, closed or changed: whether it
        takes tasks, which app versions it cannot load, and which attempts it still waits for while shutting down."""
        uid = session.executor_uid
        current = self.sessions.get(uid)
        failures = {} if current is None else current.load_failures
        if failures != self.load_failures.get(uid, {}):
            self.load_failures[uid] = failures
            if not failures:
                del self.load_failures[uid]
            self.proposer.wake_planner()
        exposure = None if current is None else current.exposure
        if exposure is not self.exposures.get(uid):
            self.exposures.pop(uid, None)
            if exposure is not None:
                self.exposures[uid] = exposure
            self.proposer.wake_planner()
        if session.awaited or uid in self.awaited:
            self._review_shutdown(uid, current)
        takes_tasks = current is not None and current.takes_tasks
        if takes_tasks == (uid in self.available):
            return
        if takes_tasks:
            self.available.add(uid)
        else:
            self.available.remove(uid)
        self.proposer.wake_planner()  # without this executor, a call may turn to one that it has avoided

    def _review_shutdown(self, uid: str, session: Session | None) -> None:
        if session is None or not session.takes_descendants:
            self.awaited.pop(uid, None)
        elif self.awaited.get(uid) != session.awaited:
            self.awaited[uid] = session.awaited
            self.proposer.wake_planner()

    def remove_session(self, session: Session) -> bool:
        """Stop using a session. Return False if it was already removed or replaced."""
        if self.sessions.get(session.executor_uid) is not session:
            return False
        del self.sessions[session.executor_uid]
        self.review_session(session)
        return True

    def redirect(self) -> pb.LeaderMessage:
        """Return the message that sends an executor to the next leader, or to any master if none is known."""
        leader = self.raft.leader
        if leader is None or self.raft.is_leader:
            return pb.LeaderMessage(redirect=pb.Redirect(leader=""))
        return pb.LeaderMessage(redirect=pb.Redirect(leader=leader.address))

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until the term ends. An unexpected exception stops this master."""
        return self.tasks.spawn(work, expected=TRANSIENT_ERRORS)

    def spawn_for(self, session: Session, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work that an executor has asked for. An unexpected exception is logged and closes only that session:
        the executor would send the same message to each new leader, and so stop all masters in turn."""
        return self.tasks.spawn(work, expected=TRANSIENT_ERRORS, on_error=session.close)
