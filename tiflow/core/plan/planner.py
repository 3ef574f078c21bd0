"""The planner, which lets the queues take turns until no more calls can start."""

from heapq import heappop, heappush
from itertools import count, islice

from tiflow.core.actions.lookup import options_of
from tiflow.core.plan import fit, placing
from tiflow.core.plan.fit import Conditions, Demand, Obstacle, Reason
from tiflow.core.plan.placing import Blocked
from tiflow.core.plan.turns import Blocker, Path, Turns
from tiflow.core.state.calls import Call, Phase
from tiflow.core.state.loads import Load
from tiflow.core.state.options import Options
from tiflow.core.state.queues import Lane, lane_of
from tiflow.core.state.state import State
from tiflow.core.transaction import Transaction
from tiflow.spec.model import Millis

#: Bounds of one plan: its visits of queues, the rows that it writes, and the queues or blockers that it catches up
#: on.
VISITS_MAX, WRITES_MAX, CATCH_UP_MAX = 300, 600, 1_000
SAMPLE_LANES = 32  #: lanes that are considered for the seats which can take more calls
BUG_PAUSE_MS = 10_000
_LANE_DEPTH = 4
#: A change in one of these tables may let any queue start.
_WAKING_TABLES = frozenset({"apps", "limits", "projects", "executors", "drains", "faults", "secrets"})


class Planner:
    """Grants calls within the leader's transaction, so each decision sees the effects of all earlier decisions.

    The planner remembers only whose turn it is and what is blocked. None of that is replicated: a new leader creates
    a new planner, which finds the queues in the state.

    Attributes:
        is_behind: Whether the last plan has reached one of its bounds, so that another plan should follow at once.
    """

    def __init__(self, state: State, conditions: Conditions) -> None:
        self.is_behind = True
        self._state = state
        self._conditions = conditions
        self._turns = Turns()
        self._unseen_lanes = list(state.index.lanes)
        self._unseen_keys: list[tuple[str, ...]] = []  #: of the last of these lanes; empty before it is begun
        self._seen_writes = 0  #: position in the journal

        self._to_wake: list[Blocker] = []
        self._without_room: dict[Blocker, Demand] = {}  #: the blockers that the end of any lease may lift
        self._is_room_freed = False
        self._alarms: list[tuple[Millis, int, Blocker]] = []  #: a heap
        self._alarm_times: dict[Blocker, Millis] = {}
        self._alarm_numbers = count()

        self._virtual_times: dict[str, float] = {}  #: by project; see `_next_project`
        self._virtual_now = 0.0
        self._sample: list[tuple[Lane, Options]] | None = None

    @property
    def next_alarm_ms(self) -> Millis | None:
        """The log time at which an obstacle ends by itself."""
        return self._alarms[0][0] if self._alarms else None

    def wake_all(self) -> None:
        """Try all blocked queues again."""
        self._to_wake = self._turns.blockers()
        self.is_behind = True

    def plan(self, transaction: Transaction) -> None:
        """Grant what can start now. The planner must see every transaction, as its last participant."""
        state = self._state
        self._seen_writes, self._sample = 0, None
        self._follow_writes()
        self._catch_up()
        writes_max = len(state.journal) + WRITES_MAX
        visits = 0
        while state.index.free and visits < VISITS_MAX and len(state.journal) < writes_max:
            path = self._next_queue()
            if path is None:
                break
            self._visit(transaction, path)
            visits += 1

        # No slot is free, but the seats of short or async calls may take more calls.
        if not state.index.free and state.index.shared_seats and state.index.lanes:
            for lane, _ in self._lanes_wanting_slots():
                while visits < VISITS_MAX and len(state.journal) < writes_max:
                    path = self._turns.first(_path_of(lane))
                    if path is None or not self._visit(transaction, path):
                        break
                    visits += 1
        is_cut_short = visits >= VISITS_MAX or len(state.journal) >= writes_max
        has_wakes = self._to_wake or (self._is_room_freed and self._without_room)
        self.is_behind = is_cut_short or bool(has_wakes or self._unseen_lanes)

    # ---- turns

    def _next_queue(self) -> Path | None:
        priorities = self._turns.choices(())
        if not priorities:
            return None
        priority = max(priorities)
        projects = self._turns.choices((priority,))
        project = projects[0] if len(projects) == 1 else self._next_project(projects)
        return self._turns.first((priority, project))

    def _next_project(self, names: list[str]) -> str:
        """Return the project that uses the fewest slots for its weight (weighted max-min fairness).

        With fewer slots than projects, most of them use none. Such ties are broken by stride scheduling (Waldspurger
        and Weihl, 1995): each turn advances the project's virtual time by the inverse of its weight.
        """
        state = self._state
        weights = {name: state.projects[name].weight if name in state.projects else 1 for name in names}

        def rank(name: str) -> tuple[float, float]:
            virtual_time = max(self._virtual_times.get(name, 0.0), self._virtual_now)
            return state.index.usage[name].slots / weights[name], virtual_time

        chosen = min(names, key=rank)
        self._virtual_now = min(rank(name)[1] for name in names)
        self._virtual_times[chosen] = rank(chosen)[1] + 1 / weights[chosen]
        return chosen

    def _visit(self, transaction: Transaction, path: Path) -> bool:
        """Serve a queue or set it aside. Return whether its lane may have more to offer."""
        lane, keys = path[-2:]
        reply = transaction.run(placing.serve, self._conditions, lane, keys, self._is_wanted)
        if reply.error is not None:
            self._set_aside(path, ("bug", lane), self._state.clock.now_ms + BUG_PAUSE_MS)
            return False
        blocked: Blocked | None = reply.value
        if blocked is None:
            self._follow_writes()
            self._turns.send_back(path)
            return True
        if blocked.obstacle.reason is Reason.SLOTS and not self._state.index.free:
            return False  # the lane keeps its turn for the next free slot
        blocker = self._blocker_of(blocked.obstacle, blocked.demand)
        self._set_aside(path[:-1] if blocked.is_whole_lane else path, blocker, blocked.obstacle.until_ms)
        return not blocked.is_whole_lane

    # ---- blocked queues

    def _blocker_of(self, obstacle: Obstacle, demand: Demand) -> Blocker:
        """Return what a queue waits for. If one queue with this blocker cannot start, no other can."""
        lane, options = demand.lane, demand.options
        if obstacle.reason in (Reason.LIMIT_PAUSED, Reason.CONCURRENCY, Reason.RATE):
            return "bucket", obstacle.subject
        if obstacle.reason not in (Reason.SLOTS, Reason.PROJECT_SLOTS):
            return obstacle.reason, obstacle.subject

        blocker: Blocker = ("room", lane.project, options.selectors, options.resources)
        if options.gang or options.max_per_executor or options.calls_per_worker > 1 or lane.avoided:
            blocker = ("room", lane)
        if fit.could_ever_fit(self._state, self._conditions, demand):
            self._without_room[blocker] = demand
        return blocker

    def _set_aside(self, path: Path, blocker: Blocker, until_ms: Millis) -> None:
        self._turns.set_aside(path, blocker)
        self._sample = None
        if 0 < until_ms < self._alarm_times.get(blocker, fit.UNLIMITED):
            self._alarm_times[blocker] = until_ms
            heappush(self._alarms, (until_ms, next(self._alarm_numbers), blocker))

    def _follow_writes(self) -> None:
        """Add and remove queues, and wake blockers, as the new writes of the transaction require."""
        state = self._state
        wakes_all = False
        for table, key, old in state.journal[self._seen_writes :]:
            if table is state.calls:
                self._follow_call(old, table.get(key))
            elif table.name in _WAKING_TABLES:
                wakes_all = True
        if wakes_all:
            self.wake_all()
        self._seen_writes = len(state.journal)

    def _follow_call(self, old: Call | None, call: Call | None) -> None:
        if call is not None and call.phase is Phase.QUEUED:
            self._turns.add((*_path_of(lane_of(call)), call.keys))
        if old is None:
            return
        if old.phase is Phase.QUEUED:
            lane = lane_of(old)
            if old.keys not in self._state.index.lanes.get(lane, ()):
                self._turns.remove((*_path_of(lane), old.keys))
        if old.lease is not None:
            self._is_room_freed = True
        for bucket in old.holds:
            self._turns.wake(("bucket", bucket))

    def _catch_up(self) -> None:
        """Do a slice of the work that may concern many queues."""
        state = self._state
        for _ in range(CATCH_UP_MAX):
            if self._alarms and self._alarms[0][0] <= state.clock.now_ms:
                blocker = heappop(self._alarms)[2]
                self._alarm_times.pop(blocker, None)
                self._turns.wake(blocker)
            elif self._to_wake:
                blocker = self._to_wake.pop()
                self._without_room.pop(blocker, None)
                self._turns.wake(blocker)
            elif self._unseen_lanes:
                self._add_unseen_queue()
            elif self._is_room_freed and self._without_room:
                self._to_wake = list(reversed(self._without_room))
                self._is_room_freed = False
            else:
                self._is_room_freed = False
                return

    def _add_unseen_queue(self) -> None:
        lane = self._unseen_lanes[-1]
        queues = self._state.index.lanes.get(lane, {})
        if not self._unseen_keys:
            self._unseen_keys = list(reversed(queues))
        if self._unseen_keys:
            keys = self._unseen_keys.pop()
            if keys in queues:
                self._turns.add((*_path_of(lane), keys))
        if not self._unseen_keys:
            self._unseen_lanes.pop()

    # ---- sharing slots with short and async calls

    def _lanes_wanting_slots(self) -> list[tuple[Lane, Options]]:
        """Return some of the lanes that lack only a slot, with their options."""
        if self._sample is not None:
            return self._sample
        state = self._state
        lanes = list(islice(self._turns.open_names(_LANE_DEPTH), SAMPLE_LANES))
        lanes += [demand.lane for demand in islice(self._without_room.values(), SAMPLE_LANES)]
        self._sample = []
        for lane in dict.fromkeys(lanes):
            for queue in islice(state.index.lanes.get(lane, {}).values(), 1):
                self._sample.append((lane, options_of(state, state.calls[queue.first()])))
        return self._sample

    def _is_wanted(self, demand: Demand, load: Load) -> bool:
        """Whether a lane of the same or a higher priority could use a slot of this executor."""
        state = self._state
        assert load.executor is not None
        if len(state.index.lanes) == 1:
            return False
        for lane, options in self._lanes_wanting_slots():
            if lane == demand.lane or lane.priority < demand.lane.priority or lane not in state.index.lanes:
                continue
            if fit.mismatch(state, self._conditions, load.executor, options) is None:
                return True
        return False


def _path_of(lane: Lane) -> Path:
    return lane.priority, lane.project, lane.function, lane
