"""The rows with which the masters authenticate callers, and the secrets of jobs. Times are wall clock."""

from typing import Annotated, ClassVar, Literal, TypeAlias

from tiflow.spec.model import DEFAULT_PROJECT, Millis
from tiflow.spec.record import Record, Since

#: Why executors can no longer join without a token; "" if they still can. With "disallowed", a master has become the
#: leader whose settings forbid it.
Closure: TypeAlias = Literal["", "expired", "secret-stored", "requested", "restored", "disallowed"]

#: `AccessToken.by` of a dashboard session that single sign-on has created, and of a token that this session has
#: created. These values contain spaces, so they are not the name of a token that an administrator has created.
BY_LOGIN, BY_COMMAND_LINE = "single sign-on", "single sign-on, for commands"


class AccessToken(Record, frozen=True):
    """A token of a person or a program, without its secret. A time of 0 means never."""

    id: str
    digest: bytes  #: SHA-256 of the secret
    name: str
    role: str
    projects: tuple[str, ...] = ()  #: empty for all projects
    by: str = ""
    created_at_ms: Millis = 0
    expires_at_ms: Millis = 0
    revoked_at_ms: Millis = 0
    used_by: bytes = b""  #: a digest of the key of the executor that has joined with the token
    is_in_file: bool = False  #: whether a master reads the token from a file, and accepts it unless it is revoked
    #: Whether the token was deleted with its only project. It stays as a revoked token, so that its streams end.
    is_deleted: bool = False
    authority: str = ""  #: the fingerprint of the CA, with which the text of the token ends; "" if it is unknown
    master: str = ""  #: the address of the master that uses this token as its own administrator token

    @property
    def is_login(self) -> bool:
        """Whether the token comes from single sign-on, so that its owner replaces it by logging in again."""
        return self.by in (BY_LOGIN, BY_COMMAND_LINE)


class TokenLogin(Record, frozen=True):
    """A dashboard session that a token has started. Its rights are the current rights of that token."""

    since: ClassVar[int] = 5
    id: str
    digest: bytes  #: see `tiflow.master.auth.token_logins.bound_digest`
    token_id: str
    expires_at_ms: Millis
    revision: int = 0  #: the revision that has added it; 0 if it exists only in the memory of one master


class RevokedName(Record, frozen=True):
    """Certificates with this name are refused if they were issued up to this time."""

    #: `NAME/ID` means that the token with this id cannot join as NAME, and `*/ID` ends all certificates from it
    name: str
    at_ms: Millis
    spared_keys: Annotated[tuple[str, ...], Since(5)] = ()  #: for `*/ID`, the `key_id` of each executor that stays


class DeletedProject(Record, frozen=True):
    """Certificates that name this project are refused if they were issued up to this time."""

    name: str
    at_ms: Millis
    is_purged: bool = False  #: whether all its rows and jobs are gone, so that a new project can have the name
    #: The uids of all deleted projects with this name. They may still own files, so no other project gets them.
    uids: tuple[int, ...] = ()


class Secret(Record, frozen=True):
    """A secret of jobs. Its key is not a part of the state."""

    name: str  #: PROJECT/NAME
    key_id: str
    sealed: bytes  #: the nonce, and the value in AES-256-GCM
    by: str = ""
    changed_at_ms: Millis = 0

    @property
    def project(self) -> str:
        return self.name.partition("/")[0]

    @property
    def is_for_jobs(self) -> bool:
        """Whether jobs can use this secret. They cannot use the URL of a destination of alerts."""
        return ":" not in self.name


class Told(Record, frozen=True):
    """A problem that was announced to a destination, and has not ended."""

    key: tuple[str, str]  #: its kind and its subject
    summary: str = ""  #: names the problem in the message about its end; "" for a failure, which gets no such message
    growth: int = 0
    is_critical: bool = False
    is_infrastructure: bool = False
    incident: Annotated[str, Since(5)] = ""  #: see `Message.opens`


class Destination(Record, frozen=True):
    """A destination of alerts. Its URL is a `Secret`, so that backups and rotations of the key include it."""

    name: str
    scheme: str  #: the only part of the URL that is shown
    project: str = ""  #: "" if it receives all alerts
    by: str = ""
    added_at_ms: Millis = 0
    told: tuple[Told, ...] = ()

    @property
    def key(self) -> tuple[str, int]:
        """Distinguishes the destination from a removed destination of the same name."""
        return self.name, self.added_at_ms

    @property
    def secret_name(self) -> str:
        """The name of the secret with the URL. It contains a colon, so no job or request can refer to it."""
        return f"{self.project or DEFAULT_PROJECT}/alert:{self.name}"


class JoinedExecutor(Record, frozen=True):
    """An executor that has joined without a token."""

    name: str
    host: str  #: the host from which it connected
    key_digest: bytes  #: SHA-256 of its public key
    is_beside_master: Annotated[bool, Since(5)] = False  #: whether `host` is the machine of a master


class OpenJoin(Record, frozen=True):
    """The period in which a new cluster can be joined without a token.

    The period ends as soon as either clock reaches its limit. Both clocks are needed, because only the wall clock
    runs while all masters are down, and only log time cannot be set back.
    """

    until_ms: Millis = 0  #: 0 if joining was closed before it had opened
    log_until_ms: Millis = 0
    closed: Closure = ""  #: never changes once it is set
    closed_by: str = ""  #: the user or the master that has closed it
    masters: tuple[str, ...] = ()  #: the addresses of the masters that have joined without a token
    executors: tuple[JoinedExecutor, ...] = ()

    def has_expired(self, wall_ms: Millis, log_ms: Millis) -> bool:
        return wall_ms >= self.until_ms or log_ms >= self.log_until_ms


class Access(Record, frozen=True):
    """The cluster's state of access control. This single row changes whenever a token changes or a right is revoked,
    so a master can cache what it derives from the tokens while `State.access` is the same object."""

    key: int = 0
    tokens_revision: int = 0  #: the revision that last changed a token; it is only written, so that this row changes
    revoked_revision: int = 0  #: the revision that last revoked any rights
    open_join: OpenJoin | None = None  #: None if joining without a token was never opened or closed
    retired_keys: tuple[str, ...] = ()  #: the ids of keys that no secret may use again; the masters put them aside
