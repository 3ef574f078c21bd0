"""The queues, which are the only view that the planner has of waiting work."""

from hashlib import blake2b
from itertools import chain
from typing import Any, TypeAlias

from msgspec import Struct, msgpack

from tiflow.sched.state.callees import callee_of
from tiflow.sched.state.calls import Call, Hold, Kind
from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import placement_of
from tiflow.sched.state.sorted_set import SortedSet
from tiflow.security.principal import ADMIN
from tiflow.spec.model import DEFAULT_PROJECT

_encode = msgpack.Encoder().encode


class SchedulingClass(Struct, frozen=True, cache_hash=True):
    """What calls have in common if the same executors and the same limits suit them.

    A scheduling class has one queue for each combination of limit keys. It names a function and not its options, so a
    deploy moves no call, however many are waiting.
    """

    priority: int
    project: str
    function: str
    version: str = ""  #: "" for the current version
    placement: tuple[Any, ...] = ()  #: see `placement_of`
    #: Each map has its own scheduling class, so that a large map does not delay other calls of its function.
    map: int = 0
    avoided: tuple[str, ...] = ()  #: the uids of the executors on which the calls were recently lost
    is_alone: bool = False
    has_limits_already: bool = False  #: whether the calls are workflows that have acquired their limits earlier
    is_held: bool = False  #: whether the calls are new runs that wait for memory; see `actions.busy.held_workflows`
    #: Whether the calls have an author other than an administrator; None if they may run on any executor.
    is_limited: bool | None = None


class Queue(Struct, gc=False):
    """The uids of the calls that wait in one scheduling class with the same keys, oldest first.

    If calls have many different keys, most queues have only one or two calls. They do without a set, to save memory.
    """

    head: int = 0  #: 0 if the queue is empty
    second: int = 0  #: 0 if the queue has fewer than two calls
    tail: SortedSet[int] | None = None  #: the other uids; None if there are none
    items: int = 0  #: the sum of `Call.count`

    def add(self, call: Call) -> None:
        self.items += call.count
        if not self.head:
            self.head = call.uid
        elif not self.second:
            self.head, self.second = sorted((self.head, call.uid))
        else:
            self.head, self.second, later = sorted((self.head, self.second, call.uid))
            if self.tail is None:
                self.tail = SortedSet()
            self.tail.update(later, 1)

    def add_single_calls(self, uids: list[int]) -> None:
        """Add calls that have one item each. This takes time in proportion to the length of the queue."""
        self.items += len(uids)
        uids = sorted(filter(None, chain((self.head, self.second), self.tail or (), uids)))
        self.head = uids[0]
        if len(uids) > 1:
            self.second = uids[1]
        if len(uids) > 2:
            self.tail = SortedSet(uids[2:])

    def remove(self, call: Call) -> None:
        self.items -= call.count
        leaving = call.uid
        if leaving == self.head:
            self.head = leaving = self.second
        if self.tail is None:
            self.second = 0
            return
        if leaving == self.second:
            self.second = leaving = self.tail.first
        self.tail.update(leaving, -1)
        if not self.tail.size:
            self.tail = None


Queues: TypeAlias = dict[SchedulingClass, dict[tuple[str, ...], Queue]]  #: by scheduling class and by keys


def sched_class_of(call: Call) -> SchedulingClass:
    """Return the scheduling class of a queued call."""
    request = call.request
    placement: tuple[Any, ...] = ()
    if request.overrides is not None:
        placement = placement_of(request.overrides)
    map_uid = call.owner if call.kind is Kind.ITEMS and not call.is_batch else 0
    avoided = call.lost_on if call.avoid_until_ms else ()
    is_held = call.hold is Hold.HELD
    # The event of a follow-up is in the variables of its process, and each held run needs its own check for room.
    is_alone = call.is_alone or request.cause is not None or is_held
    author = call.recorded_author if call.author else request.author  # this saves a call on the hot path
    is_limited = None if not author or (author == ADMIN and request.project == DEFAULT_PROJECT) else author != ADMIN
    return SchedulingClass(
        call.priority,
        request.project,
        request.function,
        call.version,
        placement,
        map_uid,
        avoided,
        is_alone,
        bool(call.holds),
        is_held,
        is_limited,
    )


def sharing_key(sched_class: SchedulingClass, template: Template) -> bytes:
    """Return a digest that is equal for calls which may share an allocation. They run with the version `template`."""
    code = sched_class.function
    if template.process_key and not template.version:  # the function of a script can have many templates
        callee = callee_of(template)
        if callee.identity:
            code = template.process_key + callee.identity
        elif not callee.functions:  # different pickled functions can have the same name
            code = template.process_key + callee.function
    alike = (sched_class.priority, code, template.version, sched_class.placement, sched_class.map)
    return blake2b(_encode(alike), digest_size=16).digest()
