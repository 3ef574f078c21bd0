"""Turns calls into the parts of a message.

The calls of a part have consecutive positions in a job. They share their template, their traveling options, and the
jobs among their arguments.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from tiflow.client.futures.inputs import PendingCall
from tiflow.client.futures.templates import ClientTemplate
from tiflow.client.shipping.packed_calls import Attachments
from tiflow.python.encoding import call_item
from tiflow.rpc.api import codec
from tiflow.rpc.api.arguments import EncodedArguments
from tiflow.rpc.api.call_streams import PART_CALLS_MAX, CallsPart
from tiflow.spec.data.items import items_encode
from tiflow.spec.limit_option import limit_parameters
from tiflow.spec.model import InputJob, Python, TaskSpec
from tiflow.spec.record import share_defaults

#: A part takes no further calls at this size. Each lease of its calls takes its functions and blobs to an executor.
PART_BYTES, PART_BLOBS = 256 << 10, 256
CALL_BYTES, BLOB_BYTES, JOB_BYTES = 24, 100, 12  #: what the encoding of a call, a blob and an input adds
TEMPLATES_MAX = 256  #: whose names are remembered; the client keeps their blobs in the cluster for that long


@dataclass(eq=False)
class SentTemplate:
    """A template as the leader receives it: with the pickle of the first call's function."""

    task_spec: TaskSpec
    function: bytes
    size_bytes: int
    name: str = ""  #: the name under which the leader has stored it; "" until it has answered


def _sent_template(call: PendingCall, reader: str) -> SentTemplate:
    template = call.template
    work = template.task_spec.work
    if type(work) is Python:
        work = replace(work, functions=(call.function,))
    if template.shows_output:
        work = replace(work, reader=reader)
    task = replace(template.task_spec, work=work, count=0)
    share_defaults(task)
    return SentTemplate(task, call.function, len(codec.encode(task)))


class Part(Struct, eq=False):
    """Calls that the leader accepts or refuses together.

    Attributes:
        calls: The calls, until the leader has answered. They keep their blobs in the cluster.
        items: Their encoded arguments, for the same time.
        open: The number of its futures that are not done.
    """

    template: SentTemplate
    position: int = 0
    calls: list[PendingCall] = []
    items: list[Any] = []
    open: int = 0
    size_bytes: int = 0
    is_accepted: bool = False
    _blobs: int = 0
    _functions: dict[bytes, int] = {}  #: the number of each pickled function

    def add(self, call: PendingCall) -> int:
        """Add a call, and return by how many bytes the part has grown."""
        size_bytes = CALL_BYTES + len(call.arguments) + len(call.text) + BLOB_BYTES * len(call.blobs)
        size_bytes += sum(map(len, call.keys))
        if call.function not in self._functions:
            self._functions[call.function] = len(self._functions)
            size_bytes += len(call.function)
        if not self.calls:
            size_bytes += len(call.options) + JOB_BYTES * len(call.job_uids)
        self.calls.append(call)
        if type(self.template.task_spec.work) is Python:
            self.items.append(call_item(self._functions[call.function], call.arguments, [("", call.text)]))
        else:
            self.items.append(Raw(call.arguments))
        self.open += 1
        self.size_bytes += size_bytes
        self._blobs += len(call.blobs)
        return size_bytes

    def positions(self) -> range:
        """Return the positions of the calls, until the leader has answered."""
        return range(self.position, self.position + len(self.calls))

    def piece(self, start: int, stop: int) -> "Part":
        """Return a part with the calls at the positions [start, stop), which they keep."""
        piece = Part(self.template, start)
        for call in self.calls[start - self.position : stop - self.position]:
            piece.add(call)
        return piece

    def has_room_for(self, call: PendingCall) -> bool:
        if len(self.calls) >= PART_CALLS_MAX or self.size_bytes >= PART_BYTES:
            return False
        return not call.blobs or self._blobs + len(call.blobs) <= PART_BLOBS

    def message(self, job_uid: int) -> CallsPart:
        calls, template = self.calls, self.template
        arguments = EncodedArguments(items_encode(self.items), 0)
        if len(calls) > 1:
            arguments = replace(arguments, map_count=len(calls))
        if tuple(self._functions) != (template.function,):
            arguments = replace(arguments, functions=tuple(self._functions))
        if self._blobs:
            attachments = Attachments()
            for index, call in enumerate(calls):
                attachments.add(call.blobs, index)
            arguments = replace(arguments, attachments=attachments.result())
        if calls[0].keys:
            names = tuple(limit_parameters(use.limit for use in template.task_spec.limits))
            columns = zip(*(call.keys for call in calls), strict=True)
            keys = tuple(column[:1] if len(set(column)) == 1 else column for column in columns)
            arguments = replace(arguments, keywords=names, keys=keys)
        if calls[0].job_uids:
            arguments = replace(arguments, input_jobs=tuple(map(InputJob, calls[0].job_uids)))
        options = msgpack.decode(calls[0].options) if calls[0].options else {}
        return CallsPart(job_uid, self.position, template.name or template.task_spec, arguments, options)


class Parts:
    """Distributes calls over parts, and remembers which templates the leader has."""

    def __init__(self, reader: str) -> None:
        self._reader = reader
        self._templates: dict[ClientTemplate, SentTemplate] = {}

    def template_of(self, call: PendingCall) -> SentTemplate:
        if call.template not in self._templates:
            if len(self._templates) >= TEMPLATES_MAX:
                self._templates.clear()
            self._templates[call.template] = _sent_template(call, self._reader)
        return self._templates[call.template]

    def take(self, pending: deque[PendingCall], parts_max: int, room_bytes: int) -> list[Part]:
        """Remove the oldest calls from `pending`, and return their parts. The last call may exceed the room."""
        parts: list[Part] = []
        growing: dict[object, Part] = {}
        while pending and room_bytes > 0:
            call = pending[0]
            if call.future.is_claimed:
                pending.popleft()
                continue
            key = call.template, call.options, call.job_uids
            part = growing.get(key)
            if part is None or not part.has_room_for(call):
                if len(parts) == parts_max:
                    break
                part = growing[key] = Part(self._templates.get(call.template) or self.template_of(call))
                parts.append(part)
                if not part.template.name:
                    part.size_bytes = part.template.size_bytes
                    room_bytes -= part.size_bytes
            room_bytes -= part.add(pending.popleft())
        return parts
