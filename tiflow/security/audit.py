"""The lines of an audit log, and the check of their chain. Each line has the SHA-256 of the one before it."""

import hashlib
from collections.abc import Iterable
from datetime import datetime

from msgspec import Struct, json

#: methods of lines that a master writes about its log. `object` of TRIMMED is the number of the oldest line that is
#: kept, and `count` of LOST that of the lines that could not be written
STARTED, STOPPED, TRIMMED, LOST = "AuditStarted", "AuditStopped", "AuditTrimmed", "AuditLost"
#: follows the lines that a power cut has damaged. Its `object` is their SHA-256, and it continues the chain of the
#: last line before them
RECOVERED = "AuditRecovered"
UNKNOWN = "UNKNOWN"  #: outcome of a write that may have taken effect, for example because its caller has hung up


class AuditLine(Struct, frozen=True):
    """A write, a refusal, or a reading of secrets, results or backups."""

    number: int  #: position in the log of its master, from 1 on
    time: datetime  #: in UTC
    master: str  #: name of the master that has answered
    kind: str  #: user, task, executor, master, unverified or stranger
    principal: str  #: name of the caller
    proof: str  #: such as `token 3f9a1c07be52`, or `certificate` and its serial number
    peer: str  #: host of the caller
    method: str  #: gRPC method or HTTP route; `*`: several
    object: str  #: id of the job, or name of the schedule, token, secret and so on
    project: str  #: of that object
    outcome: str  #: name of a gRPC status, such as OK or PERMISSION_DENIED; UNKNOWN if it may have taken effect
    revision: int  #: of the replicated state afterwards
    count: int  #: number of equal calls for which the line stands
    previous: str  #: SHA-256 of the line before it, without its newline


class AuditCheck(Struct, frozen=True):
    """The result of checking the audit log of one master."""

    master: str  #: its name
    lines: int  #: number of lines that were read
    head: str  #: SHA-256 of the last line; a copy elsewhere shows later whether the log was rewritten
    problems: tuple[str, ...]  #: (): the log is intact
    power_cuts: int = 0  #: number of times that the master has found the end of its log damaged, and has noted that


decode_line = json.Decoder(AuditLine).decode
PROBLEMS_MAX = 20


def digest(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()


class _Damage:
    """The lines from one that cannot be decoded on, and the state of the check before them."""

    def __init__(self, problems: int, first: int, number: int, previous: str) -> None:
        self.problems = problems
        self.position = first, number, previous
        self.hash = hashlib.sha256()


def check_chain(master: str, lines: Iterable[bytes], head: str) -> AuditCheck:
    """Check all lines of a master. `head` is the digest of the last one that it has written."""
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
