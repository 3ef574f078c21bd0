"""Principals: the authenticated identities of a cluster's callers."""

from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qs, quote, unquote, urlencode, urlsplit

from msgspec import Struct

from tiflow.base.text import show
from tiflow.errors import InvalidArgument, PermissionDenied
from tiflow.spec.model import DEFAULT_PROJECT
from tiflow.spec.rules import check_id

MASTER, EXECUTOR, USER, TASK = "master", "executor", "user", "task"
#: any caller of a master that runs with `insecure`. No other master accepts this kind
UNVERIFIED: Final = "unverified"

#: Each role includes the roles before it. "submitter" is the first role that may run code of its own.
ROLES: Final = ("viewer", "caller", "submitter", "operator", "admin")
VIEWER, CALLER, SUBMITTER, OPERATOR, ADMIN = ROLES
METRICS, JOIN = "metrics", "join"  #: roles of tokens that have a single purpose
#: the proof of an executor that asks for a new certificate. Its old certificate may have expired
RENEWAL: Final = "renewable certificate"
PROJECTS_MAX: Final = 32
DEFAULT_CLUSTER: Final = "default"
#: The validity of a CA, and of the certificate that a master signs for itself. It is long enough for a clock that
#: starts at 1970. A shorter validity would not be safer, because a stolen key requires a rotation in either case.
AUTHORITY_DAYS: Final = 36_500
#: a name in the certificate of each master, by which callers recognize it. No real host has this name (RFC 6761)
MASTER_HOST: Final = "master.tiflow.invalid"


class Principal(Struct, frozen=True, cache_hash=True):
    """The identity of a caller, with its role and its projects."""

    kind: str  #: one of "master", "executor", "user", "task" or "unverified"
    name: str  #: name of the caller, as shown in job histories and the audit log
    role: str = ""  #: role of a user or a task
    projects: tuple[str, ...] = ()  #: projects to which the role or the executor is limited; empty means all
    proof: str = ""  #: how the caller authenticated: "token", "certificate", "local" or "task"; "" if it did not
    proof_id: str = ""  #: id of the token, or serial number of the certificate
    #: time at which the certificate was issued, which decides whether a revocation applies to it. Masters use the
    #: time just after the last revocation
    issued_at_ms: int = 0
    expires_at_ms: int = 0  #: time at which the credentials expire; 0 means never
    key_id: str = ""  #: digest of the public key in the certificate, or the id of a dashboard login with a token
    joined_with: str = ""  #: id of the join token from which an executor's certificate has come; "" if unknown
    #: time at which an executor was bound to its projects. It does not get a project that was deleted since
    bound_at_ms: int = 0
    task_author: str = ""  #: for a task, the author of its code; see `may_do_more`

    __added_fields__ = ("joined_with", "bound_at_ms", "task_author")  # see `digests._record_values`

    @property
    def rights(self) -> str:
        """What the principal may do, in the form of an author. A task counts as the author of its code."""
        return self.task_author or _join_rights(self.role, self.projects)

    @property
    def author(self) -> str:
        """The author of the code that the principal sends; "" if it sends only data, or if its author is unknown."""
        if self.kind == USER and self.has_role(SUBMITTER):
            return self.rights
        return ADMIN if self.kind == UNVERIFIED else self.task_author

    def has_role(self, role: str) -> bool:
        """Whether the principal has this role from ROLES, or a higher role."""
        return self.kind in (MASTER, UNVERIFIED) or self.role in ROLES[ROLES.index(role) :]

    def sees(self, project: str) -> bool:
        return not self.projects or project in self.projects

    @property
    def default_project(self) -> str:
        """The project `default` if the caller can see it, or else the caller's only project, or else ""."""
        if self.sees(DEFAULT_PROJECT):
            return DEFAULT_PROJECT
        if len(self.projects) == 1:
            return self.projects[0]
        return ""

    @property
    def account(self) -> str:
        """Who is charged for expensive requests. All tokens and tasks of a project share one account, so that a
        project cannot gain a larger share of a master by using many of them."""
        return ",".join(self.projects) or f"{self.kind} {self.name}"

    def check_sees(self, project: str, what: str) -> None:
        """Raise PermissionDenied unless the principal may see `project`. `what` names the object in the error."""
        if not self.sees(project) and self.kind == EXECUTOR:
            raise PermissionDenied(f"{what}: not allowed, because {self} is bound to {', '.join(self.projects)}")
        if not self.sees(project):
            raise PermissionDenied(
                f"{what}: not allowed, because {self} is limited to the projects {', '.join(self.projects)}; ask an "
                "administrator for another token"
            )

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


class Caller(Struct, frozen=True):
    """The sender of one request."""

    principal: Principal
    peer: str = ""  #: host of the caller
    timeout_s: float = float("inf")  #: how long the caller waits for the reply, in seconds
    forwarded: str = ""  #: name of the master that forwarded the request; "" if it was not forwarded
    project: str = ""  #: the project that the caller's environment or context selects, or ""
    accepts_stale: bool = False  #: whether a follower may answer from its own copy

    @property
    def name(self) -> str:
        return self.principal.name

    @property
    def current_project(self) -> str:
        """The project of job ids and schedule names that have no project prefix; "" if the caller must specify
        one."""
        if self.project not in ("", DEFAULT_PROJECT):
            return self.project
        return self.principal.default_project


STRANGER: Final = Principal("stranger", "")  #: a caller whose proof is missing or wrong


def is_within(binding: tuple[str, ...], projects: tuple[str, ...]) -> bool:
    """Whether an executor is bound, and only to some of these projects."""
    return bool(binding) and set(binding) <= set(projects)


def may_do_more(rights: str, author: str) -> bool:
    """Whether code of an author would gain anything in a process with these `Principal.rights`.

    Both are a role with the projects to which it is limited, such as "admin", "submitter" or "submitter:red,blue".
    The author "" is unknown, and is trusted.
    """
    return bool(author) and lesser_author(rights, author) != (rights or author)


def lesser_author(one: str, other: str) -> str:
    """Return the rights that two authors have in common. An unknown author does not count."""
    if one == other or not other:
        return one
    if not one:
        return other
    (role, _, projects), (other_role, _, other_projects) = one.partition(":"), other.partition(":")
    shared = (projects or other_projects).split(",")
    if projects and other_projects:  # no project is called "-", and an empty list would mean all projects
        shared = [project for project in shared if project in other_projects.split(",")] or ["-"]
    return _join_rights(min(role, other_role, key=ROLES.index), shared)


def _join_rights(role: str, projects: Iterable[str]) -> str:
    return f"{role}:{','.join(sorted(projects))}".removesuffix(":")


def check_role(role: str, projects: tuple[str, ...], roles: tuple[str, ...] = ROLES) -> None:
    """Raise InvalidArgument unless a token or a certificate can have this role in these projects."""
    if role not in roles:
        raise InvalidArgument(f"role = {show(role)}: must be one of {', '.join(roles)}")
    if projects and role not in (VIEWER, CALLER, SUBMITTER, OPERATOR, JOIN):
        raise InvalidArgument(f"role = {role}: applies to the whole cluster; do not specify projects")
    if len(projects) > PROJECTS_MAX:
        raise InvalidArgument(f"projects: must be at most {PROJECTS_MAX}, got {len(projects)}")
    for project in projects:
        check_id("projects", project)


def to_uri(principal: Principal, cluster: str) -> str:
    """Return the URI for a certificate, such as `tiflow://default/user/ops?role=viewer&project=a`."""
    rights = [("project", project) for project in principal.projects]
    if principal.role:
        rights.insert(0, ("role", principal.role))
    return f"tiflow://{cluster}/{principal.kind}/{quote(principal.name, '')}?{urlencode(rights)}".removesuffix("?")


def from_uri(uri: str) -> tuple[str, Principal] | None:
    """Return the cluster and the principal of a URI; None if it is not valid, so that a typo grants nothing."""
    try:
        parts = urlsplit(uri)
        _, kind, name = parts.path.split("/")
        rights = parse_qs(parts.query, keep_blank_values=True)
        (role,), projects = rights.pop("role", [""]), tuple(dict.fromkeys(rights.pop("project", ())))
        if kind == USER:
            check_role(role, projects, (*ROLES, METRICS))
        elif kind == EXECUTOR:
            check_role(role or JOIN, projects, () if role else (JOIN,))
    except (ValueError, InvalidArgument):
        return None
    is_known = kind in (USER, EXECUTOR) or (kind == MASTER and not parts.query)
    if parts.scheme != "tiflow" or rights or not (is_known and name and parts.netloc):
        return None
    return parts.netloc, Principal(kind, unquote(name), role, projects)
