"""What a connection to a real server guarantees: TLS, and that logged transactions are visible."""

import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from packages.replicate.tests.system.sources import Source, running_source
from tests.support.cluster import eventually
from tests.support.mysql import MYSQL_ROOT, PASSWORD, USER, new_server, require_server
from tiflow_replicate.config import Security, Server
from tiflow_replicate.database import Blocked, Database
from tiflow_replicate.visibility import wait_until_visible

pytestmark = pytest.mark.mysql
SEMI_SYNC = "rpl_semi_sync_source" if MYSQL_ROOT else "rpl_semi_sync_master"
UUID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
LONG_S = 30
PREPARE = ["XA START 'x'", "INSERT INTO t VALUES (1)", "XA END 'x'", "XA PREPARE 'x'"]


def self_signed(directory: Path, name: str) -> tuple[Path, Path]:
    """Return the files of a certificate for the host localhost, and of its key."""
    certificate, key = directory / f"{name}.pem", directory / f"{name}.key"
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -subj /CN=localhost"
    subprocess.run([*command.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return certificate, key


def test_tls_verifies_the_signer_and_by_default_the_host(tmp_path: Path) -> None:
    require_server()
    stranger, stranger_key = self_signed(tmp_path, "stranger")
    if MYSQL_ROOT:  # it generates its own certificates
        server = new_server()
        ca = server.directory / "data/ca.pem"
        client = {"ssl_cert": str(ca.with_name("client-cert.pem")), "ssl_key": str(ca.with_name("client-key.pem"))}
    else:
        ca, key = self_signed(tmp_path, "server")
        server = new_server(f"--ssl-cert={ca}", f"--ssl-key={key}", f"--ssl-ca={stranger}")
        client = {"ssl_cert": str(stranger), "ssl_key": str(stranger_key)}

    def log_in(security: Security, host: str = "127.0.0.1") -> None:
        Database(Server(host=host, port=server.port, user=USER, password=PASSWORD, security=security), "a").close()

    with ExitStack() as stack:
        stack.callback(server.remove)
        server.start()
        server.execute(f"ALTER USER {USER} REQUIRE X509")
        log_in(Security(ssl_ca=str(ca), ssl_mode="VERIFY_CA", **client))
        if not MYSQL_ROOT:
            log_in(Security(ssl_ca=str(ca), ssl_cert=client["ssl_cert"], ssl_key=client["ssl_key"]), "localhost")
        with pytest.raises(Blocked, match=r"mismatch.*VERIFY_CA"):
            log_in(Security(ssl_ca=str(ca)))
        with pytest.raises(Blocked, match="set ssl-ca to"):
            log_in(Security(ssl_ca=str(stranger), ssl_mode="VERIFY_CA"))
        with pytest.raises(Blocked, match="files that exist"):
            log_in(Security(ssl_ca=str(tmp_path / "missing")))


def test_nothing_is_sent_to_a_server_without_tls(tmp_path: Path) -> None:
    require_server()
    server = new_server("--tls-version=" if MYSQL_ROOT else "--skip-ssl")
    security = Security(ssl_ca=str(self_signed(tmp_path, "ca")[0]))
    with ExitStack() as stack:
        stack.callback(server.remove)
        server.start()
        proxy = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        proxy.settimeout(LONG_S)

        def greet_and_listen() -> bytes:
            with proxy.accept()[0] as client, socket.create_connection(("127.0.0.1", server.port)) as upstream:
                client.sendall(upstream.recv(4096))
                return client.recv(4096)

        received = stack.enter_context(ThreadPoolExecutor()).submit(greet_and_listen)
        with pytest.raises(Blocked, match="does not offer TLS"):
            Database(Server(port=proxy.getsockname()[1], user=USER, password=PASSWORD, security=security), "a")
        assert received.result() == b""


@pytest.fixture(scope="module")
def server() -> Iterator[Source]:
    with running_source() as source:
        source.server.execute("CREATE USER reader")
        source.server.execute("GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO reader")
        source.server.execute("GRANT SELECT ON d.* TO reader")
        if MYSQL_ROOT:
            source.server.execute("INSTALL PLUGIN rpl_semi_sync_source SONAME 'semisync_source.so'")
        yield source


@pytest.fixture(params=["ON", "OFF"] if MYSQL_ROOT else ["ON"], ids="gtids {}".format)
def source(server: Source, request: pytest.FixtureRequest) -> Iterator[Source]:
    with server.session():
        if MYSQL_ROOT and server.run("SELECT @@gtid_mode") != [(request.param,)]:
            steps = sorted(["OFF_PERMISSIVE", "ON_PERMISSIVE"], reverse=request.param == "OFF")
            server.run(*(f"SET GLOBAL gtid_mode = {mode}" for mode in [*steps, request.param]))
        server.run("CREATE TABLE t (id INT)")
        yield server


@pytest.fixture
def reader(source: Source) -> Iterator[Database]:
    with connect_reader(source) as database:
        yield database


def connect_reader(source: Source) -> Database:
    return Database(Server(port=source.server.port, user="reader"), "the source", timeout_s=LONG_S)


@contextmanager
def without_replica(source: Source, wait_point: str, *statements: str) -> Iterator[ThreadPoolExecutor]:
    """Run statements, of which the last one waits for a semi-synchronous replica until the block ends."""
    source.run(*statements[:-1], f"SET GLOBAL {SEMI_SYNC}_wait_point = {wait_point}")
    source.run(f"SET GLOBAL {SEMI_SYNC}_timeout = 600000", f"SET GLOBAL {SEMI_SYNC}_enabled = ON")
    with ThreadPoolExecutor() as threads:
        commit = threads.submit(source.run, statements[-1])
        try:
            eventually(lambda: source.server.execute(f"SHOW STATUS LIKE '{SEMI_SYNC}_wait_sessions'")[0][1] == "1")
            yield threads
        finally:
            source.server.execute(f"SET GLOBAL {SEMI_SYNC}_enabled = OFF")
    commit.result()


@pytest.mark.parametrize(
    "statements",
    [
        ["INSERT INTO t VALUES (1)"],
        [*PREPARE, "XA COMMIT 'x'"],
        ["SET GLOBAL max_binlog_size = 4096", f"INSERT INTO t VALUES {', '.join(['(1)'] * 1000)}"],
    ],
    ids=["commit", "XA commit", "commit that fills a file"],
)
def test_a_commit_that_waits_for_a_replica_is_waited_for(
    source: Source, reader: Database, statements: list[str]
) -> None:
    with without_replica(source, "AFTER_SYNC", *statements) as threads:
        with pytest.raises(Blocked, match="semi-synchronous"):
            wait_until_visible(reader, within_s=0.5)
        assert not reader.rows("SELECT * FROM d.t")
        seen = threads.submit(lambda: (wait_until_visible(reader, LONG_S), reader.rows("SELECT * FROM d.t")))
    assert seen.result()[1]
    source.run("SET GLOBAL max_binlog_size = DEFAULT")


def test_the_wait_ends_in_time_when_commits_queue_up(source: Source, reader: Database) -> None:
    with without_replica(source, "AFTER_SYNC", "INSERT INTO t VALUES (1)") as threads:
        start = source.position(use_gtid=False)
        log = source.server.directory / "data" / start.file
        threads.submit(source.server.execute, "INSERT INTO d.t VALUES (2)")
        eventually(lambda: log.stat().st_size > start.offset)
        with pytest.raises(Blocked, match="semi-synchronous"):
            wait_until_visible(reader, within_s=0.1)


@pytest.mark.skipif(bool(MYSQL_ROOT), reason="not applicable: only MariaDB logs checkpoints")
def test_a_checkpoint_may_overtake_a_commit(source: Source, reader: Database) -> None:
    insert = "INSERT INTO t VALUES (1)"
    source.run("SET GLOBAL innodb_flush_log_at_trx_commit = 0", insert)  # delays the checkpoint of the next file
    with without_replica(source, "AFTER_SYNC", "FLUSH BINARY LOGS", insert):
        source.server.execute("FLUSH LOCAL ENGINE LOGS")
        file = source.position(use_gtid=False).file
        eventually(lambda: file in (event[5] for event in source.server.execute(f"SHOW BINLOG EVENTS IN '{file}'")))
        with pytest.raises(Blocked, match="semi-synchronous"):
            wait_until_visible(reader, within_s=0.1)
    wait_until_visible(reader, LONG_S)


def test_a_visible_commit_that_waits_for_a_replica_is_not_waited_for(source: Source, reader: Database) -> None:
    with without_replica(source, "AFTER_COMMIT", "INSERT INTO t VALUES (1)"):
        wait_until_visible(reader, LONG_S)


def test_nothing_else_is_waited_for(source: Source, reader: Database) -> None:
    statements = [
        *("CREATE TABLE m (id INT) ENGINE=MyISAM", "INSERT INTO m VALUES (1)", "ANALYZE TABLE t"),
        *("INSERT INTO t VALUES (1)", "FLUSH BINARY LOGS", "DO 0"),
        *(*PREPARE, "XA COMMIT 'x'", *PREPARE, "XA ROLLBACK 'x'"),
        "RESET BINARY LOGS AND GTIDS" if MYSQL_ROOT else "RESET MASTER",
    ]
    if MYSQL_ROOT:  # like the applier of a replica
        has_gtids = source.run("SELECT @@gtid_mode") == [("ON",)]
        statements.append(f"SET gtid_next = '{UUID}:1'" if has_gtids else "SET gtid_next = ANONYMOUS")
    for statement in [*statements, "BEGIN", "INSERT INTO t VALUES (2)"]:
        source.run(statement)
        wait_until_visible(reader, LONG_S)


def test_a_busy_server_shows_all_that_it_has_logged(source: Source, reader: Database) -> None:
    stop = threading.Event()

    def write() -> None:
        with source.connect() as connection, connection.cursor() as cursor:
            while not stop.is_set():
                cursor.execute("INSERT INTO d.t VALUES (1)")

    start = source.position(use_gtid=False)
    if MYSQL_ROOT:  # commits pause after they are logged
        source.run("SET GLOBAL binlog_group_commit_sync_delay = 20000")
    with ThreadPoolExecutor() as threads:
        writers = [threads.submit(write) for _ in range(4)]
        try:
            eventually(lambda: reader.rows("SELECT * FROM d.t"))
            for _ in range(10):
                events = source.run(f"SHOW BINLOG EVENTS IN '{start.file}' FROM {start.offset}")
                wait_until_visible(reader, LONG_S)
                assert reader.value("SELECT COUNT(*) FROM d.t") >= sum(event[2] == "Xid" for event in events)
        finally:
            stop.set()
    assert [writer.exception() for writer in writers] == [None] * 4
    if MYSQL_ROOT:
        source.run("SET GLOBAL binlog_group_commit_sync_delay = 0")


def test_a_restarted_server_is_not_waited_for(server: Source) -> None:
    server.server.restart()
    with connect_reader(server) as reader:
        wait_until_visible(reader, LONG_S)
