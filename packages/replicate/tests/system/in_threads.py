"""A replication whose workers are threads of the test. It needs no cluster, and a test can stop each part."""

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from packages.replicate.tests.system.servers import Servers, Session
from tests.support.cluster import eventually
from tiflow_replicate.chunks.checking import begin_check
from tiflow_replicate.chunks.worker import ChunkWorker
from tiflow_replicate.config import Config
from tiflow_replicate.database import Blocked
from tiflow_replicate.follow.follower import Follower
from tiflow_replicate.follow.lanes import earliest
from tiflow_replicate.prechecks import run_prechecks
from tiflow_replicate.state import State
from tiflow_replicate.status import check_of, read_overview


def _print(event: str, **values: Any) -> None:
    print(event, values)


LOG = SimpleNamespace(info=_print, warning=_print)


class Replication:
    """Replicates the schemas whose names begin with `d`. `source` and `target` are sessions of the test."""

    def __init__(self, servers: Servers) -> None:
        self.source, self.target = Session(servers.sources[0].server), Session(servers.target)
        self.settings = servers.config() | {"block-allow-list": {"all": {"do-dbs": ["d*"]}}}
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
                assert [str(one) for one in run_prechecks(config) if one.fatal] == []
            state.create("job", claim=True)
        self.followers = [self._run(Follower, source.source_id) for source in config.mysql_instances]
        if chunks:
            self.start_chunks()

    def start_chunks(self) -> None:
        self.worker = self._run(ChunkWorker, "chunks-0")

    def _run(self, kind: Callable[..., Any], name: str) -> Any:
        stopping = threading.Event()
        worker = kind(self.config, name, LOG, stopping)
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
        """Wait until the target has all changes so far and, unless told otherwise, no chunk is left."""
        with State(self.config) as state, self.followers[0].connect(10) as source:
            end = {use_gtid: source.position(use_gtid) for use_gtid in (False, True)}

            def is_done() -> bool:
                for source_id in state.source_ids if self.config.task_mode != "full" else ():
                    if not (positions := state.positions(source_id)):
                        return False
                    if not earliest(positions).covers(end[positions[0].gtids is not None]):
                        return False
                return read_overview(state).phase == "following" if copied else not state.is_discovering()

            eventually(is_done)

    def blocked(self) -> Blocked:
        """Wait until a worker cannot go on, and return the reason."""

        def find() -> Blocked | None:
            problems = [one.problem for one in self.followers] + (self.worker.problems() if self.worker else [])
            errors = [one.error for one in problems] + [e for one in self.followers for e in one.table_problems]
            return next((error for error in errors if isinstance(error, Blocked)), None)

        return eventually(find)

    def skip(self) -> None:
        transaction = self.blocked().transaction
        self.target.run(f"UPDATE tiflow_test.sources SET skipped = '{transaction}'")

    def check(self, *, repair: bool = False) -> dict[str, Any]:
        self.wait()
        with State(self.config) as state:
            begin_check(self.config, state, repair=repair)
            self.wait()
            return check_of(state) or {}

    def rows(self, table: str, columns: str = "*") -> list[tuple[Any, ...]]:
        """Return the rows of a table of the target, when it has all changes."""
        self.wait()
        return sorted(self.target.query(f"SELECT {columns} FROM {table}"))

    def assert_equal(self) -> None:
        """Wait, and compare definitions and rows of all tables."""
        self.wait()
        assert _contents(self.target) == _contents(self.source)


def _contents(session: Session) -> dict[str, Any]:
    found = {}
    query = (
        "SELECT CONCAT('`', TABLE_SCHEMA, '`.`', REPLACE(TABLE_NAME, '`', '``'), '`') FROM information_schema.TABLES"
    )
    for (table,) in session.query(query + " WHERE TABLE_SCHEMA LIKE 'd%' AND TABLE_TYPE = 'BASE TABLE'"):
        lines = session.query(f"SHOW CREATE TABLE {table}")[0][1].splitlines()
        definition = lines[:-1], lines[-1].partition("DEFAULT CHARSET")[2]
        found[table] = definition, sorted(session.query(f"SELECT * FROM {table}"), key=repr)
    return found
