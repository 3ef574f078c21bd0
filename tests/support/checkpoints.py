"""Reads and writes the checkpoints of a job, as its members do."""

from collections.abc import Iterator
from typing import Any

from tiflow.client.job import Job
from tiflow.rpc import api
from tiflow.rpc.to_masters import MasterChannel
from tiflow.views.records import Checkpoint

PAGE = 1_000


class Checkpoints:
    """The key-value pairs of a job, stored by the masters.

    The first call of a later attempt fences all earlier ones, whose calls then raise FailedPrecondition. If the
    storage is unavailable, calls wait for up to the client's `timeout_s`. Then they raise Unavailable or
    OutcomeUnknown, and can be repeated.
    """

    def __init__(self, masters: MasterChannel, holder: api.CheckpointOwner) -> None:
        self._masters = masters
        self._holder = holder

    def put(self, key: str, value: bytes) -> None:
        """Store a value durably. Keys have at most 255 printable ASCII characters, values at most 4 MiB."""
        self._masters.call(api.PutCheckpoint(holder=self._holder, key=key, value=value))

    def get(self, key: str) -> bytes | None:
        """Return the value of a key; None if it does not exist."""
        found = self._masters.call(api.GetCheckpoint(holder=self._holder, key=key))
        return found.value if found is not None else None

    def delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        self._masters.call(api.DeleteCheckpoint(holder=self._holder, key=key))

    def list(self, prefix: str = "") -> Iterator[Checkpoint]:
        """Yield the checkpoints whose keys start with a prefix, sorted by key, without their values."""
        after = ""
        while True:
            request = api.ListCheckpoints(holder=self._holder, prefix=prefix, after=after, limit=PAGE)
            page = self._masters.call(request)
            yield from page
            if len(page) < PAGE:
                return
            after = page[-1].key


def checkpoints_of(job: Job[Any], *, attempt: int = 0, holder: str = "") -> Checkpoints:
    """Return the checkpoints of a long-running job.

    Args:
        attempt: Attempt of the member that uses the checkpoints, which fences earlier attempts. Default: read-only.
        holder: Name of the worker. Default: the job master.
    """
    return Checkpoints(job._client._masters, api.CheckpointOwner(job.id, job.uid, holder, attempt))
