"""Counts the references to a blob, so that adding or removing one reference needs no search for the others."""

from typing import TypeAlias

from msgspec import Struct

from tiflow.spec.data.blobs import Use
from tiflow.spec.model import Millis

#: a use, and the end of the last job that has this use; 0 if the job has not ended
Need: TypeAlias = tuple[Use, Millis]
UNUSED: Need = Use.NONE, 0


class UseCount(Struct, frozen=True, gc=False):
    use: Use
    references: int
    #: When the last of their jobs ended. The time stays if that job is removed, which only keeps the blob longer.
    ended_at_ms: Millis


#: at most one count for each use; a tuple needs far less memory than a dict
UseCounts: TypeAlias = tuple[UseCount, ...]


def counted(counts: UseCounts, use: Use, ended_at_ms: Millis, sign: int) -> UseCounts:
    """Return a blob's reference counts after adding (`sign` is 1), removing (-1) or redating (0) a reference."""
    references, others = sign, []
    for count in counts:
        if count.use is use:
            references += count.references
            ended_at_ms = max(ended_at_ms, count.ended_at_ms)
        else:
            others.append(count)
    if references:
        others.append(UseCount(use, references, ended_at_ms))
    return tuple(others)


def highest(counts: UseCounts) -> Need:
    return max(((count.use, count.ended_at_ms) for count in counts), default=UNUSED)
