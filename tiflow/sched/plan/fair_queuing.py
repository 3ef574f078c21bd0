"""Decides which queue is next, and keeps blocked queues out of the way until they are woken.

The queues are the leaves of a tree whose levels are priority, project, function, scheduling class and keys. Of the
children of a node, the one that holds the fewest slots goes first. So a function with a million keys gets no more
slots than a function with one.

Of the children that hold equally many slots, the one with the smallest **debt** goes first. A debt is the time for
which a child has held slots, beyond the time of its least served competitor. So a function with short calls gets many
turns for each turn of a function with long calls. This is start-time fair queuing (Goyal, Vin and Cheng, 1996), which
needs to know the length of a call only afterwards. Children with equal debts keep their order.

A blocked child is set aside in a line of its parent, under a wait channel that names what the child waits for. Waking
the channel only opens that line. The planner then tries the children of the line, and the first child that is still
blocked closes the line again. A limit that frees one place therefore costs two visits, however many queues wait in
the line.

An only child is set aside together with its parent. So a thousand functions that each have one class wait in one line
of their project, and so do a thousand classes that each have one key.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import chain, islice
from typing import Any, TypeAlias

Path: TypeAlias = tuple[Any, ...]  #: the names of the nodes from the root down
ChannelGroup: TypeAlias = Hashable  #: names the wait channels that one event wakes, such as all buckets of a limit
WaitChannel: TypeAlias = tuple[ChannelGroup, Any]
#: Only this many children are compared by their slots. A served child goes to the back, so all children move up.
COMPARED_MAX = 64
#: Longer use is forgiven, so that one call that hung for a day does not cost its function another day.
DEBT_MS_MAX = 600_000
LONG_CALL_MS = DEBT_MS_MAX // 2  #: see `_Node.settle_debts`
_READY: WaitChannel = ("ready", None)  #: the line of the children that are not known to be blocked; it is always open
#: The line of the exhausted nodes in which a line has opened; it is always open.
_WOKEN: WaitChannel = ("woken", None)
_EXHAUSTED: WaitChannel = ("exhausted", None)  #: the line of the nodes that have no open line; it is never open


class _Node:
    """A node in the planner's tree of queues, such as a project or a function.

    Its children are grouped into ordered lines: for example, one for the ready children, and one for each wait
    channel. Each child is in exactly one line. No line is empty, and no node except the root.
    """

    __slots__ = ("charged_at_ms", "debts_ms", "line_of", "lines", "open", "overtaken", "parent", "path")

    def __init__(self, parent: "_Node | None", path: Path) -> None:
        self.parent = parent
        self.path = path
        self.line_of: dict[Any, WaitChannel] = {}  #: by the name of the child
        self.lines: dict[WaitChannel, OrderedDict[Any, None]] = {}
        self.open: OrderedDict[WaitChannel, None] = OrderedDict()  #: the open lines, which take turns too
        self.overtaken: Any = None  #: the ready child that a woken line has overtaken since that child's last turn
        #: By name. No entry means no debt, so a child gains no credit while it is blocked or absent. A debt outlasts
        #: its child, whose queue may be empty only while its call runs.
        self.debts_ms: dict[Any, float] = {}
        #: By name, in the order of the latest charges, the wall clock of the latest charge or grant.
        self.charged_at_ms: dict[Any, int] = {}

    def compared_names(self) -> Iterator[Any]:
        """Return the children that compete for the next slot: the first COMPARED_MAX that are not set aside."""
        names = chain.from_iterable(map(self.lines.__getitem__, self.open))
        return islice(names, COMPARED_MAX)

    def poorest_child(self, slots_at: Callable[[Path], int]) -> Path:
        """Return the child to serve next: the first with the fewest slots, and then with the smallest debt."""
        ranks: dict[Path, tuple[int, float]] = {}
        for name in self.compared_names():
            path = (*self.path, name)
            ranks[path] = slots_at(path), self.debts_ms.get(name, 0)
            if ranks[path] == (0, 0):
                return path
        return min(ranks, key=ranks.__getitem__)

    def settle_debts(self, served: Any, slots_at: Callable[[Path], int], wall_ms: int) -> None:
        """Reduce all debts by the smallest debt among the children that have just competed for a slot.

        A child that holds slots also owes the time since its latest charge or grant, beyond LONG_CALL_MS. Otherwise,
        a call that runs for hours would keep the smallest debt at zero, and all other debts would rise to their bound
        and tie. Shorter calls must not count here, because their time is charged when they end.
        """
        least_ms = self.debts_ms[served]
        for name in self.compared_names():
            debt_ms = self.debts_ms.get(name, 0)
            if debt_ms >= least_ms:
                continue
            if slots_at((*self.path, name)):
                debt_ms += max(wall_ms - self.charged_at_ms.get(name, 0) - LONG_CALL_MS, 0)
            least_ms = min(least_ms, debt_ms)
            if not least_ms:
                return
        self.debts_ms = {name: ms - least_ms for name, ms in self.debts_ms.items() if ms > least_ms}


class RoundRobinTree:
    """The planner's tree of queues, which decides which queue is served next. All paths have the same length.

    Attributes:
        closed: By group and wait channel, the nodes in which the line of the channel is closed. The channel that was
            closed first comes first. No group and no channel is empty. Only this class writes to it.
    """

    def __init__(self, fixed_levels: int) -> None:
        """Create an empty tree. Nodes in the top `fixed_levels` are never set aside, so `choices` lists them."""
        self._fixed_levels = fixed_levels
        self._nodes: dict[Path, _Node] = {(): _Node(None, ())}  #: without the leaves
        self.closed: dict[ChannelGroup, OrderedDict[WaitChannel, dict[_Node, None]]] = {}

    def add(self, path: Path) -> None:
        """Add a queue, unless it is in the tree."""
        fork, depth = self._nodes[()], 0  # the lowest node of the path that exists already
        while path[: depth + 1] in self._nodes:
            depth += 1
            fork = self._nodes[path[:depth]]
        if path[depth] in fork.line_of:
            return
        node = fork
        for length in range(depth + 1, len(path)):
            node = self._nodes[path[:length]] = _Node(node, path[:length])
        self._move(node, path[-1], _READY)

        # The fork, or a node above it, may have been set aside on a wait channel that does not concern this queue.
        had_one_child = len(fork.line_of) == 2
        while had_one_child and fork.parent is not None:
            self._move(fork.parent, fork.path[-1], _READY)
            fork = fork.parent
            had_one_child = len(fork.line_of) == 1

    def remove(self, path: Path) -> None:
        """Remove a queue, if it is in the tree."""
        node = self._nodes.get(path[:-1])
        if node is not None and path[-1] in node.line_of:
            self._move(node, path[-1], None)

    def choices(self, prefix: Path) -> list[Any]:
        """Return the children of a node that are not set aside, in round-robin order."""
        return list(self._nodes[prefix].lines.get(_READY, ()))

    def first(self, prefix: Path, slots_at: Callable[[Path], int] | None = None) -> Path | None:
        """Return the path of the next queue below a node; None if all queues there are set aside.

        `slots_at` returns how many slots a node or a queue holds. Without it, only the round-robin order counts.
        """
        node, path = self._nodes.get(prefix), prefix
        if node is None or not node.open:
            return None
        while node is not None:
            if slots_at is not None and len(node.line_of) > 1:
                path = node.poorest_child(slots_at)
            else:
                line = next(iter(node.open))
                path += (next(iter(node.lines[line])),)
            node = self._nodes.get(path)
        return path

    def is_in_channel_line(self, path: Path) -> bool:
        """Whether a node or a queue, or an ancestor, is still listed under a wait channel, even a woken channel."""
        lines = (self._nodes[path[:depth]].line_of[name] for depth, name in enumerate(path))
        return any(line not in (_READY, _WOKEN, _EXHAUSTED) for line in lines)

    def open_names(self, prefix: Path, depth: int) -> Iterator[Any]:
        """Yield the names `depth` levels below a node that are not set aside. The tree must not change meanwhile."""
        node = self._nodes[prefix]
        for line in node.open:
            for name in node.lines[line]:
                if depth == 1:
                    yield name
                else:
                    yield from self.open_names((*prefix, name), depth - 1)

    def open_queues(self, prefix: Path) -> Iterator[Path]:
        """Yield the queues below a node that are not set aside, in order. The tree must not change meanwhile."""
        if prefix not in self._nodes:
            yield prefix
            return
        for name in self.open_names(prefix, depth=1):
            yield from self.open_queues((*prefix, name))

    def siblings(self, depth: int) -> Iterator[Collection[Any]]:
        """Yield the names of the children of each node at this depth. The tree must not change meanwhile."""
        paths: list[Path] = [()]
        for _ in range(depth):
            paths = [(*path, name) for path in paths for name in self._nodes[path].line_of]
        for path in paths:
            yield self._nodes[path].line_of

    def closed_heads(self, group: ChannelGroup) -> Iterator[Path]:
        """Yield the path that each node would try first if a wait channel of this group were woken.

        The tree must not change during the iteration.
        """
        for channel, nodes in self.closed.get(group, {}).items():
            for node in nodes:
                path = (*node.path, next(iter(node.lines[channel])))
                yield self.first(path) or path

    def closed_names(self, group: ChannelGroup, depth: int) -> Iterator[Any]:
        """Yield the names at one depth, such as scheduling classes, that wait for a channel of this group.

        The tree must not change during the iteration.
        """
        for channel, nodes in self.closed.get(group, {}).items():
            for node in nodes:
                for name in node.lines[channel]:
                    path = (*node.path, name)
                    if len(path) >= depth:
                        yield path[depth - 1]
                    else:
                        yield from self.open_names(path, depth - len(path))

    def debt_ms(self, path: Path) -> float:
        """Return the debt of a node or a queue of the tree."""
        return self._nodes[path[:-1]].debts_ms.get(path[-1], 0)

    def charge(self, path: Path, time_ms: float, wall_ms: int) -> None:
        """Add time spent in slots to the debt of a node or a queue, unless nothing waits below its parent."""
        parent, name = self._nodes.get(path[:-1]), path[-1]
        if parent is None:
            return
        debts_ms, charged_at_ms = parent.debts_ms, parent.charged_at_ms
        debts_ms[name] = min(debts_ms.get(name, 0) + time_ms, DEBT_MS_MAX)
        charged_at_ms.pop(name, None)
        charged_at_ms[name] = wall_ms
        # This bounds the memory, and also the wait of a debtor behind an endless stream of new names.
        if len(charged_at_ms) > COMPARED_MAX:
            oldest = next(iter(charged_at_ms))
            del charged_at_ms[oldest]
            debts_ms.pop(oldest, None)

    def inherit_debt(self, path: Path, sibling: Any, wall_ms: int) -> None:
        """Raise the debt of a node to the debt of a sibling."""
        parent = self._nodes.get(path[:-1])
        if parent is None:
            return
        lacks_ms = parent.debts_ms.get(sibling, 0) - parent.debts_ms.get(path[-1], 0)
        if lacks_ms > 0:
            self.charge(path, lacks_ms, wall_ms)

    def send_back(self, path: Path, slots_at: Callable[[Path], int], wall_ms: int) -> None:
        """Move a queue that was served, and each node above it, behind its siblings, and settle their debts."""
        for depth, name in enumerate(path):
            node = self._nodes.get(path[:depth])
            if node is None:
                return
            if name == node.overtaken:
                node.overtaken = None
            if name in node.charged_at_ms:
                node.charged_at_ms[name] = wall_ms
            if name in node.debts_ms:
                node.settle_debts(name, slots_at, wall_ms)
            line = node.line_of.get(name)
            if line is None or line not in node.open:
                continue
            node.open.move_to_end(line)
            if line is _READY:
                node.lines[_READY].move_to_end(name)
            else:
                self._move(node, name, _READY)

    def set_aside(self, path: Path, channel: WaitChannel) -> None:
        """Skip a queue, or a node with all its queues, until the wait channel is woken."""
        node = self._nodes.get(path[:-1])
        if node is None or path[-1] not in node.line_of:
            return
        while node.parent is not None and len(node.path) > self._fixed_levels:
            if len(node.line_of) > 1 or not node.open:
                break
            node, path = node.parent, node.path
        node.open.pop(channel, None)
        channels = self.closed.setdefault(channel[0], OrderedDict())
        channels.setdefault(channel, {})[node] = None
        self._move(node, path[-1], channel)

    def wake(self, channel: WaitChannel) -> None:
        """Let the queues of a wait channel be tried again. They overtake each ready sibling at most once."""
        channels = self.closed.get(channel[0])
        if channels is None:
            return
        for node in list(channels.get(channel, ())):
            self._forget_closed(node, channel)
            self._open(node, channel)

    def _open(self, node: _Node, line: WaitChannel) -> None:
        node.open[line] = None
        if _READY in node.open:
            # A map that refills its process is woken again and again. While all slots are busy, a ready child is not
            # even tried, so it could never join the line of that map's limit.
            first = next(iter(node.lines[_READY]))
            if first != node.overtaken:
                node.open.move_to_end(_READY)
            node.overtaken = first
        if node.parent is None or node.parent.line_of[node.path[-1]] is not _EXHAUSTED:
            return
        if len(node.path) <= self._fixed_levels:
            self._move(node.parent, node.path[-1], _READY)
        else:  # the node must not fall behind its siblings that were set aside as a whole
            self._open(node.parent, _WOKEN)
            self._move(node.parent, node.path[-1], _WOKEN)

    def _move(self, node: _Node, name: Any, line: WaitChannel | None) -> None:
        """List a node's child as ready or under a wait channel, or remove the child if `line` is None.

        The ancestors are then removed if they are empty, or are marked as ready or blocked to match their children.
        """
        while True:
            old_line = node.line_of.get(name)
            if old_line is not None and old_line != line:
                del node.line_of[name], node.lines[old_line][name]
                if not node.lines[old_line]:
                    del node.lines[old_line]
                    if old_line in node.open:
                        del node.open[old_line]
                    elif old_line is not _EXHAUSTED:
                        self._forget_closed(node, old_line)
            if line is not None:
                node.line_of[name] = line
                node.lines.setdefault(line, OrderedDict())[name] = None
            if line is _READY:
                node.open.setdefault(_READY)

            if node.parent is None:
                return
            name = node.path[-1]
            if not node.line_of:
                del self._nodes[node.path]
                line = None
            elif not node.open:
                line = _EXHAUSTED
            elif node.parent.line_of.get(name, _EXHAUSTED) is _EXHAUSTED:
                line = _READY
            else:
                return
            node = node.parent

    def _forget_closed(self, node: _Node, channel: WaitChannel) -> None:
        channels = self.closed[channel[0]]
        del channels[channel][node]
        if not channels[channel]:
            del channels[channel]
        if not channels:
            del self.closed[channel[0]]
