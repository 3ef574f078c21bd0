"""Calls from a client to the executors: for large results, output files, and the output of tasks."""

import hashlib
import io
import threading
from collections.abc import Iterator
from typing import Any

import grpc

from tiflow.errors import Unavailable
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc import tiflow_pb2_grpc as rpc
from tiflow.rpc.channel import OPTIONS
from tiflow.rpc.status import from_rpc_error
from tiflow.rpc.tls import Tls, open_channel

FETCH_S_MIN = 10.0
LIST_S_MAX = 60.0
FETCH_BYTES_PER_S_MIN = 1 << 20  #: minimum speed, below which a call fails


class ExecutorChannels:
    """Channels to executors, which are opened at the first call. Thread-safe."""

    def __init__(self, tls: Tls | None = None) -> None:
        self._tls = tls
        self._lock = threading.Lock()
        self._channels: dict[str, tuple[Any, Any]] = {}

    def fetch(self, address: str, request: pb.FetchRequest, size_bytes: int, sha256: str) -> bytes:
        """Fetch a result, and check its size and digest.

        Raises:
            NotFound: The executor does not have the result.
            Unavailable: The executor cannot be reached, or the received data is damaged.
        """
        timeout_s = FETCH_S_MIN + size_bytes / FETCH_BYTES_PER_S_MIN
        received = io.BytesIO()
        try:
            call = self._stub(address).FetchResult(request, timeout=timeout_s)
            for chunk in call:
                received.write(chunk.data)
                if received.tell() > size_bytes:  # the task may have replaced its file by an endless one
                    call.cancel()
                    break
        except grpc.RpcError as error:
            raise from_rpc_error(error, write=False) from None
        data = received.getvalue()
        if len(data) != size_bytes or hashlib.sha256(data).hexdigest() != sha256:
            raise Unavailable(f"the result from {address} is damaged: received {len(data)} of {size_bytes} bytes")
        return data

    def files(self, address: str, job_uid: int) -> list[pb.KeptFile]:
        """List the output files of a job on an executor. Raises Unavailable."""
        try:
            parts = self._stub(address).ListFiles(pb.ListFilesRequest(job_uid=job_uid), timeout=LIST_S_MAX)
            return [file for part in parts for file in part.files]
        except grpc.RpcError as error:
            raise from_rpc_error(error, write=False) from None

    def read(self, address: str, request: pb.FetchRequest) -> Iterator[bytes]:
        """Yield the parts of an output file. Raises NotFound or Unavailable."""
        call = self._stub(address).FetchResult(request)
        try:
            yield from (chunk.data for chunk in call)
        except grpc.RpcError as error:
            raise from_rpc_error(error, write=False) from None
        finally:
            call.cancel()

    def logs(self, address: str, request: pb.LogsRequest) -> Iterator[pb.LogChunk]:
        """Yield the output of a task; with `follow`, until its attempt ends. Raises NotFound if there is none."""
        call = self._stub(address).Logs(request)
        try:
            yield from call
        except grpc.RpcError as error:
            raise from_rpc_error(error, write=False) from None
        finally:
            call.cancel()

    def output(self, address: str, request: pb.OutputRequest, timeout_s: float | None = None) -> Any:
        """Return a gRPC call that streams the output of a pool's calls. Iterating over it raises grpc.RpcError."""
        return self._stub(address).Output(request, timeout=timeout_s)

    def close(self) -> None:
        with self._lock:
            channels, self._channels = list(self._channels.values()), {}
        for channel, _ in channels:
            channel.close()

    def _stub(self, address: str) -> Any:
        with self._lock:
            if address not in self._channels:
                opened = open_channel(address, self._tls, OPTIONS)
                self._channels[address] = (opened, rpc.ExecutorStub(opened))
            return self._channels[address][1]
