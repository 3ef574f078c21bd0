"""Sends the code and the options of calls to an executor once per session, instead of once per call.

Both ends of a session keep a numbered list of templates; see `Assignment.template` in tiflow.proto. The leader alone
decides what the list holds. The stream is reliable and ordered, so the executor confirms nothing.
"""

from hashlib import sha256

from tiflow.rpc import tiflow_pb2 as pb

#: Bounds on the memory of the executor. A full list is emptied, and the templates that are in use are sent again.
TEMPLATES_MAX, TEMPLATES_BYTES_MAX = 256, 32 << 20


class SentTemplates:
    """The templates that the executor of one session knows."""

    def __init__(self) -> None:
        #: By project and digest. An executor prepares a template with the files of its project, so projects never
        #: share a number, even for the same code.
        self._numbers: dict[tuple[str, bytes], int] = {}
        self._size_bytes = 0

    def shorten(self, assignment: pb.Assignment) -> None:
        """Number the template of an assignment, and remove it if it is known. The caller must send the assignment."""
        group = assignment.group
        key = assignment.project, sha256(group).digest()
        if key in self._numbers:
            assignment.template = self._numbers[key]
            assignment.group, assignment.project = b"", ""
            return
        if len(self._numbers) >= TEMPLATES_MAX or self._size_bytes + len(group) > TEMPLATES_BYTES_MAX:
            self._numbers.clear()
            self._size_bytes = 0
        assignment.template = self._numbers[key] = len(self._numbers) + 1
        self._size_bytes += len(group)
