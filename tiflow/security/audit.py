"""Audit log lines, and the verification of their hash chain. Each line includes the SHA-256 of the previous one."""

import hashlib
from collections.abc import Iterable
from datetime import datetime

from msgspec import Struct, json

#: The methods of the lines that a master writes about the log itself. For TRIMMED, `object` is the number of the
#: oldest line that is kept. For LOST, `count` is the number of lines that could not be written.
STARTED, STOPPED, TRIMMED, LOST = "AuditStarted", "AuditStopped", "AuditTrimmed", "AuditLost"
#: Written after lines that a power cut damaged. Its `object` is the SHA-256 of the damaged lines, and it continues
#: the chain from the last intact line.
RECOVERED = "AuditRecovered"
UNKNOWN = "UNKNOWN"  #: outcome of a write that may have taken effect, for example because the caller disconnected


class AuditLine(Struct, frozen=True):
    """An audit log entry: a write, a rejected request, or a read of secrets, results or backups."""

    number: int  #: position in the master's log, starting at 1
    time: datetime  #: time of the request, in UTC
    master: str  #: name of the master that handled the request
    #: kind of caller: "user", "task", "executor", "master", "unverified", or "stranger" if the credentials were
    #: missing or wrong
    kind: str
    principal: str  #: name of the caller
    proof: str  #: how the caller authenticated, such as `token 3f9a1c07be52`, or `certificate` and a serial number
    peer: str  #: host of the caller
    method: str  #: the gRPC method or HTTP route; `*` if the line covers several
    object: str  #: id of the job, or name of the schedule, token, secret and so on
    project: str  #: project of the object
    #: name of a gRPC status, such as OK or PERMISSION_DENIED; UNKNOWN if the request may or may not have taken effect
    outcome: str
    revision: int  #: revision of the replicated state after the request
    count: int  #: number of identical calls that the line represents
    previous: str  #: SHA-256 of the previous line, without its newline


class AuditCheck(Struct, frozen=True):
    """The result of checking the audit log of one master."""

    master: str  #: name of the master
    lines: int  #: number of lines that were read
    head: str  #: SHA-256 of the last line; keep a copy elsewhere to detect later whether the log was rewritten
    problems: tuple[str, ...]  #: problems that were found; empty if the log is intact
    #: number of times that the master found the end of its log damaged, as after a power cut, and recorded the damage
    power_cuts: int = 0


decode_line = json.Decoder(AuditLine).decode
PROBLEMS_MAX = 20


def digest(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()


class _Damage:
    """A run of lines that begins with an undecodable line, and the state of the check before that run."""

    def __init__(self, problems: int, first: int, number: int, previous: str) -> None:
        self.problems = problems
        self.position = first, number, previous
        self.hash = hashlib.sha256()


def check_chain(master: str, lines: Iterable[bytes], head: str) -> AuditCheck:
    """Check all of a master's lines. `head` is the digest of the last line that the master wrote."""
    problems: list[str] = []
    count, first, number, previous, oldest = 0, 0, 0, "", 1
    damage, power_cuts = None, 0
    for data in lines:
        count += 1
        try:
            line = decode_line(data)
        except ValueError:
            damage = damage or _Damage(len(problems), first, number, previous)
            damage.hash.update(data + b"\n")
            problems.append(f"the line after number {number} cannot be decoded")
            number, previous = number + 1, digest(data)
            continue
        if line.method == RECOVERED:
            if damage and line.object == damage.hash.hexdigest():
                del problems[damage.problems :]
                first, number, previous = damage.position
                power_cuts += 1
            elif count > 1:  # otherwise the damaged lines were rotated away
                problems.append(f"the damaged lines before number {line.number} were removed or changed")
            damage = None
        elif damage:
            damage.hash.update(data + b"\n")
        if first and line.number != number + 1:
            problems.append(f"number {line.number} follows {number}: lines were removed or inserted")
        elif first and line.previous != previous:
            problems.append(f"line {number} or {line.number} was changed")
        if line.method == LOST:
            problems.append(f"{line.count} lines before number {line.number} could not be written")
        if line.method == TRIMMED and line.object.isdecimal():
            oldest = int(line.object)
        first, number, previous = first or line.number, line.number, digest(data)
    if first > oldest:  # older files remain if the master has crashed while it removed them
        problems.insert(0, f"it begins with number {first} instead of {oldest}: lines were removed")
    if previous != head:
        problems.append(f"its end, after number {number}, was removed or changed")
    return AuditCheck(master, count, previous, tuple(problems[:PROBLEMS_MAX]), power_cuts)
