"""The base class of all requests, and the types of fields that many requests share."""

from typing import Annotated, ClassVar, Generic, TypeAlias, TypeVar

from msgspec import Meta, Struct
from msgspec.structs import asdict

from tiflow.base.counting import VALUES_MAX
from tiflow.errors import OutcomeUnknown
from tiflow.security.rights import Right
from tiflow.spec.model import Millis

WAIT_MS_MAX = 1_000  #: longest wait of `WaitJobs`; shorter than a client's time limit for one attempt
QUIET_S_MAX = 20.0  #: a stream that waits for values, results or a reply sends a message at least this often
STREAM_IDLE_S = 30.0  #: a master may end a stream that has carried no message of the client for this time

Reply = TypeVar("Reply")
Count: TypeAlias = Annotated[int, Meta(ge=0, le=1 << 53)]
AtMs: TypeAlias = Annotated[Millis, Meta(ge=0, le=4_102_444_800_000)]  #: until the year 2100
Text: TypeAlias = Annotated[str, Meta(max_length=4_096)]

SAFE = "repeating it is safe"
SAFE_DELETE = f'{SAFE}, and "not found" then means that nothing is left to delete'


def advice_for_start(job_id: str) -> str:
    return (
        f"to repeat it without starting a second job, give it the id {job_id} (the option `id`, or `--id`); "
        '"already exists" then means that the job has been started. The id does not cover a job whose `keep` has '
        "passed, or a job that the call has joined through `unique`, so check the effects of such calls first"
    )


class Request(Struct, Generic[Reply], frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of all methods. The class name is the method name."""

    right: ClassVar[Right]  #: who may call the method. Every subclass must declare it
    reads: ClassVar[bool] = False  #: whether the method is read-only, so that its outcome is never unknown
    #: How a user can repeat a write whose outcome is unknown, or find out what has happened; {FIELD} stands for a
    #: field. Unlike the client's own repeats, a user's repeat has a new token. Every write must declare this text.
    if_unanswered: ClassVar[str]
    #: whether a healthy master may need longer than the usual time limit of an attempt
    is_slow: ClassVar[bool] = False
    streams: ClassVar[bool] = False  #: whether the method returns a stream of replies
    is_duplex: ClassVar[bool] = False  #: whether the caller also sends a stream; see `rpc.duplex`
    anywhere: ClassVar[bool] = False  #: whether any master can answer, and not only the leader
    values_max: ClassVar[int] = VALUES_MAX  #: keys and values in all its lists and tables together
    if_too_large: ClassVar[str] = "pass long lists as items or in files"

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not isinstance(vars(cls).get("right"), Right):
            raise TypeError(f"{cls.__name__}: must declare who may call it, for example `right = Right(ADMIN)`")
        if not cls.reads and not vars(cls).get("if_unanswered"):
            raise TypeError(f"{cls.__name__}: must declare `if_unanswered`, which tells users whether to repeat it")

    def advice(self) -> str:
        """Return what a user can do if this request has not been answered."""
        if self.reads or getattr(self, "dry_run", False):
            return SAFE
        return self.if_unanswered.format_map(asdict(self))


class CallingTask(Struct, frozen=True, forbid_unknown_fields=True):
    """The task in which a client runs. While the client waits for another job, its task does not occupy a slot."""

    cluster_id: Text
    job_uid: Count
    index: Count
    attempt: Count


class Refusal(Struct, frozen=True, array_like=True):
    """An error that concerns only a part of a stream."""

    kind: str  #: a key of `errors.CLASSES`
    text: str


def outcome_unknown(cause: object, advice: str) -> OutcomeUnknown:
    """Return the error for a user whose request has not been answered. See `Request.advice`."""
    return OutcomeUnknown(f"{cause}; the request may or may not have taken effect; {advice}")
