"""Packs the calls whose arguments contain large values, handles, futures or jobs.

`CallPacker` pickles the arguments at once, and lists the handles, futures and jobs as the *inputs* of the package.
`Packed.encode` later replaces each input with a `StoredValue`. `Attachments` collects the blobs of all calls.
"""

import pickle
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from tiflow.base.startup import Deferred
from tiflow.client.shipping.refs import Ref, StoredValue, of_outcome, put
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import InvalidArgument
from tiflow.python import future
from tiflow.python.calls import PARTS_MAX
from tiflow.python.pickling import packing, pickler
from tiflow.python.pickling.input_jobs import Placeholder
from tiflow.python.pickling.packing import Package
from tiflow.python.runner import running_loop
from tiflow.spec.model import ATTACHMENTS_MAX, INLINE_BYTES_MAX, Attachment, Blob, InputJob

if TYPE_CHECKING:
    import asyncio
else:  # commands that submit a job do not need it
    asyncio = Deferred("asyncio")

T = TypeVar("T")

#: maximum number of values in a job; the remaining attachments are for its items and its code
BLOBS_MAX = ATTACHMENTS_MAX - 1_500
SHARED_BYTES_MIN = 4 << 10  #: a smaller argument is cheaper to copy than to read from a file for each call
_NOT_SHARED = (int, float, type(None), packing.Reference, Future)  #: not worth a section of their own


def placeholder_for(source: object, upload: Upload) -> Placeholder | None:
    """Return a placeholder if `source` is a job for which the masters can hold back a call with this upload.

    The client must wait for a job of another project or cluster, and pass its value.
    """
    if not isinstance(source, future.HasFuture):
        return None
    job_id, uid, place = source._as_input()
    is_local = place.blobs is upload.blobs and place.project == upload.project
    if is_local or (not upload.is_deferred and upload.has_same_place(place)):  # the latter may ask the masters
        return Placeholder(job_id, uid)
    return None


class InputFuture(future.Future[Any]):
    """A future that can provide its value for other calls without pickling it again."""

    is_input = False  #: whether a call waits for it
    outcome: bytes | StoredValue | None = None  #: what the call returned; not kept if the value is immutable
    #: Any other function means that no call may receive `outcome` unchecked. In a task's own environment, this is not
    #: a built-in function, and would bind as a method.
    loads: Callable[..., Any] = staticmethod(pickle.loads)

    def fetch_deferred(self) -> None:
        """Fetch the result if it was left in the cluster, so that `outcome` is no longer a `StoredValue`."""


class Packed:
    """A package whose inputs may be futures that are not done. Its blobs last as long as this object."""

    def __init__(self, package: Package, upload: Upload, inline_bytes: int = INLINE_BYTES_MAX) -> None:
        self.package, self.upload, self._inline_bytes = package, upload, inline_bytes
        self.job_uids: list[int] = []  #: the jobs among its inputs for which the masters will wait
        self._content = package.sections, package.buffers, list(map(weakref.ref, package.inputs))

    def __eq__(self, other: object) -> bool:
        """Whether the pickles are the same, and refer to the same handles and futures."""
        return isinstance(other, Packed) and self._content == other._content

    def waits_for(self) -> list[Future[Any]]:
        return [one for one in self.package.inputs if isinstance(one, Future)]

    def encode(self) -> tuple[bytes, list[Blob]]:
        """Wait for the futures, and return the package with its blobs, which are stored after `upload.flush`.
        Raises TiflowError, and the exceptions of the futures."""
        values = []
        for source in self.package.inputs:
            value = self._value_of(source)
            value.keep_for(self.upload)
            values.append(value)
        self.package.inputs[:] = values  # frees the futures
        whole = replace(self.package, inputs=[value.short for value in values])
        short = packing.shorten(whole, self._inline_bytes, self.upload, "the arguments")
        packages = (short, whole, *(value.package for value in values))
        blobs = list(dict.fromkeys(blob for package in packages for blob in package.blobs()))
        if len(blobs) > BLOBS_MAX:
            raise InvalidArgument(
                f"a call may have at most {BLOBS_MAX} large values, got {len(blobs)}; combine them in several steps"
            )
        return packing.encode(short), blobs

    def take_jobs(self) -> None:
        """Replace the jobs for which the masters can wait."""
        for at, one in enumerate(self.package.inputs):
            placeholder = placeholder_for(one, self.upload)
            if placeholder is not None:
                package = Package([pickle.dumps(placeholder)])
                self.package.inputs[at] = StoredValue(package, package, self.upload)
                self.job_uids.append(placeholder.uid)

    def take_results(self) -> None:
        """Replace the futures of other libraries that have succeeded, because their values may change later."""
        self.package.inputs[:] = map(_bridged, self.package.inputs)
        for at, one in enumerate(self.package.inputs):
            if isinstance(one, InputFuture):
                one.is_input = True
            elif isinstance(one, Future) and one.done() and not one.cancelled() and one.exception() is None:
                self.package.inputs[at] = put(one.result(), self.upload, INLINE_BYTES_MAX)

    def _value_of(self, source: Ref[Any] | StoredValue | Future[Any]) -> StoredValue:
        """Return the value of an input. For a future, wait until it is done, and raise its exception."""
        if isinstance(source, Ref):
            return source._as_stored()
        if isinstance(source, StoredValue):
            return source
        if isinstance(source, _Bridge) and not source.done() and source.loop is running_loop():
            raise InvalidArgument("waiting for a future of asyncio would block its event loop; await it first")
        error = Future.exception(source)
        if error is not None:
            raise error
        outcome = source.outcome if isinstance(source, InputFuture) and source.loads is pickle.loads else None
        if isinstance(outcome, StoredValue):
            if self.upload.has_same_place(outcome.upload):
                return outcome
            outcome = outcome.read_outcome(self.upload.wait)
        if isinstance(outcome, bytes | bytearray):
            return of_outcome(outcome, self.upload)
        return put(source.result(), self.upload, INLINE_BYTES_MAX)


class _Bridge(Future[Any]):
    """A future that mirrors an asyncio future."""

    def __init__(self, source: "asyncio.Future[Any]") -> None:
        super().__init__()
        self.loop = source.get_loop()
        if source.done():
            self._copy(source)
        else:
            self.loop.call_soon_threadsafe(source.add_done_callback, self._copy)

    def _copy(self, source: "asyncio.Future[Any]") -> None:
        if source.cancelled():
            self.cancel()
        elif source.exception() is not None:
            self.set_exception(source.exception())
        else:
            self.set_result(source.result())


def _bridged(source: Any) -> Any:
    if isinstance(source, future.HasFuture):
        return source._as_future()
    return _Bridge(source) if asyncio.isfuture(source) else source


class CallPacker:
    """Pickles functions and arguments, as a `calls.Packer`. `upload` may be replaced between two calls.

    With `takes_jobs`, the caller passes `Packed.job_uids` to the masters. Otherwise a job counts as a future.
    """

    def __init__(self, upload: Upload, inline_bytes: int = INLINE_BYTES_MAX, *, takes_jobs: bool = False) -> None:
        self.upload, self.inline_bytes, self._takes_jobs = upload, inline_bytes, takes_jobs

    def pack(
        self, value: object, role: pickler.PickleRole, parts: Iterable[object], name: str
    ) -> tuple[Packed | bytes, pickler.Pickler]:
        upload = self.upload
        parts = [one for one in parts if not isinstance(one, _NOT_SHARED)]
        package, used = pickler.pack_for_call(value, packing.SectionWriter(upload, name), role, parts)
        packed = Packed(package, upload)
        if self._takes_jobs:
            packed.take_jobs()
        packed.take_results()
        return packed, used


class SharingPacker:
    """A `calls.Packer` for the items of a `start_map`, which makes a section of each argument.

    A section becomes a blob once its copies exceed the size of an item. So unique arguments stay in the pages of the
    items, and do not use up the blobs of a job.
    """

    inline_bytes = 0

    def __init__(self, packer: CallPacker) -> None:
        self._upload, self._bytes_max = packer.upload, packer.inline_bytes
        self._copies: dict[int, int] = {}  #: by the hash of a section, because a generator may change an object
        self._previous: dict[int, object] = {}  #: the arguments of the previous item, by their ids
        self._shared: set[int] = set()

    def pack(
        self, value: Any, role: pickler.PickleRole, parts: Iterable[object], name: str
    ) -> tuple[Packed, pickler.Pickler]:
        found = [one for part in parts for one in _parts_of(part)]
        writer = packing.SectionWriter(self._upload, name, self._bytes_max)
        # A pickle depends on the pickles before it, so the repeated arguments come first. Otherwise the order stays,
        # because objects that refer to each other may load only in that order.
        found.sort(key=lambda one: id(one) not in self._previous)
        self._previous = {id(one): one for one in found}
        package, used = pickler.pack_for_call(value, writer, role, found[:PARTS_MAX])
        return Packed(package, self._upload, self._bytes_max), used

    def share(self, packed: Packed) -> bool:
        """Replace the sections that have been copied often enough. Return whether there are any."""
        sections, is_shared = packed.package.sections, False
        for at, section in enumerate(sections):
            if isinstance(section, bytes) and len(section) > SHARED_BYTES_MIN:
                key = hash(section)
                copies = self._copies[key] = self._copies.get(key, 0) + 1
                has_room = key in self._shared or len(self._shared) < BLOBS_MAX // 4  # large values need the rest
                if has_room and copies * len(section) > self._bytes_max:
                    self._shared.add(key)
                    sections[at], is_shared = self._upload.add(section, name="the arguments"), True
        return is_shared


def _parts_of(argument: Any) -> Iterable[object]:
    """An argument such as {"id": 7, "prompt": prompt} may differ in each item, and still contain a shared value."""
    if type(argument) is dict and len(argument) < PARTS_MAX:
        return *argument.values(), argument
    return (argument,)


class Attachments:
    """Collects which tasks of a job need which blobs, and the results of which jobs."""

    def __init__(self) -> None:
        self._ranges: dict[Blob, tuple[int, int]] = {}
        self._job_ranges: dict[int, tuple[int, int]] = {}  #: by uid

    def __len__(self) -> int:
        return len(self._ranges)

    def add(self, blobs: Iterable[Blob], index: int | None = None) -> None:
        """Record that a task needs blobs, or that all tasks do if `index` is None. Indexes must not decrease."""
        _extend(self._ranges, blobs, index)

    def add_job(self, uid: int, index: int | None) -> None:
        """Like `add`, for the result of a job."""
        _extend(self._job_ranges, (uid,), index)

    def encode(self, pickled: Packed | bytes, index: int | None = None) -> bytes:
        """Return the bytes for a spec, and add their blobs and jobs. Raises the same errors as `Packed.encode`."""
        if isinstance(pickled, bytes):
            return pickled
        data, blobs = pickled.encode()
        self.add(blobs, index)
        _extend(self._job_ranges, pickled.job_uids, index)
        if len(self) > BLOBS_MAX:
            raise InvalidArgument(f"a job may have at most {BLOBS_MAX} large values; use `map`, or several jobs")
        return data

    def result(self) -> tuple[Attachment, ...]:
        return tuple(Attachment(blob, "value", *tasks) for blob, tasks in self._ranges.items())

    def input_jobs(self) -> tuple[InputJob, ...]:
        return tuple(InputJob(uid, *tasks) for uid, tasks in self._job_ranges.items())


def _extend(ranges: dict[T, tuple[int, int]], needed: Iterable[T], index: int | None) -> None:
    """Extend the range of tasks that need each key. The range (0, 0) stands for all tasks."""
    for key in needed:
        if index is None:
            ranges[key] = (0, 0)
        elif key not in ranges:
            ranges[key] = (index, index + 1)
        elif ranges[key] != (0, 0):
            ranges[key] = (ranges[key][0], index + 1)
