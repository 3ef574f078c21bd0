"""What clients see of apps. It has no values of variables and no URLs of webhooks, which may be secret."""

from msgspec import Struct

from tiflow.spec.model import Millis


class FunctionInfo(Struct, frozen=True):
    """A function of the current version of an app."""

    name: str  #: its name without the app
    kind: str  #: task or workflow
    target: str  #: module:qualified.name
    signature: str  #: its parameters as text
    cron: str = ""  #: when it starts by itself; "" if it has no schedule
    limits: tuple[str, ...] = ()  #: the names of the limits that its calls acquire


class VersionInfo(Struct, frozen=True):
    """A version of an app."""

    id: str  #: a digest of its files and settings
    deployed_at_ms: Millis  #: when it last became current
    by: str  #: who made it current
    size_bytes: int  #: size of its files
    jobs: int  #: jobs that use it and have not ended


class AppInfo(Struct, frozen=True):
    """A deployed app."""

    name: str  #: name of the app
    project: str  #: project of its jobs
    version: str  #: id of the current version
    revision: int  #: grows with each deploy and rollback
    functions: tuple[FunctionInfo, ...]  #: the functions of the current version, ordered by name
    versions: tuple[VersionInfo, ...]  #: the current version, and then the earlier ones, newest first
    jobs: int  #: jobs of its functions that have not ended


class Change(Struct, frozen=True):
    """A difference between two versions of an app."""

    action: str  #: add, change or remove
    kind: str  #: function, schedule, limit or setting
    name: str  #: name of that function, schedule, limit or setting
    detail: str = ""  #: what was added or has changed, for people


class Deployment(Struct, frozen=True):
    """The outcome of a deploy or a rollback."""

    name: str  #: name of the app
    version: str  #: id of the version that is current now
    previous: str  #: id of the version that was current before, which may be the same; "" if the app is new
    changes: tuple[Change, ...] = ()  #: the differences between these versions
