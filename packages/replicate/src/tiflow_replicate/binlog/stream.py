"""The binary log of a server as a stream of transactions."""

from collections.abc import Callable, Iterator

from tiflow_replicate.binlog.decoder import Decoder
from tiflow_replicate.binlog.events import Event, Name, Place
from tiflow_replicate.binlog.position import Position, parse_gtids
from tiflow_replicate.binlog.source import Connection, close, open_log, read_events


class Stream:
    """Yields the events after a position, forever. It never reconnects: after an error, open a new stream.

    Args:
        connect: returns a new connection; it is called with `read_timeout` in seconds.
        start: where to start. It decides whether GTIDs are used.
        wanted: whether to yield the rows of a table; it is asked again for each statement.

    Raises:
        pymysql.OperationalError: here or while iterating: the connection is lost, the server does not have the
            position (error 1236), or an event is damaged.
        ValueError: the GTIDs of `start` are invalid.
    """

    def __init__(self, connect: Callable[..., Connection], start: Position, wanted: Callable[[Name], bool]) -> None:
        gtids = None if start.gtids is None else parse_gtids(start.gtids)
        self._connection, source, first = open_log(connect, start if gtids is None else Position(gtids=str(gtids)))
        self._decoder = Decoder(source, first, gtids, wanted)
        self._events = self._decoder.decode(read_events(self._connection))

    def __iter__(self) -> Iterator[Event]:
        return self._events

    def __next__(self) -> Event:
        return next(self._events)

    @property
    def position(self) -> Position:
        """The position after the last `End` that was yielded; at first, the start."""
        return self._decoder.position

    @property
    def place(self) -> Place:
        """The place after the last `End` that was yielded."""
        return self._decoder.place

    def close(self) -> None:
        """Close the connection. Call it from the thread that iterates."""
        close(self._connection)
