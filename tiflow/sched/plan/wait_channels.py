"""Names what a blocked queue waits for, and wakes the queue when that may have changed.

For example, the queues that need a GPU wait in one **wait channel**, and the queues that need the limit "api" wait in
another. The planner skips them until a call ends, or until that limit has room again.

Within a project and a priority, the queues of a channel wait in one line, and only the first of them is tried. So a
channel must be specific enough that no queue in its line can start if the first one cannot. There are four
exceptions, in which a queue waits longer than it must:

- Similar amounts of a resource share a line; see SIGNIFICANT_BITS.
- A queue that has waited longer than the owner of a reservation may use the reserved room, but keeps its place in its
  line, because sorting the lines for each reservation would cost too much.
- A cheap call waits behind a costly call that needs the same rate.
- A call with `at_most_once` waits for the heartbeat of an executor that may have died, and so do the calls behind it.
"""

from collections.abc import Hashable
from enum import Enum, auto
from heapq import heappop, heappush
from itertools import count

from tiflow.sched.plan import executor_choice, fit
from tiflow.sched.plan.demands import Conditions, Demand
from tiflow.sched.plan.fair_queuing import ChannelGroup, Path, RoundRobinTree, WaitChannel
from tiflow.sched.plan.obstacles import LIMIT_REASONS, ROOM_REASONS, UNLIMITED, Obstacle, Reason
from tiflow.sched.state.index import Bucket
from tiflow.sched.state.state import State
from tiflow.spec.model import Millis

WAKES_MAX = 1_000  #: wait channels that one plan wakes for alarms, and for each group
#: Requests that agree in this many leading bits wait in one line. Otherwise, calls that each ask for their own amount
#: of memory would all be tried whenever a call ends. The price is that a call may wait behind an older call of its
#: project that is up to an eighth larger.
SIGNIFICANT_BITS = 4


class Awaited(Enum):
    """The groups of wait channels. In addition, the buckets of each limit are a group, named by the limit's id."""

    ROOM = auto()  #: the end of a lease or of a reservation
    EXECUTOR = auto()  #: an executor that could run the call at all
    MEMORY = auto()  #: the end of a lease or the removal of a call, either of which may let a held run begin
    RATES = auto()  #: room in all of several rates that count a cost and have no key
    OTHER = auto()


def channel_of(state: State, conditions: Conditions, demand: Demand, obstacle: Obstacle) -> WaitChannel:
    """Return what a queue with this obstacle waits for."""
    sched_class, options = demand.sched_class, demand.options
    if obstacle.reason in LIMIT_REASONS:
        return _limit_channel(state, demand, obstacle)
    if obstacle.reason is Reason.COST:
        return claim_channel(obstacle.subject)
    if obstacle.reason is Reason.TOO_COSTLY:
        return obstacle.subject[0], (Reason.TOO_COSTLY, demand.call.keys)
    if obstacle.reason is Reason.LIMIT_RESERVED:
        return Awaited.ROOM, obstacle.subject
    if obstacle.reason is Reason.WARM_EXECUTOR:
        return Awaited.ROOM, sched_class
    if obstacle.reason is Reason.RUN_HELD:
        return Awaited.MEMORY, sched_class.project
    # These reasons spare some scheduling classes of the project.
    if obstacle.reason in (Reason.PROJECT_MEMORY, Reason.PROJECT_STALLED):
        return Awaited.OTHER, sched_class
    if obstacle.reason not in ROOM_REASONS:
        return Awaited.OTHER, (obstacle.reason, obstacle.subject)

    shape: Hashable = (options.selectors, demand.slots, options.max_per_executor)
    if conditions.load_failures:
        shape = shape, conditions.release_of(demand.call)
    if conditions.exposures:
        shape = shape, sched_class.project, demand.author
    if not fit.could_ever_fit(state, conditions, demand):
        return Awaited.EXECUTOR, (shape, options.resources)
    # A scheduling class has a line of its own if its room differs from that of similar classes. Only few classes can
    # be in this case.
    is_capped = options.max_per_executor and demand.call.owner in state.index.owned_running
    if is_capped or sched_class in conditions.reservations.by_class or executor_choice.count_shared(state, demand):
        return Awaited.ROOM, sched_class
    resources = tuple((name, _rounded(amount)) for name, amount in options.resources)
    avoided = sched_class.avoided, conditions.refusing.get(sched_class.function)
    return Awaited.ROOM, (shape, resources, avoided, options.preemptible, _rounded(options.timeout_ms))


def _limit_channel(state: State, demand: Demand, obstacle: Obstacle) -> WaitChannel:
    """Return the bucket that a queue waits for, or one channel for all rates with a cost that its keys share.

    Such a rate refuses each key's queue separately. If each rate had its own line, all these queues would move to the
    other line whenever another rate became the scarce one."""
    bucket: Bucket = obstacle.subject
    if obstacle.reason is not Reason.RATE or not demand.call.keys:
        return bucket
    shared = tuple((limit, key) for limit, key in demand.buckets if not key and limit in state.index.limits_with_cost)
    if len(shared) > 1 and bucket in shared:
        return Awaited.RATES, shared
    return bucket


def claim_channel(bucket: Bucket) -> WaitChannel:
    """Return the wait channel for a costly call for which a part of a bucket's rate is held back.

    The channel is separate, so that the call does not wait behind the cheaper calls that must leave that part free.
    """
    limit_id, key = bucket
    return limit_id, (Reason.COST, key)


def _rounded(amount: int) -> int:
    dropped_bits = max(0, amount.bit_length() - SIGNIFICANT_BITS)
    return amount >> dropped_bits << dropped_bits


class Waker:
    """Wakes wait channels when their time has come, and wakes groups of channels in slices.

    Attributes:
        alarms: A heap of the log times at which channels are woken.
        pending: By group, how many of its oldest channels must still be woken.
    """

    def __init__(self, tree: RoundRobinTree) -> None:
        self.alarms: list[tuple[Millis, int, WaitChannel]] = []
        self.pending: dict[ChannelGroup, int] = {}
        self._tree = tree
        self._alarm_times: dict[WaitChannel, Millis] = {}  #: the earliest alarm of each wait channel
        self._alarm_numbers = count()  #: they break ties, because wait channels have no order

    def set_aside(self, path: Path, channel: WaitChannel, until_ms: Millis) -> None:
        """Set a queue or a scheduling class aside. Unless `until_ms` is 0, wake its wait channel at that log time."""
        self._tree.set_aside(path, channel)
        if 0 < until_ms < self._alarm_times.get(channel, UNLIMITED):
            self._alarm_times[channel] = until_ms
            heappush(self.alarms, (until_ms, next(self._alarm_numbers), channel))

    def wake_groups(self, *groups: ChannelGroup) -> None:
        """Schedule all present wait channels of these groups to be woken, which `catch_up` does in slices."""
        for group in groups:
            if group in self._tree.closed:
                self.pending[group] = len(self._tree.closed[group])

    def catch_up(self, now_ms: Millis) -> set[WaitChannel]:
        """Wake a slice of the wait channels that are due. Return those whose time has come."""
        timed: set[WaitChannel] = set()
        for _ in range(WAKES_MAX):
            if not self.alarms or self.alarms[0][0] > now_ms:
                break
            _, _, channel = heappop(self.alarms)
            self._alarm_times.pop(channel, None)
            timed.update(channel[1] if channel[0] is Awaited.RATES else [channel])
            self._tree.wake(channel)

        # Room comes first, because a lower priority would take the room while a large group is being woken.
        self._wake_oldest(Awaited.ROOM, WAKES_MAX)
        wakes_left = WAKES_MAX
        while self.pending and wakes_left > 0:
            wakes_left -= self._wake_oldest(next(iter(self.pending)), wakes_left)
        return timed

    def _wake_oldest(self, group: ChannelGroup, most: int) -> int:
        """Wake up to `most` pending wait channels of a group, and return their number."""
        channels = self._tree.closed.get(group, ())
        pending = min(self.pending.pop(group, 0), len(channels))
        if pending > most:
            self.pending[group] = pending - most
        for _ in range(min(pending, most)):
            self._tree.wake(next(iter(channels)))
        return min(pending, most)
