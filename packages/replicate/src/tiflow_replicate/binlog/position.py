"""Positions in the binary log: by file and offset, or by GTIDs."""

import re
from bisect import bisect_right
from typing import Any

import pymysql
from msgspec import Struct

_MARIADB = re.compile(r"(\d{1,10})-(\d{1,10})-(\d{1,20})")
_MYSQL = re.compile(r"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})((?::\d{1,19}(?:-\d{1,19})?)+)")
_TAGGED = re.compile(r"[0-9a-f-]{36}(:[\d-]+)*:[a-z_]\w*:\d.*")


class Gtids:
    """A GTID set of MySQL or a GTID position of MariaDB."""

    def __init__(self) -> None:
        #: MySQL: for each server UUID, sorted ranges [first, last] with gaps between them
        self.ranges: dict[str, list[list[int]]] = {}
        #: MariaDB: for each domain, the server id and sequence number of its last transaction
        self.domains: dict[int, tuple[int, int]] = {}

    def add(self, uuid: str, first: int, last: int) -> None:
        """Add a range of transactions of a MySQL server."""
        ranges = self.ranges.setdefault(uuid, [])
        if ranges and ranges[-1][1] + 1 == first:
            ranges[-1][1] = last
            return
        merged: list[list[int]] = []
        for low, high in sorted([*ranges, [first, last]]):
            if merged and low <= merged[-1][1] + 1:
                merged[-1][1] = max(merged[-1][1], high)
            else:
                merged.append([low, high])
        ranges[:] = merged

    def covers(self, other: "Gtids") -> bool:
        """Return whether this set contains all transactions in `other`."""
        return all(
            self._has(uuid, first, last) for uuid, ranges in other.ranges.items() for first, last in ranges
        ) and all(self.domains.get(domain, (0, 0))[1] >= number for domain, (_, number) in other.domains.items())

    def _has(self, uuid: str, first: int, last: int) -> bool:
        ranges = self.ranges.get(uuid, [])
        index = bisect_right(ranges, first, key=lambda bounds: bounds[0])
        return index > 0 and ranges[index - 1][1] >= last

    def __str__(self) -> str:
        parts = [f"{domain}-{server}-{number}" for domain, (server, number) in sorted(self.domains.items())]
        for uuid, ranges in sorted(self.ranges.items()):
            parts.append(uuid + "".join(f":{low}" if low == high else f":{low}-{high}" for low, high in ranges))
        return ",".join(parts)


def parse_gtids(text: str) -> Gtids:
    """Parse GTIDs as MySQL or MariaDB prints them.

    Raises:
            ValueError: The GTIDs are malformed or tagged.
    """
    gtids = Gtids()
    for part in filter(None, "".join(text.lower().split()).split(",")):
        if not _add_part(gtids, part):
            raise ValueError(
                f"the GTIDs {part[:100]!r} have a tag, which is not supported: set enable-gtid = false"
                if _TAGGED.fullmatch(part)
                else f"invalid GTIDs {part[:100]!r}: use the value of @@gtid_executed of MySQL, such as "
                "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5, or of @@gtid_binlog_pos of MariaDB, such as 0-1-5"
            )
    return gtids


def _add_part(gtids: Gtids, part: str) -> bool:
    """Add the text between two commas. Return whether it is valid."""
    if (match := _MARIADB.fullmatch(part)) and not gtids.ranges and int(match[1]) not in gtids.domains:
        gtids.domains[int(match[1])] = int(match[2]), int(match[3])
        return True
    if not (match := _MYSQL.fullmatch(part)) or gtids.domains:
        return False
    for bounds in match[2][1:].split(":"):
        first, last = int(bounds.partition("-")[0]), int(bounds.rpartition("-")[2])
        if not 1 <= first <= last < 2**63 - 1:
            return False
        gtids.add(match[1], first, last)
    return True


class Position(Struct, frozen=True):
    """A place between two transactions."""

    file: str = ""
    offset: int = 0  #: in bytes
    gtids: str | None = None  #: the transactions before this position; if None, `file` and `offset` are used

    def covers(self, other: "Position") -> bool:
        """Return whether all transactions before `other` are also before this position.

        Raises:
            ValueError: only one of the two has GTIDs.
        """
        if self.gtids is None and other.gtids is None:
            return (file_number(self.file), self.offset) >= (file_number(other.file), other.offset)
        if self.gtids is None or other.gtids is None:
            raise ValueError(f"cannot compare the positions {self} and {other}: only one of them has GTIDs")
        return parse_gtids(self.gtids).covers(parse_gtids(other.gtids))

    def __str__(self) -> str:
        if self.gtids is None:
            return f"{self.file}:{self.offset}"
        return self.gtids or "(no transactions)"


def file_number(file: str) -> int:
    suffix = file.rpartition(".")[2]
    return int(suffix) if suffix.isdecimal() else 0


def server_version(connection: "pymysql.Connection[Any]") -> tuple[bool, tuple[int, ...]]:
    """Return whether the server is MariaDB, and its version, without a query."""
    text: str = connection.get_server_info()  # type: ignore[no-untyped-call]
    text = text.removeprefix("5.5.5-")  # a prefix of MariaDB 10, for old clients
    return "MariaDB" in text, tuple(int(number) for number in re.findall(r"\d+", text)[:3])


def has_gtids(connection: "pymysql.Connection[Any]") -> bool:
    """Return whether the server gives each transaction a GTID."""
    mariadb, _ = server_version(connection)
    return mariadb or _first_row(connection, "SELECT @@GLOBAL.gtid_mode")[0] == "ON"


def current_position(connection: "pymysql.Connection[Any]", use_gtid: bool) -> Position:
    """Return the end of the binary log.

    Raises:
        pymysql.OperationalError: the connection is lost, or the binary log is off.
        ValueError: the GTIDs have tags.
    """
    mariadb, version = server_version(connection)
    if use_gtid:
        (text,) = _first_row(connection, "SELECT @@GLOBAL." + ("gtid_binlog_pos" if mariadb else "gtid_executed"))
        return Position(gtids=str(parse_gtids(text)))
    row = _first_row(connection, "SHOW MASTER STATUS" if mariadb or version < (8, 2) else "SHOW BINARY LOG STATUS")
    if not row:
        raise pymysql.OperationalError(1381, "the binary log is off: start the server with --log-bin")
    return Position(row[0], int(row[1]))


def _first_row(connection: "pymysql.Connection[Any]", sql: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()
