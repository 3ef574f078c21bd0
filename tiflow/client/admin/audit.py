"""Reads the audit logs of the masters: `client.admin.audit`."""

import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime

from tiflow.base.arguments import check_type
from tiflow.base.values import duration_ms
from tiflow.errors import Unavailable
from tiflow.rpc import api
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.audit import AuditCheck, AuditLine, check_chain, decode_line
from tiflow.spec.options import Duration


class AuditLines(tuple[AuditLine, ...]):
    """Lines of the audit logs, oldest first."""

    missing: tuple[str, ...] = ()  #: a message for each master whose log cannot be read


class Audit:
    """The audit logs. Each master logs the calls that it answers. All methods require the admin role."""

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters

    def read(
        self, *, since: Duration = "1d", by: str = "", project: str = "", refused: bool = False, limit: int = 1_000
    ) -> AuditLines:
        """Return the newest lines from the audit logs of all masters.

        Args:
            since: Only include lines that are at most this old, in seconds or as a string such as "2h".
            by: Only include calls made by the caller with this name.
            project: Only include calls that concern this project.
            refused: Only include calls that were refused because the caller was not authenticated or not allowed.
            limit: Maximum number of lines; 0 means unlimited.
        """
        since_s = duration_ms(since, "since", 0, 1 << 53) / 1_000
        check_type("limit", limit, int)
        start = datetime.fromtimestamp(max(0.0, time.time() - since_s), UTC)

        def matching(address: str) -> Iterator[AuditLine]:
            for data in self._open(address, int(start.timestamp() * 1_000))[1]:
                with suppress(ValueError):  # `verify` reports it
                    line = decode_line(data)
                    is_wanted = by in ("", line.principal) and project in ("", line.project) and line.time >= start
                    if is_wanted and (not refused or line.outcome in ("PERMISSION_DENIED", "UNAUTHENTICATED")):
                        yield line

        found: list[AuditLine] = []
        missing = []
        for master in self._masters.call(api.RaftStatus(all=True)):
            try:
                if not master.reachable:
                    raise Unavailable("it does not answer")
                found += deque(matching(master.address), max(limit, 0) or None)
            except Unavailable as error:
                missing.append(f"the log of {master.name} is missing: {error}")
        lines = AuditLines(sorted(found, key=lambda line: line.time)[-max(limit, 0) :])
        lines.missing = tuple(missing)
        return lines

    def verify(self) -> tuple[AuditCheck, ...]:
        """Check the whole log of each master for lines that were changed, removed or inserted."""
        checks = []
        for master in self._masters.call(api.RaftStatus(all=True)):
            try:
                if not master.reachable:
                    raise Unavailable("the master does not answer")
                head, lines = self._open(master.address, 0)
                checks.append(check_chain(master.name, lines, head))
            except Unavailable as error:
                checks.append(AuditCheck(master.name, 0, "", (f"it cannot be read: {error}",)))
        return tuple(checks)

    def _open(self, address: str, since_ms: int) -> tuple[str, Iterator[bytes]]:
        """Return the digest of the last line in a master's log, and the lines of that log."""
        parts = self._masters.stream(lambda: api.ReadAudit(address, since_ms), limit_s=None)

        def lines() -> Iterator[bytes]:
            rest = b""
            with closing(parts):
                for part in parts:
                    if part.head is not None:
                        raise Unavailable("the connection was lost; try again")
                    *whole, rest = (rest + part.data).split(b"\n")
                    yield from whole
            yield from filter(None, [rest])

        return next(parts).head or "", lines()
