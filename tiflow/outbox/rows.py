"""The rows of an outbox. They outlive releases, so a new field of `StoredCall` needs a default."""

import hmac
import pickle
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeAlias

from msgspec import Struct, msgpack
from msgspec.structs import replace

from tiflow.errors import InvalidArgument, PermissionDenied
from tiflow.python.encoding import JSON
from tiflow.spec.deployed.call_options import check_data_options
from tiflow.spec.deployed.celery_messages import check_is_data
from tiflow.spec.deployed.json_arguments import untyped_arguments

DEFAULT_NAME = "tiflow_outbox"
PAGE_ROWS = 100  #: the rows that are read, started and deleted together
CELERY_TARGET = "celery"  #: the `target` of a Celery message; the target of a function contains a colon
_PURPOSE = b"tiflow.outbox.1"  #: keeps signatures apart from whatever else the application signs with its key

Keys: TypeAlias = Sequence[str | bytes]  #: the first key signs, and all keys are accepted


class StoredCall(Struct, frozen=True):
    """The content of the column `payload`."""

    target: str  #: see `StartCall.target` and CELERY_TARGET
    #: the pickle of the positional and the keyword arguments, their item if `is_data`, or an encoded Celery message
    arguments: bytes
    options: dict[str, Any]  #: the caller's options, without `id`; `start_at_ms` overrides `delay`
    start_at_ms: int = 0  #: the end of the `delay`, or 0
    keep_ms: int | None = None  #: the task's own `keep`
    is_data: bool = False  #: whether an outbox that is data only has written the call

    def encode(self) -> str:
        return b64encode(msgpack.encode(self)).decode()

    def json_text(self) -> bytes:
        """Return the JSON of arguments that are data but not plain, and otherwise b""."""
        if not self.is_data or self.target == CELERY_TARGET:
            return b""
        item = msgpack.decode(self.arguments, type=msgpack.Ext)
        if item.code != JSON:
            return b""
        return msgpack.decode(item.data, type=bytes)

    def load_arguments(self) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs). Only their function can turn the objects in `json_text` into more than dicts."""
        if self.target == CELERY_TARGET:
            return (self.arguments,), {}
        if not self.is_data:
            args, kwargs = pickle.loads(self.arguments)
        elif text := self.json_text():
            args, kwargs = untyped_arguments(text)
        else:
            args, kwargs = msgpack.decode(msgpack.decode(self.arguments, type=msgpack.Ext).data)
        return tuple(args), kwargs


class Row(Struct, frozen=True):
    """The columns of the table. The signature covers all columns before it; the others cannot change what runs."""

    #: Random, and usually equal to `job_id`. A job id of the caller cannot be the key, because repeating that id
    #: would fail the transaction, and because MySQL ignores case.
    id: str
    job_id: str
    task: str  #: APP/FUNCTION
    written_at_ms: int
    payload: str  #: in base64, because aiomysql cannot send bytes with recent versions of PyMySQL
    signature: str = ""
    error: str = ""  #: why the sweeper could not start the job
    retry_at_ms: int = 0  #: the sweeper skips a refused row until then
    #: Only meaningful while `open_sends` is not 0: no job of this row was created before this time.
    sent_at_ms: int = 0
    #: The sends that may have created a job. A sender adds one before it sends the row, and subtracts it only if it
    #: knows that it has created no job. It is a count because the relay and the sweeper may send a row at once.
    open_sends: int = 0


class Table(Protocol):
    """An open connection to the table. Each method is a transaction, which sees only committed rows.

    Rows are changed one by one, in the given order. With a list of keys, MySQL may scan the table instead, and would
    then wait for the open transactions of requests.
    """

    def read(self, ids: Sequence[str]) -> list[Row]:
        """Return the rows that exist, ordered by id."""

    def read_page(self, after_id: str, due_at_ms: int) -> list[Row]:
        """Return the next PAGE_ROWS rows whose `retry_at_ms` is at most `due_at_ms`, ordered by id."""

    def delete(self, ids: Sequence[str]) -> None: ...

    def begin_sends(self, ids: Sequence[str], at_ms: int) -> None:
        """Add one to `open_sends`. Where it was 0, also set `sent_at_ms`, in the same statement."""

    def cancel_sends(self, ids: Sequence[str]) -> None:
        """Subtract one from `open_sends`."""

    def save_errors(self, rows: Sequence[Row]) -> None:
        """Update `error` and `retry_at_ms` of the rows that still exist."""


OpenTable: TypeAlias = Callable[[], AbstractContextManager[Table]]


def signed(row: Row, keys: Keys) -> Row:
    return replace(row, signature=_signature(row, keys[0]))


def verified_call(row: Row, keys: Keys, *, data_only: bool) -> StoredCall:
    """Return the call of a row. Raises InvalidArgument, before anything is decoded, unless the signature is right.

    With `data_only`, the holders of the key are not trusted with code, so a row with a pickle is refused too.
    """
    signature = str(row.signature).encode()  # in SQLite, any column can hold any type
    if not any(hmac.compare_digest(signature, _signature(row, key).encode()) for key in keys):
        raise InvalidArgument(
            "the signature matches no key, so the row was not loaded; deploy the app with the key of the process "
            "that wrote the row, or delete the row if it is forged"
        )
    call = msgpack.decode(b64decode(row.payload), type=StoredCall)
    try:
        if data_only and call.target == CELERY_TARGET:
            check_is_data(call.arguments)
        elif data_only and not call.is_data:
            raise InvalidArgument("the row has a pickle, which an outbox that is data only does not load")
        if data_only:
            check_data_options(call.options)
    except (InvalidArgument, PermissionDenied) as error:  # the remedy comes first, because a row's error is cut
        raise type(error)(f"if you trust all rows, retry with allow_pickles=true: {error}") from None
    return call


def _signature(row: Row, key: str | bytes) -> str:
    if isinstance(key, str):
        key = key.encode()
    derived_key = hmac.digest(key, _PURPOSE, "sha256")
    message = msgpack.encode([row.id, row.job_id, row.task, row.written_at_ms, row.payload])
    return hmac.digest(derived_key, message, "sha256").hex()
