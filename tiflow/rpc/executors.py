"""Calls from a client to the executors: for large results, output files, and the output of tasks."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

from tiflow.base.startup import Deferred
from tiflow.errors import Unavailable
from tiflow.rpc.to_executors import ExecutorRoutes, Interrupted
from tiflow.rpc.to_masters import MasterChannel

if TYPE_CHECKING:
    from tiflow.rpc import tiflow_pb2 as pb
else:  # most commands do not need it
    pb = Deferred("tiflow.rpc.tiflow_pb2")

FETCH_S_MIN = 10.0
LIST_S_MAX = 60.0
FETCH_BYTES_PER_S_MIN = 1 << 20  #: minimum speed, below which a call fails


class DamagedResult(Unavailable):
    """The received result does not have the size or the digest that its task has reported."""


class ExecutorChannels:
    """Reads from executors, through a master if necessary. Thread-safe."""

    def __init__(self, masters: MasterChannel) -> None:
        self._routes = ExecutorRoutes(masters)

    def fetch(
        self, address: str, uid: str, request: pb.FetchRequest | pb.StoredRequest, size_bytes: int, sha256: str
    ) -> bytes:
        """Fetch a result, and check its size and digest.

        Raises:
            NotFound: The executor or its store does not have the result.
            FailedPrecondition: The executor does not serve this store.
            Unavailable: The executor cannot be reached, or the received data is damaged (DamagedResult).
        """
        timeout_s = FETCH_S_MIN + size_bytes / FETCH_BYTES_PER_S_MIN
        method = "FetchStored" if isinstance(request, pb.StoredRequest) else "FetchResult"
        received = io.BytesIO()
        with closing(self._routes.read(address, uid, method, request, timeout_s)) as chunks:
            for chunk in chunks:
                received.write(chunk.data)
                if received.tell() > size_bytes:  # the task may have replaced its file by an endless one
                    break
        data = received.getvalue()
        if len(data) != size_bytes or hashlib.sha256(data).hexdigest() != sha256:
            raise DamagedResult(f"the result from {address} is damaged: received {len(data)} of {size_bytes} bytes")
        return data

    def files(self, address: str, uid: str, job_uid: int) -> list[pb.KeptFile]:
        """List the output files of a job on an executor. Raises Unavailable."""
        parts = self._routes.read(address, uid, "ListFiles", pb.ListFilesRequest(job_uid=job_uid), LIST_S_MAX)
        return [file for part in parts for file in part.files]

    def read(self, address: str, request: pb.FetchRequest) -> Iterator[bytes]:
        """Yield the parts of an output file. Raises NotFound or Unavailable."""
        yielded = 0
        while True:
            before, position = yielded, 0
            try:
                for chunk in self._routes.read(address, "", "FetchResult", request):
                    data = chunk.data
                    position += len(data)
                    if position > yielded:
                        yield data[yielded - position :]
                        yielded = position
                return
            except Interrupted:
                if yielded == before:
                    raise

    def logs(self, address: str, uid: str, request: pb.LogsRequest) -> Iterator[pb.LogChunk]:
        """Yield the output of a task; with `follow`, until its attempt ends. Moves `request` forward, so that it
        can be repeated. Raises NotFound if there is no output, or Unavailable."""
        while True:
            resumable = False
            try:
                for chunk in self._routes.read(address, uid, "Logs", request):
                    resumable = True
                    request.attempt, request.offsets[chunk.stream] = chunk.attempt, chunk.end
                    yield chunk
                return
            except Interrupted:
                if not resumable:
                    raise

    def output(
        self, address: str, request: pb.OutputRequest, timeout_s: float | None, on_call: Callable[[Any], None]
    ) -> Iterator[pb.OutputPiece]:
        """Yield the output of a pool's calls. See `ExecutorRoutes.read`."""
        return self._routes.read(address, "", "Output", request, timeout_s, on_call)

    def close(self) -> None:
        self._routes.close()
