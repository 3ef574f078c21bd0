"""Relays reads from executors, for the REST API and for clients that cannot reach them.

Requests and replies are not decoded. The next reply is read only when the caller has taken the previous one.
If no executor can serve a log, the end that its job has kept takes its place.
"""

import random
import time
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing

import grpc
from google.protobuf.message import DecodeError

from tiflow.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from tiflow.master.context import Context
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.rpc.api.read_relay import ReadExecutor, ReadKeptLog
from tiflow.rpc.executor_calls import STORE_READERS_MAX, read_error
from tiflow.rpc.to_peers import Channels
from tiflow.sched.state.calls import Call, Kind
from tiflow.sched.state.parts import KeptLog
from tiflow.security.principal import ADMIN, Caller
from tiflow.spec.data.logs import StreamEnd

STREAMS_MAX = 256  #: per method, so that readers that wait for output cannot block results
OUTPUT_STREAMS_MAX = 2_048  #: a job of submitted calls has up to 64, which are mostly idle
#: a fixed window: gRPC would let the buffer of a stream grow with the speed of the network
_OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 256 << 10))
_NOTE = b"[tiflow: only the end of this log was kept with the job; %d bytes of older output are missing]\n"
_LATER_NOTE = b"[tiflow: this log was kept when a step failed; any later output is missing]\n"


class ReadRelay:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.channels = Channels(context.identity.credentials, _OPTIONS)
        self._streams: Counter[str | tuple[str, str]] = Counter()  #: by method, and by method and caller

    async def read_executor(self, request: ReadExecutor, caller: Caller) -> AsyncGenerator[bytes, None]:
        method = request.method
        executor = self._context.state.executors.get(request.uid)
        if executor is None or not executor.is_alive:  # a follower may not know it yet
            executor = (await self._context.read()).executors.get(request.uid)
        if executor is None or not executor.is_alive:  # not NotFound, which would mean that the data is lost
            raise Unavailable(f"the executor with uid {request.uid[:80]} is gone; see `tiflow executor list`")
        own = method, caller.name
        free = (OUTPUT_STREAMS_MAX if method == "Output" else STREAMS_MAX) - self._streams[method]
        # A caller may use at most half of the streams that others leave free. Administrators may use all of them.
        reserved = 0 if caller.principal.has_role(ADMIN) else self._streams[own]
        if free <= reserved:
            raise Unavailable(f"this master is already relaying {self._streams[method]} calls of {method}; try again")
        call = self.channels.read_executor(executor.address, executor.uid, method, request.request)
        self._streams += Counter((method, own))
        try:
            while (reply := await call.read()) is not grpc.aio.EOF:
                yield reply
        except grpc.RpcError as failure:
            error = read_error(failure)
            if isinstance(error, Unavailable):
                error = Unavailable(f"the master cannot read from {executor.name} at {executor.address}: {error}")
            raise error from None
        finally:
            self._streams -= Counter((method, own))
            call.cancel()

    async def read_kept_log(self, request: ReadKeptLog, caller: Caller) -> AsyncIterator[bytes]:
        state, job = await self._context.find(await self._context.read(), request.id, request.uid)
        try:
            wanted = pb.LogsRequest.FromString(request.request)
        except DecodeError:
            raise InvalidArgument("request: must be an encoded LogsRequest") from None
        wanted.job_uid = job.uid  # the caller's rights were checked only for this job
        wanted.from_store, wanted.follow = True, False
        kept = state.logs.get((job.uid, wanted.index, wanted.attempt))

        for uid in self._store_readers() if wanted.attempt else ():
            has_sent, relayed = False, ReadExecutor(uid, "Logs", wanted.SerializeToString())
            try:
                async with aclosing(self.read_executor(relayed, caller)) as replies:
                    async for reply in replies:
                        has_sent = True
                        yield reply
                yield b""
                return
            except NotFound:
                break
            except (Unavailable, FailedPrecondition):
                if has_sent:
                    raise
        if kept is not None:
            for chunk in _chunks_of(kept, wanted, time.time_ns() // 1_000_000):
                yield chunk.SerializeToString()
            if _may_lack_later_output(job, kept):
                yield _later_note(kept, wanted).SerializeToString()
            yield b""

    def _store_readers(self) -> list[str]:
        """Return the uids of some executors that can read the shared store, which masters never open."""
        if not self._context.config.results.store:
            return []
        alive = [one.uid for one in self._context.state.executors.values() if one.is_alive and not one.binding]
        return random.sample(alive, min(len(alive), STORE_READERS_MAX))


def _chunks_of(kept: KeptLog, wanted: pb.LogsRequest, now_ms: int) -> Iterator[pb.LogChunk]:
    """Yield the requested part of the log tail that the masters keep. A note replaces output that was not kept."""
    if 0 < wanted.since_ms < now_ms - kept.at_ms:
        return
    for end in kept.streams:
        if wanted.stream not in ("", end.stream):
            continue
        start, stop = _start_of(end, wanted), end.offset + len(end.data)
        if start < end.offset:
            yield pb.LogChunk(stream=end.stream, data=_NOTE % end.offset, attempt=kept.attempt, end=start)
        if start < stop:
            data = end.data[max(0, start - end.offset) :]
            yield pb.LogChunk(stream=end.stream, data=data, attempt=kept.attempt, end=stop)


def _may_lack_later_output(job: Call, kept: KeptLog) -> bool:
    """Whether a workflow's log was saved when a local step failed, so that the workflow may have printed more."""
    if job.kind is not Kind.WORKFLOW or kept.task:
        return False
    return not any((one.number, one.ended_at_ms) == (kept.attempt, kept.at_ms) for one in job.attempts)


def _later_note(kept: KeptLog, wanted: pb.LogsRequest) -> pb.LogChunk:
    stream = wanted.stream or "stderr"
    stop = sum(end.offset + len(end.data) for end in kept.streams if end.stream == stream)
    return pb.LogChunk(stream=stream, data=_LATER_NOTE, attempt=kept.attempt, end=stop)


def _start_of(end: StreamEnd, wanted: pb.LogsRequest) -> int:
    """Return the offset in the whole stream at which the requested output begins."""
    if end.stream in wanted.offsets:
        return wanted.offsets[end.stream]
    start = 0
    if wanted.tail_bytes:
        start = max(0, end.offset + len(end.data) - wanted.tail_bytes)
    lines = end.data.removesuffix(b"\n").split(b"\n")
    if wanted.HasField("tail_lines") and wanted.tail_lines < len(lines):
        skipped = lines[: len(lines) - wanted.tail_lines]
        start = max(start, end.offset + sum(len(line) + 1 for line in skipped))
    return start
