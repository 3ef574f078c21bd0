"""All errors that tiflow raises.

There are three families of errors, depending on whether the request took effect:

    TiflowError
    ├── Rejected              no, and repeating it does not help
    │   ├── InvalidArgument       INVALID_ARGUMENT       exit 2
    │   ├── NotFound              NOT_FOUND              exit 3
    │   ├── AlreadyExists         ALREADY_EXISTS         exit 4
    │   ├── FailedPrecondition    FAILED_PRECONDITION    exit 5
    │   ├── ResourceExhausted     RESOURCE_EXHAUSTED     exit 6
    │   ├── PermissionDenied      PERMISSION_DENIED      exit 9
    │   ├── Unauthenticated       UNAUTHENTICATED        exit 10
    │   └── Internal              INTERNAL               exit 70   a bug in tiflow
    ├── Unavailable           no; try again later, or another master
    │   │                         UNAVAILABLE            exit 7
    │   ├── NotLeader             UNAVAILABLE            exit 7    has the leader's address
    │   ├── Throttled             UNAVAILABLE            exit 7    the caller sends too much at once
    │   └── NoSpace               UNAVAILABLE            exit 7    names the leader's data directory
    └── OutcomeUnknown        unknown; the message says how to repeat it, or how to find out
                                  DEADLINE_EXCEEDED      exit 8

`start_many` makes several requests, and raises `PartlyStarted` if only some of them took effect.

Any other exception is a bug and ends the process.
"""

import re
from collections.abc import Mapping
from concurrent.futures import CancelledError
from typing import ClassVar
from urllib.parse import unquote

#: control characters, line separators, characters that reverse the direction of text, and surrogates
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_SHORT = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}

MASK = "******"
# Masters apply these patterns to text from users, so each must run in linear time.
_URL = re.compile(r"://(?!USER:PASSWORD@)((?:(?!://)\S)*+)")
_AUTHORITY = re.compile(r"[^/?#]*")
_HAS_PASSWORD = re.compile(r"""[^:'"\[]*:(?!PORT|\d*(?:[^\w%]|$))""")  #: a colon that is not followed by a port
_BEFORE_HOST = re.compile(r"@(?=[\w-]+\.[\w.-]+(?::\d+)?[/?#])")
_QUERY = r"""\?([^\s"'<>`#]+)"""
_FRAGMENT = re.compile(r"""#(?!(?:egg|subdirectory|sha256)=[^&#]*+$)(?=[\w/.%~-]{1,64}=)([^\s"'<>`#]+)""")
_BARE_QUERY = re.compile(rf"(?<=[\w/])(?=\?[\w.%~-]{{1,64}}=){_QUERY}")  #: libraries also quote only the path
#: the paths of common webhook URLs, which contain their secrets: Slack, Discord, Teams, Mattermost and Telegram
_WEBHOOK_PATH = re.compile(
    r"(/services/(?=T[A-Z0-9]+/B)|/api/webhooks/|/IncomingWebhook/|/hooks/(?=[^\W_]{20})|/bot(?=\d+:))[\w/:-]{20,}"
)


def escape(text: str, keep: str = "") -> str:
    """Escape all characters that a terminal would interpret, except those in `keep`.

    JSON escape sequences are used, so escaping a line of JSON does not change its value.
    """

    def replace(match: re.Match[str]) -> str:
        char = match[0]
        return char if char in keep else _SHORT.get(char) or f"\\u{ord(char):04x}"

    return text if text.isprintable() else _UNSAFE.sub(replace, text)


def redact(text: str, url: str = "") -> str:
    """Mask the secrets in each URL in a text: the login, query and fragment values, and the paths of known webhooks.

    All of these are masked because a user name can be a token, and signature parameters have many names. Call this
    before you shorten a text, because a truncated URL may not be recognized.

    Args:
        text: An error, a line of a log, or a URL.
        url: The URL that the text is about. Its login is masked even where a library has quoted it out of context.
    """
    if "://" in text:
        text = _URL.sub(_redact_url, text)
    if "?" in text:
        text = _BARE_QUERY.sub(_redact_query, text)
    if _WEBHOOK_PATH.search(text):
        text = _WEBHOOK_PATH.sub(rf"\1{MASK}", text)
    if not url:
        return text
    login = url.partition("://")[2].rpartition("@")[0]
    secret = login.partition(":")[2] or login
    if secret and redact(url) != url:
        text = text.replace(secret, MASK).replace(unquote(secret), MASK)
    return text


def _redact_url(match: re.Match[str]) -> str:
    rest = match[1]
    authority = _AUTHORITY.findall(rest)[0]
    # a password that is not percent-encoded may contain `/` and `@`, and so may the path of a repository
    has_slash_in_password = "@" in rest and ":" in authority and "." not in authority
    if "@" in authority or has_slash_in_password or _HAS_PASSWORD.match(authority):
        before_host = _BEFORE_HOST.search(rest)
        end = before_host.start() if before_host else rest.rfind("@")
        if end < 0:
            return f"://{MASK}"
        rest = MASK + rest[end:]
    rest = re.sub(_QUERY, _redact_query, rest)
    return "://" + _FRAGMENT.sub(_redact_query, rest)


def _redact_query(match: re.Match[str]) -> str:
    query = match[1].rstrip(".,:;)]}")
    parameters = []
    for parameter in query.split("&"):
        name, _, value = parameter.partition("=")
        parameters.append(f"{name}={MASK}" if value.strip("=") else parameter and MASK)
    return match[0][0] + "&".join(parameters) + match[1][len(query) :]


class TiflowError(Exception):
    """Base class of all cluster errors. Only its subclasses are raised. Secrets in URLs are masked in the message."""

    code: ClassVar[str]  #: name of the corresponding gRPC status code
    http_status: ClassVar[int]  #: status code that the REST API returns for this error
    exit_code: ClassVar[int]  #: exit code that the command line returns for this error
    #: id of the job, if a request to start it received no response. Retrying with this `id` cannot start a second job
    job_id: str = ""

    def __init__(self, *args: object) -> None:
        super().__init__(*(redact(one) if isinstance(one, str) else one for one in args))


class Rejected(TiflowError):
    """The request was rejected and changed nothing. Repeating it does not help."""


class InvalidArgument(Rejected):
    """The request is invalid. The message names the field, its value and the remedy."""

    code, http_status, exit_code = "INVALID_ARGUMENT", 400, 2


class NotFound(Rejected):
    """The job, task, executor, project or schedule does not exist."""

    code, http_status, exit_code = "NOT_FOUND", 404, 3


class AlreadyExists(Rejected):
    """The id or name is already in use."""

    code, http_status, exit_code = "ALREADY_EXISTS", 409, 4


class FailedPrecondition(Rejected):
    """The request is valid, but is not allowed in the current state, such as deleting a running job."""

    code, http_status, exit_code = "FAILED_PRECONDITION", 409, 5


class ResourceExhausted(Rejected):
    """A quota or another limit has been reached. The message says which one."""

    code, http_status, exit_code = "RESOURCE_EXHAUSTED", 429, 6


class PermissionDenied(Rejected):
    """The caller is not allowed to do this, because of its role or its projects."""

    code, http_status, exit_code = "PERMISSION_DENIED", 403, 9


class Unauthenticated(Rejected):
    """The caller's token or certificate is missing, wrong, expired or revoked."""

    code, http_status, exit_code = "UNAUTHENTICATED", 401, 10


class Internal(Rejected):
    """A bug in tiflow."""

    code, http_status, exit_code = "INTERNAL", 500, 70


class Unavailable(TiflowError):
    """The request had no effect because no master could process it. It may succeed later."""

    code, http_status, exit_code = "UNAVAILABLE", 503, 7


class NotLeader(Unavailable):
    """The master is not the leader. `leader` is the address of the last known leader, if any."""

    def __init__(self, leader: str | None = None) -> None:
        message = f"not the leader; try {leader}" if leader else "no leader is known yet; try again"
        super().__init__(message)
        self.leader = leader


class Throttled(Unavailable):
    """The caller has too many requests in progress."""

    http_status = 429


class NoSpace(Unavailable):
    """A disk is nearly full. The request succeeds once there is room."""


class OutcomeUnknown(TiflowError):
    """No response arrived in time, so the request may or may not have taken effect.

    Simply calling again can do the work twice. The message says how to repeat the request safely, or how to find out
    what has happened once the masters answer again. To repeat the start of a job, pass the option
    ``id=error.job_id``, and treat `AlreadyExists` as a success. The id protects you for as long as the job is kept.
    """

    code, http_status, exit_code = "DEADLINE_EXCEEDED", 504, 8


class PartlyStarted(TiflowError):
    """`start_many` has failed midway. The error that stopped it is the `__cause__`.

    Items are known by their positions, which count from 0. An item that is in neither attribute has no job.

    Attributes:
        started: The id of each job that exists, by the position of its item. These jobs keep running.
        uncertain: Likewise, the id of each job that may exist. To repeat such an item, pass this `id` to `start`, as
            after `OutcomeUnknown`.
    """

    def __init__(
        self, message: str, started: Mapping[int, str] | None = None, uncertain: Mapping[int, str] | None = None
    ) -> None:
        super().__init__(message)
        self.started = dict(started or {})
        self.uncertain = dict(uncertain or {})


class TaskFailed(Exception):
    """A task ended without a result or an exception: it crashed, timed out, exited with an error, or was skipped.

    This is not a `TiflowError`, because the cluster itself worked as requested.

    Attributes:
        error: Why the task has no result.
        job_id: Id of the job; "" for a command that ran outside the cluster.
        index: Index of the task in its job. In a workflow, 0 is the function, and other indexes are step numbers.
        function: Name of the function or the program, unless the task was created by `start` or is a step.
        exit_code: The exit code of the task's process, or the negative number of the signal that killed it; 0 if the
            task has failed in another way.
        failed_input: Id of the job among the arguments whose failure kept the task from running, or "".
    """

    def __init__(
        self,
        error: str,
        job_id: str = "",
        index: int = 0,
        function: str = "",
        exit_code: int = 0,
        failed_input: str = "",
    ) -> None:
        super().__init__(error, job_id, index)
        self.error, self.job_id, self.index = error, job_id, index
        self.function, self.exit_code, self.failed_input = function, exit_code, failed_input

    def __str__(self) -> str:
        text = escape(self.error, keep="\n\t")  # tracebacks are printed on terminals
        if self.failed_input:  # the task has no log
            return f"job {self.job_id} did not run because of its input {self.failed_input}: {text}"
        if self.job_id:
            text += f" (its log: `tiflow job logs {self.job_id} --task {self.index}`)"
        if self.function:
            return f"a call of {escape(self.function)} has failed: {text}"
        return f"task {self.index} of job {self.job_id}: {text}"


class Canceled(BaseException):
    """Raised once inside a workflow whose job is canceled, so that `except` and `finally` blocks can undo its work.

    Like `KeyboardInterrupt`, it passes through ``except Exception``. Outside of workflows, ``except tiflow.Canceled``
    catches the `CallCanceled` of a future or a job. A canceled step raises `concurrent.futures.CancelledError`.
    An `async def` workflow receives `asyncio.CancelledError` instead of this exception.
    """


class CallCanceled(Canceled, CancelledError):
    """The future or the job was canceled, so it has no result.

    This is an ordinary `Exception`, because the code that asked for the result was not itself canceled.
    """


class RemoteError(Exception):
    """A call raised an exception that cannot be raised again in this process.

    Either its type cannot be loaded, for example because its package is installed only for the task, or it would end
    the caller, as `SystemExit`, `KeyboardInterrupt` and `asyncio.CancelledError` would. The message contains the
    original type name and message, and the last cause is the remote traceback.
    """


class TaskStopped(SystemExit):
    """Raised inside a task's function when the task must stop.

    This happens if the task is canceled or exceeds its timeout, or if its executor is being drained or shut down.
    The attribute `stop_reason` has the same value as `tiflow.current().stop_reason`.

    The function's `finally` blocks run; after the grace period the process is killed. The attempt does not succeed,
    even if the function catches this exception and returns. This is a `SystemExit` because libraries such as asyncio
    do not swallow `SystemExit`.
    """

    def __init__(self, stop_reason: str | None = None) -> None:
        super().__init__()
        self.stop_reason = stop_reason


#: class name → class, of the errors that are sent between processes
CLASSES: dict[str, type[TiflowError]] = {
    name: value
    for name, value in list(globals().items())
    if isinstance(value, type) and issubclass(value, TiflowError) and hasattr(value, "code")
}
