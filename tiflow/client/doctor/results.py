"""The result of a check for one process, and how equal results become one finding."""

from collections.abc import Iterable

from msgspec import Struct

from tiflow.views.diagnosis import OK, STATUSES, Finding

CLUSTER, MASTER, EXECUTOR, CLIENT, MACHINE = "cluster", "master", "executor", "client", "machine"


class Result(Struct, frozen=True):
    check: str
    status: str
    message: str
    remedy: str = ""  #: ignored if the status is ok
    kind: str = CLUSTER
    name: str = ""
    #: how bad a measured value is. Results that differ only in this value are merged, and the worst is shown
    badness: float | None = None


def group(results: Iterable[Result]) -> tuple[Finding, ...]:
    groups: dict[tuple[str, ...], list[Result]] = {}
    for one in results:
        remedy = "" if one.status == OK else one.remedy
        key = one.check, one.status, one.kind, remedy, one.message if one.badness is None else ""
        groups.setdefault(key, []).append(one)
    findings = []
    for (check, status, kind, remedy, _), equal in groups.items():
        equal.sort(key=lambda one: -(one.badness or 0))
        worst, names = equal[0], tuple(dict.fromkeys(one.name for one in equal if one.name))
        message = worst.message
        if any(one.message != worst.message for one in equal):
            message += f" (worst: {worst.name})"
        findings.append(Finding(check, status, kind, names, message, remedy))
    return tuple(sorted(findings, key=lambda one: STATUSES.index(one.status)))
