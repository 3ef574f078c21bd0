"""Checkpoints and published values, as attempts send them and as readers receive them."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from tiflow.errors import FailedPrecondition
from tiflow.spec.model import INLINE_BYTES_MAX, Millis
from tiflow.spec.record import Record
from tiflow.spec.steps import NAME_CHARS_MAX

CHECKPOINTS: Final = ""  #: the name under which a job stores the checkpoints of its calls
#: A job that has handed its work to another job saves `{CONTINUED_AS: id}` as its checkpoint before it fails.
CONTINUED_AS: Final = "tiflow_continued_as"
NEWEST: Final = -1  #: as the position of a value
NAMES_MAX = 100  #: under which one job can publish
BATCH_VALUES_MAX = 2_000
CHECKPOINTS_SHOWN_MAX = 100  #: in `JobInfo.checkpoints`

Count: TypeAlias = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
ValueName: TypeAlias = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
#: a value as `calls.encode` returns it
Encoded: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=INLINE_BYTES_MAX)]


class Author(Record, frozen=True):
    """The attempt that saves or publishes. See `AttemptRecord` for the fields."""

    job_id: Annotated[str, Meta(max_length=4_096)]
    attempt: Count
    key: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    fence: Count
    step: Count = 0
    task_index: Count = 0
    digest: Count = 0


def outdated(author: Author) -> FailedPrecondition:
    return FailedPrecondition(
        f"attempt {author.attempt} of this call in job {author.job_id} has ended, so it can no longer save or publish"
    )


def never_published(job_id: str, name: str, end: str) -> FailedPrecondition:
    """`end` is `ValuePage.end`."""
    return FailedPrecondition(f"job {job_id} has ended without publishing {name!r}; its state is {end}")


class ValueBatch(Record, frozen=True):
    """Values and a checkpoint that become durable together. It is safe to repeat."""

    author: Author
    serial: Count  #: increases with each batch of an attempt, which may have several threads and processes
    values: Annotated[tuple[tuple[ValueName, Encoded], ...], Meta(max_length=BATCH_VALUES_MAX)] = ()
    checkpoint: Encoded | None = None


class StoredValue(Record, frozen=True):
    """See `tiflow.types.PublishedValue`."""

    data: bytes
    position: int
    task: int
    attempt: int
    at_ms: Millis
    restarts: bool = False
    #: Identifies the call, unlike `task`, which repeats when a workflow continues as new. It is 0 for the function of
    #: a workflow, and without `WatchValues.with_calls`.
    call: int = 0


class ValuePage(Record, frozen=True):
    """Consecutive values with one name. A page without values shows that the connection is alive."""

    uid: int  #: of the job
    values: tuple[StoredValue, ...] = ()
    end: str = ""  #: in the last page of a job that has ended, its state and its error, if any
    has_lesser_author: bool = False  #: as in `JobUpdate`
