"""A server with a binary log, for the tests of reading it."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pymysql

from tests.support.mysql import MYSQL_ROOT, PASSWORD, USER, new_server, require_server
from tiflow_replicate.binlog.events import End, Event, Name
from tiflow_replicate.binlog.position import Position, current_position
from tiflow_replicate.binlog.stream import Stream

STRICT = "STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES,NO_ENGINE_SUBSTITUTION"


class Source:
    """A server, and one session in its schema `d`."""

    def __init__(self) -> None:
        gtids = ("--gtid-mode=ON", "--enforce-gtid-consistency=ON") if MYSQL_ROOT else ()
        self.server = new_server(
            "--log-bin=log", "--server-id=1", "--binlog-format=ROW", "--binlog-row-metadata=FULL", *gtids
        )

    def connect(self, **options: Any) -> "pymysql.Connection[Any]":
        # without TLS, which takes longer than all else; MySQL needs it to check passwords
        options = {"ssl_disabled": not MYSQL_ROOT, "autocommit": True, **options}
        return pymysql.connect(host="127.0.0.1", port=self.server.port, user=USER, password=PASSWORD, **options)

    @contextmanager
    def session(self) -> Iterator["Source"]:
        """Open the session, with an empty schema."""
        with self.connect() as self.connection:
            self.run("DROP DATABASE IF EXISTS d", "CREATE DATABASE d CHARSET utf8mb4", "USE d")
            self.run(f"SET time_zone = '+00:00', sql_mode = '{STRICT}', group_concat_max_len = 1 << 30")
            yield self

    def run(self, *statements: str) -> list[Any]:
        """Return the rows of the last statement."""
        with self.connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return list(cursor.fetchall())

    def position(self, use_gtid: bool = True) -> Position:
        with self.connect() as connection:
            return current_position(connection, use_gtid)

    def stream(self, start: Position, wanted: Callable[[Name], bool] = lambda _: True) -> closing[Stream]:
        return closing(Stream(self.connect, start, wanted))

    def events(self, start: Position, wanted: Callable[[Name], bool] = lambda _: True) -> list[Event]:
        """Return all events after a position, without `End`."""
        with self.stream(start, wanted) as stream:
            return [event for event in self.read(stream) if not isinstance(event, End)]

    def read(self, stream: Stream) -> Iterator[Event]:
        """Yield events until the stream has reached the end of the log."""
        end = self.position(stream.position.gtids is not None)
        idle = 0
        while not stream.position.covers(end):
            event = next(stream)
            idle += event == End(idle=True)
            assert idle < 20, f"the stream is idle at {stream.position}, but the log ends at {end}"
            yield event


@contextmanager
def running_source() -> Iterator[Source]:
    require_server()
    source = Source()
    try:
        source.server.start()
        yield source
    finally:
        source.server.remove()
