"""The end of an attempt's log, which its executor reports so that the masters can keep it with the job."""

from typing import Annotated, Literal

from msgspec import Meta

from tiflow.spec.record import Record

END_BYTES_MAX = 4_096  #: of stdout, and of stderr


class StreamEnd(Record, frozen=True, array_like=True):
    stream: Literal["stdout", "stderr"]
    data: Annotated[bytes, Meta(max_length=END_BYTES_MAX)]  #: with secrets masked, as in the log
    offset: Annotated[int, Meta(ge=0, lt=1 << 53)]  #: the number of bytes that were written before `data`


class LogEnd(Record, frozen=True, array_like=True):
    task: int  #: the index of the task in its job
    streams: Annotated[tuple[StreamEnd, ...], Meta(max_length=2)]
