"""Sends the code and the options of calls to an executor once per session, instead of once per call.

Both ends of a session keep a numbered list of templates; see `Assignment.template` in tiflow.proto. The leader alone
decides what the list holds. The stream is reliable and ordered, so the executor confirms nothing.
"""

from hashlib import sha256

from msgspec import Struct, msgpack

from tiflow.compat import wire
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec.model import TaskSpec

#: Bounds on the memory of the executor. A full list is emptied, and the templates that are in use are sent again.
TEMPLATES_MAX, TEMPLATES_BYTES_MAX = 256, 32 << 20


class EncodedTaskSpec(Struct, frozen=True):
    """The code and the options of calls, ready to be sent. Sessions remember only the digest."""

    spec: TaskSpec
    data: bytes
    digest: bytes

    @classmethod
    def of(cls, spec: TaskSpec) -> "EncodedTaskSpec":
        data = msgpack.encode(wire.task_to_send(spec))
        return cls(spec, data, sha256(data).digest())


class SentTemplates:
    """The templates that the executor of one session knows."""

    def __init__(self) -> None:
        #: By project, uid and digest. An executor prepares a template with the files of its project, so projects
        #: never share a number, even for the same code.
        self._numbers: dict[tuple[str, int, bytes], int] = {}
        self._size_bytes = 0

    def attach(self, assignment: pb.Assignment, encoded: EncodedTaskSpec) -> None:
        """Give an assignment its template, or only the number if it is known. The caller must send the assignment."""
        key = assignment.project, assignment.project_uid, encoded.digest
        if key in self._numbers:
            assignment.template, assignment.project = self._numbers[key], ""
            return
        if len(self._numbers) >= TEMPLATES_MAX or self._size_bytes + len(encoded.data) > TEMPLATES_BYTES_MAX:
            self._numbers.clear()
            self._size_bytes = 0
        assignment.template = self._numbers[key] = len(self._numbers) + 1
        assignment.spec = encoded.data
        self._size_bytes += len(encoded.data)
