"""Decides whose turn it is, and keeps blocked queues out of the way until their blocker changes.

The queues are the leaves of a tree whose levels are priority, project, function, lane and keys. The children of a
node take turns, so a function with a million keys gets no more turns than a function with one.

A blocked child is set aside in a line of its parent, under whatever blocks it. Waking the blocker only opens that
line. The planner then tries the children of the line in order, and the first child that is still blocked closes the
line again. A limit that frees one place therefore costs two visits, however many queues wait for it.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterator
from typing import Any, TypeAlias

Path: TypeAlias = tuple[Any, ...]  #: the names of the nodes from the root down
Blocker: TypeAlias = Hashable
_READY: Blocker = "ready"  #: the line of the children that are not known to be blocked; it is always open
_EXHAUSTED: Blocker = "exhausted"  #: the line of the nodes that have no open line; it is never open


class _Node:
    """Each child is in exactly one line. No line is empty, and no node except the root is without children."""

    __slots__ = ("children", "line_of", "lines", "name", "open", "parent")

    def __init__(self, parent: "_Node | None", name: Any) -> None:
        self.parent = parent
        self.name = name
        self.children: dict[Any, _Node] = {}  #: empty if the children are leaves
        self.line_of: dict[Any, Blocker] = {}
        self.lines: dict[Blocker, OrderedDict[Any, None]] = {}
        self.open: OrderedDict[Blocker, None] = OrderedDict()  #: the open lines, which take turns too


class Turns:
    """The tree. All paths that are added must have the same length."""

    def __init__(self) -> None:
        self._root = _Node(None, None)
        self._closed: dict[Blocker, dict[_Node, None]] = {}  #: the nodes in which the line of a blocker is closed

    def add(self, path: Path) -> None:
        """Add a queue, unless it is in the tree."""
        node = self._root
        for name in path[:-1]:
            if name not in node.children:
                node.children[name] = _Node(node, name)
            node = node.children[name]
        if path[-1] not in node.line_of:
            self._move(node, path[-1], _READY)

    def remove(self, path: Path) -> None:
        """Remove a queue, if it is in the tree."""
        node = self._find(path[:-1])
        if node is not None and path[-1] in node.line_of:
            self._move(node, path[-1], None)

    def choices(self, prefix: Path) -> list[Any]:
        """Return the children of a node that are not set aside, in the order of their turns."""
        node = self._find(prefix)
        if node is None:
            return []
        return list(node.lines.get(_READY, ()))

    def first(self, prefix: Path) -> Path | None:
        """Return the path of the queue below a node whose turn it is; None if all queues there are set aside."""
        node, path = self._find(prefix), prefix
        if node is None or not node.open:
            return None
        while node is not None:
            name = next(iter(node.lines[next(iter(node.open))]))
            path += (name,)
            node = node.children.get(name)
        return path

    def open_names(self, depth: int) -> Iterator[Any]:
        """Yield the names at one level of the tree that are not set aside. The tree must not change meanwhile."""
        return _open_names(self._root, depth)

    def send_back(self, path: Path) -> None:
        """End the turn of a queue, and of each node above it."""
        node: _Node | None = self._root
        for name in path:
            if node is None:
                return
            line = node.line_of.get(name)
            if line in node.open:
                node.open.move_to_end(line)
                if line is _READY:
                    node.lines[_READY].move_to_end(name)
                else:
                    self._move(node, name, _READY)
            node = node.children.get(name)

    def set_aside(self, path: Path, blocker: Blocker) -> None:
        """Skip a queue, or a node with all its queues, until the blocker is woken."""
        node = self._find(path[:-1])
        if node is None or path[-1] not in node.line_of:
            return
        node.open.pop(blocker, None)
        self._closed.setdefault(blocker, {})[node] = None
        self._move(node, path[-1], blocker)

    def wake(self, blocker: Blocker) -> None:
        """Open the lines of a blocker. They come first, because new queues could otherwise overtake them forever."""
        for node in self._closed.pop(blocker, ()):
            node.open[blocker] = None
            node.open.move_to_end(blocker, last=False)
            if node.parent is not None and node.parent.line_of[node.name] is _EXHAUSTED:
                self._move(node.parent, node.name, _READY)

    def blockers(self) -> list[Blocker]:
        return list(self._closed)

    def _find(self, path: Path) -> _Node | None:
        node = self._root
        for name in path:
            if name not in node.children:
                return None
            node = node.children[name]
        return node

    def _move(self, node: _Node, name: Any, line: Blocker | None) -> None:
        """Move a child to a line, or remove it if `line` is None. Then update the ancestors to match."""
        while True:
            old_line = node.line_of.get(name)
            if old_line != line:
                if old_line is not None:
                    self._leave(node, name, old_line)
                if line is None:
                    node.children.pop(name, None)
                else:
                    node.line_of[name] = line
                    node.lines.setdefault(line, OrderedDict())[name] = None
                if line is _READY:
                    node.open.setdefault(_READY)

            parent = node.parent
            if parent is None:
                return
            if not node.line_of:
                line = None
            elif not node.open:
                line = _EXHAUSTED
            elif parent.line_of.get(node.name, _EXHAUSTED) is _EXHAUSTED:
                line = _READY
            else:
                return
            node, name = parent, node.name

    def _leave(self, node: _Node, name: Any, line: Blocker) -> None:
        del node.line_of[name], node.lines[line][name]
        if node.lines[line]:
            return
        del node.lines[line]
        node.open.pop(line, None)
        nodes = self._closed.get(line, {})
        nodes.pop(node, None)
        if not nodes:
            self._closed.pop(line, None)


def _open_names(node: _Node, depth: int) -> Iterator[Any]:
    for line in node.open:
        for name in node.lines[line]:
            if depth == 1:
                yield name
            else:
                yield from _open_names(node.children[name], depth - 1)
