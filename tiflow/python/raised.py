"""The exception of a call, on its way from the worker process to the client.

The exception and its causes are pickled, which preserves their types and attributes. A description and the traceback
are sent with them as text, for the task's log and for readers that cannot load the pickles.
"""

import pickle
import traceback
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from contextlib import suppress
from itertools import pairwise
from types import TracebackType
from typing import Any, TypeAlias

from msgspec import Struct, msgpack

from tiflow.base.startup import if_imported
from tiflow.errors import FailedPrecondition, PermissionDenied, RemoteError, TaskStopped, redact
from tiflow.python import error_hints
from tiflow.python.encoding import RAISED
from tiflow.python.snooze import snoozes_in
from tiflow.spec.failures import cut, describe, describe_with_notes, retry_after_ms
from tiflow.spec.model import COLLECTED_INLINE_BYTES_MAX, TRACEBACK_CHARS_MAX

#: modules whose frames users do not see in a traceback before the first frame of user code
LEADING_FRAMES = (
    "tiflow.exec.",
    "tiflow.python.",
    "tiflow.sdk.",
    "tiflow.replay.",
    "tiflow.testing.eager",
    "tiflow.django.",
    "tiflow.celery.",
    "asyncio.",
    "contextlib",
    "contextvars",
    "importlib",
)
#: modules that are hidden after the first frame of user code
INNER_FRAMES = (
    "tiflow.python.calls",
    "tiflow.python.pickling.closures",
    "tiflow.python.pickling.digests",
    "tiflow.python.runner",
    "tiflow.sdk.",
    "tiflow.replay.",
)
Mask: TypeAlias = Callable[[str], str]  #: hides the secrets in a text

CAUSES_MAX = 8
_OMITTED = "\n[…]\n"


class RemoteTraceback(Exception):
    """The traceback in the worker process. It is the last cause of the exception that a client raises."""

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'


class InitializerFailed(BrokenExecutor):
    """The initializer of `Client.executor` has raised an exception, so none of its calls can run."""


class Raised(Struct, array_like=True, frozen=True):
    """An exception that a call has raised."""

    description: str  #: `Type: message`
    trace: str = ""
    pickles: tuple[bytes, ...] = ()  #: the exception, followed by its causes, as far as they can be pickled
    retry_after_ms: int = 0  #: the delay that a `Retry` or a `Snooze` asks for; 0 if the backoff applies
    arguments: str = ""  #: after the last attempt of a started call, see `previews.long_arguments_text`
    is_snooze: bool = False
    paused_limits: tuple[str, ...] = ()  #: the names of the limits that a snooze pauses

    @classmethod
    def capture(cls, error: BaseException, mask: Mask | None = None) -> "Raised":
        """Record an exception. Attributes that cannot be pickled become None."""
        snoozes = snoozes_in(error)
        if snoozes:  # without a pickle, a snooze can never be raised again in the task that reads this outcome
            longest = max(snoozes, key=lambda snooze: snooze.after_ms)
            reason = mask(longest.reason) if mask else longest.reason
            limits = tuple(sorted({name for snooze in snoozes for name in snooze.limits}))
            return cls(cut(reason), retry_after_ms=longest.after_ms, is_snooze=True, paused_limits=limits)

        error_hints.add_note(error)
        description = describe_with_notes(error)
        trace = user_traceback(error, mask)
        pickles: list[bytes] = []
        link: BaseException | None = error
        while link is not None and len(pickles) <= CAUSES_MAX and not isinstance(link, RemoteTraceback):
            pickled = _pickle(link, mask) or _pickle_repaired(link, mask)
            if not pickled:
                break
            pickles.append(pickled)
            link = link.__cause__
        if mask:
            description = mask(description)
        return cls(cut(description), trace, tuple(pickles), retry_after_ms(error))

    @classmethod
    def decode(cls, data: bytes) -> "Raised":
        """The reverse of `encode`. It loads no pickles. Raises ValueError."""
        return _decode(_decode_extension(data).data)

    def encode(self) -> bytes:
        return msgpack.encode(msgpack.Ext(RAISED, msgpack.encode(self)))

    def load(self, loads: Callable[[bytes], Any] = pickle.loads) -> BaseException:
        """Return the exception with its own type or, if that cannot be loaded here, as a RemoteError."""
        chain: list[BaseException] = []
        description = self.description
        with suppress(Exception):  # a missing module, or whatever a constructor raises
            for pickled in self.pickles:
                try:
                    loaded = loads(pickled)
                except (FailedPrecondition, PermissionDenied) as error:  # another Python, or a lesser author
                    description += f" ({error})"
                    break
                if not isinstance(loaded, BaseException):
                    break
                chain.append(loaded)
        if not chain:
            chain.append(RemoteError(description))
        if self.trace:
            chain.append(RemoteTraceback(self.trace))
        for effect, cause in pairwise(chain):
            BaseException.__setattr__(effect, "__cause__", cause)  # a frozen dataclass refuses an assignment
        return chain[0]


def as_failure(error: BaseException) -> BaseException:
    """Return what the caller of a failed call raises, given the call's exception.

    Some exceptions would pass the caller's `except Exception`, and make it exit or believe that it was canceled.
    """
    canceled = if_imported("asyncio.exceptions", "CancelledError")  # loading such an exception has imported it
    is_cancellation = canceled is not None and isinstance(error, canceled)
    if not (is_cancellation or isinstance(error, SystemExit | KeyboardInterrupt | GeneratorExit)):
        return error
    failure = RemoteError(describe(error))
    failure.__cause__ = error
    return failure


class CallFailed(BaseException):
    """Ends a task of a workflow with an exception that was already captured."""

    def __init__(self, raised: Raised, *, final: bool) -> None:
        super().__init__(raised.description)
        self.raised, self.final = raised, final


class CleanupFailed(CallFailed):
    """Ends a call that has raised an exception while it was being canceled."""

    def __init__(self, raised: Raised) -> None:
        super().__init__(raised, final=True)

    def encode(self) -> bytes:
        """Return the exception in a size that fits into a report, because a stopped call uploads nothing."""
        data = self.raised.encode()
        if len(data) > COLLECTED_INLINE_BYTES_MAX:
            return Raised(self.raised.description).encode()
        return data


def is_failed_cleanup(error: BaseException | None, stop_reason: str | None) -> bool:
    """Whether a canceled call has raised this exception in a handler of its interruption. Other exceptions do not
    count, because the stop itself may have caused them, for example by ending a subprocess."""
    if stop_reason != "canceled" or not isinstance(error, Exception):
        return False
    return has_context(error, TaskStopped) or has_context(error, if_imported("asyncio", "CancelledError") or ())


def has_context(error: BaseException | None, kind: type[BaseException] | tuple[type[BaseException], ...]) -> bool:
    """Whether an exception is of this kind, or was raised while such an exception was being handled."""
    visited = set()
    while error is not None and id(error) not in visited:
        if isinstance(error, kind):
            return True
        visited.add(id(error))
        error = error.__context__
    return False


_decode = msgpack.Decoder(Raised).decode
_decode_extension = msgpack.Decoder(msgpack.Ext).decode


def remote_traceback(error: BaseException) -> str:
    """Return the traceback of an exception in its worker process, or its local traceback if it was raised here."""
    return _remote_cause(error) or "".join(traceback.format_exception(error))


def is_remote(error: BaseException) -> bool:
    """Whether an exception, or its cause, was raised by another call."""
    return bool(_remote_cause(error))


def _remote_cause(error: BaseException) -> str:
    cause: BaseException | None = error
    for _ in range(2 * CAUSES_MAX):  # causes may form a cycle
        if cause is None:
            break
        if isinstance(cause, RemoteTraceback):
            return str(cause.args[0])
        cause = cause.__cause__
    return ""


def user_traceback(error: BaseException, mask: Mask | None = None) -> str:
    """Return the traceback of an exception without the frames of tiflow, redacted and shortened."""
    try:
        text = "".join(_user_summary(error).format())
    except Exception:  # noqa: BLE001  the user's __str__ and __repr__
        text = f"{describe(error)}\n"
    if mask is not None:
        text = mask(text)
    text = redact(text).encode("utf-8", "backslashreplace").decode()
    if len(text) <= TRACEBACK_CHARS_MAX:
        return text
    half = (TRACEBACK_CHARS_MAX - len(_OMITTED)) // 2
    return text[:half] + _OMITTED + text[-half:]


def _user_summary(error: BaseException) -> traceback.TracebackException:
    """Summarize an exception and its chained exceptions. A traceback from another process keeps only its text."""
    whole = traceback.TracebackException(type(error), error, None, compact=True)
    pending: list[tuple[Any, Any]] = [(whole, error)]
    while pending:
        summary, link = pending.pop()
        if summary is None:
            continue
        summary.stack = traceback.extract_tb(_user_frames(link))
        if isinstance(link, RemoteTraceback):
            summary.format_exception_only = lambda lines=link.args, **_: lines
        pending += [(summary.__cause__, link.__cause__), (summary.__context__, link.__context__)]
        if summary.exceptions:
            pending += zip(summary.exceptions, link.exceptions, strict=True)
    return whole


def _user_frames(error: BaseException) -> TracebackType | None:
    kept, trace = list[TracebackType](), error.__traceback__
    while trace:
        hidden = INNER_FRAMES if kept else LEADING_FRAMES
        if not str(trace.tb_frame.f_globals.get("__name__")).startswith(hidden):
            kept.append(trace)
        trace = trace.tb_next
    for one in reversed(kept):
        trace = TracebackType(trace, one.tb_frame, one.tb_lasti, one.tb_lineno)
    return trace


def _pickle(value: object, mask: Mask | None) -> bytes:
    """Return b"" if the value cannot be pickled, or if it contains a secret: viewers can read outcomes."""
    try:
        from tiflow.python.pickling import (
            pickler,  # imported late: functions with plain values do not need cloudpickle
        )

        pickled = pickler.dump_result(value)
    except Exception:  # noqa: BLE001  whatever a __reduce__ raises
        return b""
    if mask is not None:
        text = pickled.decode(errors="replace")
        if mask(text) != text:
            return b""
    return pickled


def _pickle_repaired(error: BaseException, mask: Mask | None) -> bytes:
    """Pickle an exception without its unpicklable parts, such as a connection, so that it keeps its type."""

    def repaired(value: object) -> object:
        if mask is not None and type(value) is str:
            return mask(value)
        return value if _pickle(value, mask) else None

    with suppress(Exception):  # `args` may be a property
        error.args = tuple(map(repaired, error.args))
    attributes = vars(error)
    for name, value in attributes.items():
        attributes[name] = repaired(value)
    return _pickle(error, mask)
