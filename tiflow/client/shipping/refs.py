"""Values that are stored in the cluster, and the handles that users get for them."""

from functools import partial
from typing import Any, Generic, TypeVar

from tiflow.base import terminal
from tiflow.client.shipping.uploads import Upload
from tiflow.errors import FailedPrecondition, InvalidArgument, TiflowError
from tiflow.python import calls
from tiflow.python.pickling import culprits, packing, pickler
from tiflow.python.pickling.packing import Package
from tiflow.python.previews import Summarized
from tiflow.rpc.request_timeouts import UNLIMITED, Wait
from tiflow.spec.failures import describe
from tiflow.spec.model import INLINE_BYTES_MAX, Blob

T = TypeVar("T")

HANDLE_BYTES_MAX = 128  #: maximum size of the part of a handle that each call repeats in the log


class StoredValue:
    """A pickled value, and the upload that keeps its blobs in the cluster. Users see it only through a `Ref`."""

    def __init__(self, package: Package, short: Package, upload: Upload) -> None:
        self.package = package
        self.short = short  #: what a call contains: `package` itself, or a reference to a blob with that package
        self.upload = upload

    @property
    def size_bytes(self) -> int:
        inline = (len(section) for section in self.package.sections if isinstance(section, bytes))
        return sum(inline) + sum(blob.size_bytes for blob in self.package.blobs())

    def get(self) -> Any:
        """Fetch and unpickle the value; see `Ref.get`."""
        return calls.unpack(self.package, partial(self.upload.blobs.read, self.upload.project, wait=UNLIMITED))

    def read_outcome(self, wait: Wait | None) -> bytes:
        """Fetch the encoded outcome of a call. Only for values that `of_outcome` has created."""
        return packing.content(self.package, partial(self.upload.blobs.read, self.upload.project, wait=wait))

    def keep_for(self, upload: Upload) -> None:
        """Keep the value as long as the upload of a job. Raises TiflowError if that job could not read the value."""
        if upload is self.upload:
            return
        for pin in self.upload.pins:
            reason = self.upload.blobs.confirm(pin, upload.wait)
            if reason:
                raise FailedPrecondition(f"{self!r}: {reason}; put the value again")
        if not upload.has_same_place(self.upload):
            raise InvalidArgument(
                f"{self!r}: belongs to another project or cluster than this job, which is in project "
                f"{upload.project}; put the value with the client of the job, and with project=..."
            )
        upload.used.append(self)

    def __repr__(self) -> str:
        return f"<tiflow.Ref of {terminal.size(self.size_bytes)} in project {self.upload.project}>"


class Ref(packing.Reference, Summarized, Generic[T]):
    """A value that is stored in the cluster, returned by `Client.put`.

    Pass it to tasks as you would pass the value, even inside lists or other objects. Each task gets its own copy of
    the value. The cluster keeps the value while the reference exists and its client is open, and after that for as
    long as a job needs it.
    """

    def __init__(self, stored: StoredValue) -> None:
        self._stored = stored
        self._package = stored.package

    def _as_stored(self) -> StoredValue:
        """Return the value for a call that takes this handle. Like `Job._as_input`, this is not meant for users."""
        return self._stored

    @property
    def size_bytes(self) -> int:
        """The size of the stored value, in bytes."""
        return self._stored.size_bytes

    def get(self) -> T:
        """Fetch a copy of the value. During an outage of the masters, wait until they return.

        Raises:
            NotFound: The value is no longer in the cluster.
            Unavailable: The machines that store the value do not answer.
        """
        value: T = self._stored.get()
        return value

    def __repr__(self) -> str:
        return repr(self._stored)


def put(value: object, upload: Upload, bytes_max: int = HANDLE_BYTES_MAX) -> StoredValue:
    """Add a value to an upload, which the caller must flush. Raises TiflowError."""
    if isinstance(value, Ref):
        raise InvalidArgument(f"value = {value!r}: is already in the cluster; pass the handle to tasks")
    try:
        package = pickler.pack(value, packing.SectionWriter(upload, "the value"))
    except TiflowError:
        raise
    except Exception as error:  # a user's __reduce__ may raise anything
        raise InvalidArgument(f"{culprits.describe_value('the value', value)}: {describe(error)}") from error
    if package.inputs:
        raise InvalidArgument("the value contains a handle or a future; pass these to tasks without `put`")
    short = packing.shorten(package, bytes_max, upload, "the value")
    return StoredValue(package, short, upload)


def of_outcome(outcome: bytes | Blob, upload: Upload) -> StoredValue:
    """Wrap the encoded outcome of a call, so that other calls can take it without pickling it again."""
    if not isinstance(outcome, Blob) and len(outcome) > INLINE_BYTES_MAX:
        outcome = upload.add(outcome, name="the result of a call")
    package = Package([outcome], kind="outcome")
    return StoredValue(package, package, upload)
