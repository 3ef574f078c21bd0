"""A replication whose workers are threads of the test. It needs no cluster, and a test can stop each part."""

import re
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from packages.replicate.tests.system.servers import Servers, Session, start_servers
from tests.support.cluster import eventually
from tests.support.mysql import require_server
from tiflow_replicate.chunks.worker import ChunkWorker
from tiflow_replicate.config import Config
from tiflow_replicate.database import Blocked, SqlError
from tiflow_replicate.follow.follower import Follower
from tiflow_replicate.follow.lanes import earliest
from tiflow_replicate.prechecks import run_prechecks
from tiflow_replicate.state import State
from tiflow_replicate.status import Overview, read_overview
from tiflow_replicate.user_requests import Requests, read_report

NUMBERS = "WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {})"


class Log:
    def __init__(self) -> None:
        self.repairs: list[dict[str, Any]] = []  #: the events by which a follower gives up on a change

    def info(self, event: str, **values: Any) -> None:
        print(event, values)

    def warning(self, event: str, **values: Any) -> None:
        print(event, values)
        if event != "waiting":
            self.repairs.append(values)


class Replication:
    """Replicates the schemas whose names begin with `d`. `source` and `target` are sessions of the test."""

    def __init__(self, servers: Servers) -> None:
        self.source, self.target = Session(servers.sources[0].server), Session(servers.target)
        self.settings = servers.config() | {"block-allow-list": {"all": {"do-dbs": ["d*"]}}}
        self.log = Log()
        self.followers: list[Follower] = []
        self.worker: ChunkWorker | None = None
        self._threads: list[tuple[threading.Thread, threading.Event]] = []
        for session in (self.source, self.target):
            session.run("SET foreign_key_checks = 0")
            for (name,) in session.query("SHOW DATABASES WHERE `Database` REGEXP '^(d|tiflow_)'"):
                session.run(f"DROP DATABASE `{name}`")
            session.run("SET foreign_key_checks = 1, time_zone = '+00:00'")
        self.source.run("CREATE DATABASE d CHARSET utf8mb4; USE d")

    @property
    def config(self) -> Config:
        return Config.of(self.settings)

    def configure(self, **settings: Any) -> None:
        self.settings |= {key.replace("_", "-"): value for key, value in settings.items()}

    def start(self, *, chunks: bool = True) -> None:
        config = self.config
        with State(config, use=False) as state:
            if not state.known_sources():
                fatal = [str(one) for one in run_prechecks(config) if one.fatal]
                assert not fatal, fatal
            state.create("job", claim=True)
        self.followers = [self._run(Follower, source.source_id) for source in config.mysql_instances]
        if chunks:
            self.start_chunks()

    def start_chunks(self, stopping: threading.Event | None = None) -> None:
        self.worker = self._run(ChunkWorker, "chunks-0", stopping)

    def _run(self, kind: Callable[..., Any], name: str, stopping: threading.Event | None = None) -> Any:
        stopping = stopping or threading.Event()
        worker = kind(self.config, name, self.log, stopping)
        self._threads.append((threading.Thread(target=worker.run), stopping))
        self._threads[-1][0].start()
        return worker

    def stop(self) -> None:
        for _, stopping in self._threads:
            stopping.set()
        while self._threads:
            self._threads.pop()[0].join()

    def close(self) -> None:
        self.stop()
        self.source.close()
        self.target.close()

    def wait(self, *, copied: bool = True) -> None:
        """Wait until the target has all changes so far and, unless told otherwise, no copy or check is left."""
        with State(self.config) as state, self.followers[0].connect(10) as source:
            end = {use_gtid: source.position(use_gtid) for use_gtid in (False, True)}

            def is_done() -> bool:
                for source_id in state.source_ids if self.config.task_mode != "full" else ():
                    if not (positions := state.positions(source_id)):
                        return False
                    if not earliest(positions).covers(end[positions[0].gtids is not None]):
                        return False
                if copied:
                    return self.overview().phase == "following"
                return not state.is_listing() and not state.has_tables("compare <> ''")

            eventually(is_done)

    def overview(self) -> Overview:
        """Do one round of the job master's work, and return what it would report."""
        errors = [one.problem.error for one in self.followers]
        with State(self.config) as state:
            Requests(self.config, state).advance([str(error) for error in errors if isinstance(error, Blocked)])
            return read_overview(state)

    def blocked(self) -> Blocked:
        """Wait until a source, a chunk or a table needs a user, and return the reason."""

        def find() -> Blocked | None:
            problems = [one.problem for one in self.followers] + (self.worker.problems() if self.worker else [])
            errors = [one.error for one in problems] + [Blocked(text) for text in self.overview().problems]
            return next((error for error in errors if isinstance(error, Blocked)), None)

        return eventually(find)

    def skip(self) -> None:
        transaction = self.blocked().transaction
        self.target.run(f"UPDATE tiflow_test.sources SET skipped = '{transaction}'")
        eventually(lambda: not any(one.problem.error for one in self.followers))

    def resync(self) -> None:
        with State(self.config) as state:
            Requests(self.config, state).begin_resync("a")
        eventually(lambda: not any(one.problem.error for one in self.followers))

    def request(self, begin: Callable[[Requests], int]) -> dict[str, Any]:
        """Begin a check or a cut-over, and return its report."""
        with State(self.config) as state:
            begin(Requests(self.config, state))
            return self.report()

    def report(self) -> dict[str, Any]:
        eventually(lambda: (request := self.overview().request) and request.stage == "done")
        with State(self.config) as state:
            return read_report(state) or {}

    def check(self, *, repair: bool = False) -> dict[str, Any]:
        self.wait()
        return self.request(lambda requests: requests.begin_check(repair=repair))

    def rows(self, table: str, columns: str = "*") -> list[tuple[Any, ...]]:
        """Return the rows of a table of the target, when it has all changes."""
        self.wait()
        return sorted(self.target.query(f"SELECT {columns} FROM {table}"))

    def assert_equal(self, *, may_repair: bool = False, is_followed: bool = True) -> None:
        """Wait, and compare definitions and rows of all tables. By default, no repair may hide an error."""
        if is_followed:
            eventually(lambda: not self.overview().problems)
            self.wait()
        target, source = _contents(self.target), _contents(self.source)
        assert target == source, f"{target}\n{source}"
        overview = self.overview()
        assert not overview.problems, overview.problems
        assert may_repair or (overview.repaired, self.log.repairs) == (0, []), (overview.repaired, self.log.repairs)


def _contents(session: Session) -> dict[str, Any]:
    found = {}
    query = (
        "SELECT CONCAT('`', TABLE_SCHEMA, '`.`', REPLACE(TABLE_NAME, '`', '``'), '`') FROM information_schema.TABLES"
    )
    for (table,) in session.query(query + " WHERE TABLE_SCHEMA LIKE 'd%' AND TABLE_TYPE = 'BASE TABLE'"):
        text = session.query(f"SHOW CREATE TABLE {table}")[0][1]
        lines = re.sub(r" CHARACTER SET \w+(?= COLLATE)", "", text).splitlines()  # MySQL repeats it in a copy
        definition = lines[:-1], lines[-1].partition("DEFAULT CHARSET")[2]
        found[table] = definition, sorted(session.query(f"SELECT * FROM {table}"), key=repr)
    return found


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    require_server()
    with start_servers() as started:
        yield started


@pytest.fixture
def job(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replication]:
    monkeypatch.setattr("tiflow_replicate.chunks.worker.FIRST_ROWS", 7)
    monkeypatch.setattr("tiflow_replicate.follow.follower.IDLE_S", 0.05)
    monkeypatch.setattr("tiflow_replicate.follow.follower.CHORES_S", 0.05)
    monkeypatch.setattr("tiflow_replicate.follow.review.RETRY_S", 0.1)
    monkeypatch.setattr("tiflow_replicate.problems.RETRY_S", 0.1)
    replication = Replication(servers)
    yield replication
    replication.close()


def fill(job: Replication, table: str, values: str, count: int) -> None:
    job.source.run(f"INSERT INTO {table} {NUMBERS.format(count)} SELECT {values} FROM s")


def wait_until_strict(job: Replication) -> None:
    job.wait()
    eventually(lambda: not job.target.query("SELECT 1 FROM tiflow_test.tables WHERE overwrite"))


def once(
    monkeypatch: pytest.MonkeyPatch, owner: type, method: str, when: Callable[..., Any], then: Callable[[], Any]
):
    """Call `then` after the first call of a method whose arguments satisfy `when`."""
    original, pending = getattr(owner, method), [then]

    def wrapper(self: Any, *arguments: Any) -> Any:
        result = original(self, *arguments)
        if when(*arguments) and pending:
            pending.pop()()
        return result

    monkeypatch.setattr(owner, method, wrapper)
    return pending


def crash() -> None:
    raise SqlError("the test", ConnectionError())
