"""Decides which copies of the originals there are, and turns the data of an original into the data of a copy."""

import heapq
from collections.abc import Iterable, Iterator
from hashlib import sha256
from random import Random
from typing import NamedTuple

from msgspec import Struct, msgpack

from tests.support.old_cluster.originals import ORDER
from tiflow.base.ids import new_id
from tiflow.sched.actions.recovery.code import Rows
from tiflow.spec.idempotency_keys import first_fence
from tiflow.spec.model import DAY_MS, Millis

SPAN_MS = 6 * DAY_MS  #: Jobs and their data are kept for seven days, so none is too old during the next day.
UIDS_PER_KIND = 100  #: in each millisecond, for a job and its fencing tokens

_rng = Random(0)


class Original(Struct, frozen=True):
    """What a real job has left."""

    rows: Rows  #: with its code
    logs: dict[str, bytes]  #: by the name of the stream
    blob: bytes = b""  #: its encoded result, if that is large


class Copy(NamedTuple):
    uid: int
    submitted_at_ms: Millis
    kind: str
    deploy: int  #: the position of the generated deploy that was current, from 0

    @property
    def order(self) -> str:
        return f"order-{self.uid}"


class Plan(Struct, frozen=True):
    """The copies of each kind, and the deploys, are spread evenly over the SPAN_MS before `until_ms`."""

    originals: dict[str, Original]  #: by kind
    counts: dict[str, int]  #: by kind
    deploys: int
    until_ms: Millis

    def copies(self, kinds: Iterable[str]) -> Iterator[Copy]:
        """Yield the copies of some kinds, oldest first. Every call yields the same copies."""
        return heapq.merge(*map(self._copies_of, kinds))

    def _copies_of(self, kind: str) -> Iterator[Copy]:
        count = self.counts[kind]
        offset = list(self.originals).index(kind) * UIDS_PER_KIND
        for number in range(count):
            passed_ms = SPAN_MS * (2 * number + 1) // (2 * count)
            at_ms = self.until_ms - SPAN_MS + passed_ms
            yield Copy(first_fence(at_ms) + offset, at_ms, kind, self.deploys * passed_ms // SPAN_MS)

    def deployed_at_ms(self, deploy: int) -> Millis:
        return self.until_ms - SPAN_MS + SPAN_MS * deploy // self.deploys


def version_of(deploy: int) -> str:
    return sha256(b"%d" % deploy).hexdigest()[:12]


def blob_of(original: Original, copy: Copy) -> bytes:
    return original.blob.replace(ORDER.encode(), copy.order.encode())


class Copier:
    """Edits the encoded data of an original, which is several times faster than building and encoding rows.

    It knows no fields. It replaces values wherever they occur, and each new value is as long as the old value.
    """

    def __init__(self, original: Original) -> None:
        self._original = original
        (self._job,) = original.rows["calls"]
        numbers = set(_numbers_in(msgpack.decode(msgpack.encode(original.rows))))
        self._times = _within(numbers, self._job.submitted_at_ms, 365 * DAY_MS)
        self._uids = _within(numbers, self._job.uid, first_fence(DAY_MS))  # these include its fencing tokens
        self._digest = sha256(original.blob).hexdigest()

    def edits(self, copy: Copy) -> "Edits":
        job = self._job
        job_id = new_id(job.request.id.rpartition("-")[0], _rng, copy.submitted_at_ms)
        pairs = [(job.request.id.encode(), job_id.encode()), (ORDER.encode(), copy.order.encode())]
        pairs += _shifted(self._times, copy.submitted_at_ms - job.submitted_at_ms)
        pairs += _shifted(self._uids, copy.uid - job.uid)
        digest = ""
        if self._original.blob:
            digest = sha256(blob_of(self._original, copy)).hexdigest()
            pairs.append((self._digest.encode(), digest.encode()))
        return Edits(job_id, digest, pairs)


class Edits(NamedTuple):
    job_id: str
    digest: str  #: of the large result; "" if there is none
    pairs: list[tuple[bytes, bytes]]  #: an encoded value of the original, and the value of the copy

    def apply(self, data: bytes) -> bytes:
        for old, new in self.pairs:
            data = data.replace(old, new)
        return data


def _numbers_in(value: object) -> Iterator[int]:
    if isinstance(value, int):
        yield value
    elif isinstance(value, dict):
        yield from _numbers_in(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _numbers_in(item)


def _within(numbers: set[int], lowest: int, width: int) -> list[tuple[int, bytes]]:
    return [(number, msgpack.encode(number)) for number in numbers if lowest <= number < lowest + width]


def _shifted(numbers: list[tuple[int, bytes]], shift: int) -> list[tuple[bytes, bytes]]:
    return [(encoded, msgpack.encode(number + shift)) for number, encoded in numbers]
