"""The calls that `submit` and `map` make for a command. They have a plain item instead of two pickles."""

from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from typing import Any

from tiflow.client.futures.future import CallFuture
from tiflow.client.futures.inputs import PendingCall
from tiflow.client.futures.job import CallGroup
from tiflow.client.futures.queue import SubmitQueue
from tiflow.client.futures.templates import ClientTemplate
from tiflow.client.shipping.packed_calls import Packed
from tiflow.client.shipping.uploads import Upload
from tiflow.python import commands
from tiflow.python.limits import KeyReader
from tiflow.python.pickling.packing import Package
from tiflow.python.runner import Arguments, Function
from tiflow.spec.model import Blob


class _WaitingItem(Packed):
    """An item that can be encoded only when its futures are done, and its references are read."""

    def __init__(self, item: Any, sources: Sequence[Any], upload: Upload) -> None:
        super().__init__(Package([], inputs=list(sources)), upload)
        self.take_results()
        self._item, self._sources = item, sources

    def encode(self) -> tuple[bytes, list[Blob]]:
        values = {}
        for source, taken in zip(self._sources, self.package.inputs, strict=True):
            values[id(source)] = taken.result() if isinstance(taken, Future) else taken.get()
        item = commands.plain_item(self._item, lambda source: values[id(source)])
        return commands.encode_item([item]), []


def calls_of(
    task: Function,
    arguments: Iterable[Arguments],
    queue: SubmitQueue,
    group: CallGroup,
    template: ClientTemplate,
    keys: KeyReader,
    upload: Upload,
) -> list[PendingCall]:
    """Return calls for `SubmitQueue.add`. Raises TypeError and InvalidArgument if an argument is not an item."""
    calls = []
    for args, kwargs in arguments:
        commands.check_call(task, args, kwargs)
        sources: list[Any] = []
        commands.plain_item(args, sources.append)
        call = PendingCall(b"", b"", CallFuture(queue, group, task.__name__), template, keys.keys(args, kwargs))
        if sources:
            call.arguments = _WaitingItem(args[0], sources, upload)
            call.packed = [call.arguments]
        else:
            call.arguments = commands.encode_item(args)
        calls.append(call)
    return calls
