"""Pickles that are too large for the log, or that refer to handles or futures: a *package* takes their place.

The large parts of a package are blobs. Each argument of a call is a separate pickle, and each large buffer, such as
an array's data (PEP 574), is separate too. So a value that many calls share is stored only once. The pickles share
their memo, so objects keep their identity.
"""

import mmap
import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol, TypeAlias

from msgspec import Struct, msgpack

from tiflow.spec.model import INLINE_BYTES_MAX, Blob

PACKED = b"\1"  #: the first byte of an encoded package; no pickle begins with it
#: minimum size, and maximum number per package, of buffers that become separate blobs
BUFFER_BYTES_MIN, BUFFERS_MAX = 1 << 20, 64
MAPPED_BYTES_MIN = 16 << 20  #: smaller blobs are read, because each mapping needs a file descriptor

Section: TypeAlias = bytes | Blob
Fetch: TypeAlias = Callable[[Blob], Any]  #: returns the content as a writable buffer


class NeedsPackage(TypeError):
    """A value is too large for a plain pickle, or contains a handle or a future."""


class Sink(Protocol):
    def add(self, *parts: Any, name: str = "") -> Blob: ...


class Package(Struct, array_like=True, omit_defaults=True):
    sections: list[Section]  #: together they are a sequence of pickles
    buffers: list[Blob] = []
    skipped: int = 0  #: number of pickles that precede the value's pickle
    #: the values of handles and futures, which the pickles refer to by position. Until the values are known, this
    #: holds the handles and futures themselves
    inputs: list[Any] = []
    #: "": pickles; "outcome": the encoded outcome of a call; "package": another package, which was too large
    kind: str = ""

    def blobs(self) -> Iterator[Blob]:
        yield from (one for one in (*self.sections, *self.buffers) if isinstance(one, Blob))
        for one in self.inputs:
            yield from one.blobs()


class _Stored(Package, array_like=True):
    inputs: "list[_Stored]" = []


_decode = msgpack.Decoder(_Stored).decode


class Reference:
    """The base class of handles. A call receives the value in place of the handle."""

    _package: Package


class SectionWriter:
    """The file that a pickler writes to. Small sections stay inline in the package."""

    def __init__(self, sink: Sink, name: str, inline_bytes: int = INLINE_BYTES_MAX) -> None:
        self.package = Package([], [], 0, [])
        self._sink, self._name, self._inline_bytes = sink, name, inline_bytes
        self._chunks: list[Any] = []
        self._alone = 0

    def write(self, data: Any) -> None:
        """The pickler passes large strings and buffers without a copy, in a call of their own."""
        view = data.raw() if type(data) is pickle.PickleBuffer else memoryview(data)
        if is_alone := view.nbytes >= BUFFER_BYTES_MIN and self._alone < BUFFERS_MAX:
            self._alone += 1
            self.cut()
        self._chunks.append(view)
        if is_alone:
            self.cut()

    def take_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        """The `buffer_callback` of the pickler. Returns whether the buffer stays in the pickle."""
        view = buffer.raw()
        if view.nbytes < BUFFER_BYTES_MIN or self._alone == BUFFERS_MAX:
            return True
        self._alone += 1
        self.package.buffers.append(self._sink.add(view, name=self._name))
        return False

    def cut(self) -> None:
        """End the current section."""
        chunks, self._chunks = self._chunks, []
        if sum(chunk.nbytes for chunk in chunks) > self._inline_bytes:
            self.package.sections.append(self._sink.add(*chunks, name=self._name))
        elif chunks:
            self.package.sections.append(b"".join(chunks))


def encode(package: Package) -> bytes:
    """Encode a package whose inputs are known."""
    return PACKED + msgpack.encode(package)


def shorten(package: Package, bytes_max: int, sink: Sink, name: str) -> Package:
    """Return the package or, if it is too long, a small package that refers to it without listing its blobs."""
    data = msgpack.encode(package)
    return package if len(data) <= bytes_max else Package([sink.add(data, name=name)], kind="package")


def decode(data: bytes, fetch: Fetch) -> Package:
    return expand(_decode(memoryview(data)[len(PACKED) :]), fetch)


def expand(package: Package, fetch: Fetch) -> Package:
    """The reverse of `shorten`."""
    return _decode(content(package, fetch)) if package.kind == "package" else package


def content(package: Package, fetch: Fetch) -> bytes:
    return b"".join(fetch(one) if isinstance(one, Blob) else one for one in package.sections)


def read_file(directory: str, blob: Blob) -> Any:
    """A `Fetch` for worker processes. They share the memory of a large blob, and copy only pages that they change."""
    with open(f"{directory}/{blob.sha256}", "rb") as file:
        if blob.size_bytes >= MAPPED_BYTES_MIN:
            return mmap.mmap(file.fileno(), blob.size_bytes, access=mmap.ACCESS_COPY)
        data = bytearray(blob.size_bytes)
        if file.readinto(data) != len(data):
            raise OSError(f"the file of {blob.size_bytes} bytes is incomplete")
        return data


_inputs: list[Any] = []  #: the inputs of the package that is being loaded


def set_inputs(values: Iterable[Any]) -> None:
    _inputs[:] = values


def input_at(position: int) -> Any:
    """Return an input of the package being loaded. Do not rename this: the pickles of stored jobs refer to it."""
    return _inputs[position]
