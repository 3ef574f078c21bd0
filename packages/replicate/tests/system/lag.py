"""The lag of the target, measured with a heartbeat and without the job's help. Times are `time.monotonic()`."""

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import NamedTuple

import pymysql

from packages.replicate.tests.system.load import Threads
from packages.replicate.tests.system.servers import Servers, Session, Source
from packages.replicate.tests.system.tables import BEATS

BEAT_S = 0.05
LOW_S = 1.0  #: the lag must return below this


class Sample(NamedTuple):
    at_s: float
    beat_s: float  #: time of the newest heartbeat that the target has from all sources

    @property
    def lag_s(self) -> float:
        """Too high by up to twice BEAT_S. It also grows while a database is down."""
        return self.at_s - self.beat_s


def write_beat(session: Session, source: Source) -> float:
    """Write a heartbeat. Return its time."""
    now = round(time.monotonic(), 3)
    session.run(f"UPDATE {source.schema}.beat SET at_s = {now}")
    return now


def read_beat(session: Session, source: Source) -> float:
    """Return the time of the last heartbeat of a source that has arrived completely; 0 if it cannot be read."""
    with suppress(pymysql.Error):
        ((rows, at_s),) = session.query(f"SELECT COUNT(*), MIN(at_s) FROM {source.schema}.beat")
        return at_s if rows == BEATS else 0.0
    return 0.0


def recovered_at(samples: Sequence[Sample], fault_s: float, calm_s: float) -> float | None:
    """Return the first time from which the lag stayed low for `calm_s`; None if there is none yet.

    Only heartbeats from after the fault count, because the lag is still low in the first second of an outage.
    """
    since = None
    for sample in samples:
        if sample.beat_s <= fault_s or sample.lag_s >= LOW_S:
            since = None
            continue
        since = since or sample.at_s
        if sample.at_s - since >= calm_s:
            return since
    return None


class Heartbeat(Threads):
    """Writes heartbeats to the sources, and reads them from the target."""

    def __init__(self, servers: Servers) -> None:
        super().__init__()
        self.samples: list[Sample] = []
        for source in servers.sources:
            self._add(self._write, source)
        self._add(self._read, servers)

    def _write(self, source: Source) -> None:
        with closing(Session(source.server)) as session:
            while not self._stopped.wait(BEAT_S):
                with suppress(pymysql.OperationalError):
                    write_beat(session, source)

    def _read(self, servers: Servers) -> None:
        newest_s = 0.0
        with closing(Session(servers.target)) as session:
            while not self._stopped.wait(BEAT_S):
                newest_s = min(read_beat(session, source) for source in servers.sources) or newest_s
                self.samples.append(Sample(time.monotonic(), newest_s))
