"""Views, routines and triggers are read and created by users who have only the privileges that errors ask for."""

import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pymysql
import pytest

from packages.replicate.tests.system.servers import Session
from tests.support import mysql
from tests.support.mysql import MYSQL_ROOT, Server
from tiflow_replicate import objects
from tiflow_replicate.config import Config
from tiflow_replicate.database import Blocked, Database, SqlError
from tiflow_replicate.objects import (
    StoredObject,
    create_objects,
    drop_objects,
    missing_objects,
    read_objects,
    writable_schemas,
)
from tiflow_replicate.prechecks import run_prechecks
from tiflow_replicate.rules import Rules

pytestmark = pytest.mark.mysql

SEE_ROUTINES = "SHOW_ROUTINE ON *.*" if MYSQL_ROOT else "SELECT ON mysql.proc"
SET_DEFINER = "SET_ANY_DEFINER" if MYSQL_ROOT else "SET USER"
ONE_OF_EACH = """
    CREATE DEFINER = owner VIEW v AS SELECT id FROM t;
    CREATE DEFINER = owner FUNCTION f() RETURNS INT RETURN 1;
    CREATE DEFINER = owner TRIGGER g BEFORE INSERT ON t FOR EACH ROW SET NEW.text = 'g';
    CREATE EVENT e ON SCHEDULE EVERY 1 DAY DISABLE DO DO 1
"""


class Pair:
    """A source and a target. Both have the table hr_db.t, the account `owner`, and the job's user `u`."""

    def __init__(self, source: Server, target: Server) -> None:
        self.source, self.target = source, target

    def config(self, **settings: Any) -> Config:
        source = {"source-id": "a", "from": {"port": self.source.port, "user": "u", "password": "p"}}
        target = {"port": self.target.port, "user": "u", "password": "p"}
        return Config.of({"name": "t", "target-database": target, "mysql-instances": [source], **settings})

    def connect(self) -> Database:
        return Database(self.config().source("a").server, "source")

    def read(self, **settings: Any) -> tuple[list[StoredObject], list[str]]:
        config = self.config(**settings)
        with self.connect() as source:
            return read_objects(source, Rules(config, config.source("a")))

    def grant_all_that_is_needed(self) -> None:
        run(self.source, f"GRANT SELECT, SHOW VIEW, TRIGGER, EVENT ON `hr%`.* TO u; GRANT {SEE_ROUTINES} TO u")
        run(self.target, f"GRANT {SET_DEFINER} ON *.* TO u; SET GLOBAL log_bin_trust_function_creators = 1")


def run(server: Server, statements: str) -> None:
    with closing(Session(server, "hr_db")) as session:
        session.run(statements)


def follow_remedy(server: Server, text: str) -> None:
    statements = re.findall(r"GRANT .*? TO `u`@`%`|SET GLOBAL \w+ = 1|CREATE USER \S+", text)
    assert statements, text
    run(server, ";".join(statements))


def copy(pair: Pair, found: list[StoredObject]) -> list[str]:
    return create_objects(pair.config(), missing_objects(pair.config(), found))


def names(found: list[StoredObject]) -> list[str]:
    return sorted(map(str, found))


@pytest.fixture(scope="module")
def servers() -> Iterator[Pair]:
    mysql.require_server()
    pair = Pair(mysql.new_server("--skip-log-bin"), mysql.new_server("--log-bin=binlog", "--server-id=2"))
    try:
        for server in pair.source, pair.target:
            server.start()
            for (host,) in server.execute("SELECT host FROM mysql.user WHERE user = ''"):
                server.execute(f"DROP USER ''@'{host}'")
        yield pair
    finally:
        pair.source.remove()
        pair.target.remove()


@pytest.fixture
def pair(servers: Pair) -> Pair:
    for server in servers.source, servers.target:
        with closing(Session(server)) as session:
            session.run("""
                SET GLOBAL read_only = 0, GLOBAL log_bin_trust_function_creators = 0;
                DROP DATABASE IF EXISTS hr_db; DROP DATABASE IF EXISTS hr_code; DROP USER IF EXISTS u, owner;
                CREATE USER u IDENTIFIED BY 'p'; CREATE USER owner; GRANT ALL ON `hr%`.* TO owner;
                CREATE DATABASE hr_db COLLATE utf8mb4_bin; CREATE TABLE hr_db.t (id INT PRIMARY KEY, text TEXT)
            """)
    run(servers.target, "GRANT ALL ON `hr%`.* TO u")
    return servers


def test_objects_behave_in_the_target_as_in_the_source(pair: Pair) -> None:
    pair.grant_all_that_is_needed()
    run(
        pair.source,
        r"""
        CREATE DATABASE hr_code COLLATE latin1_german2_ci;
        USE hr_code;
        CREATE DEFINER = owner FUNCTION same(a CHAR(9)) RETURNS INT BEGIN RETURN a = 'ae'; END; USE hr_db;
        ALTER DATABASE hr_code COLLATE utf8mb4_general_ci;
        SET NAMES utf8mb4 COLLATE utf8mb4_bin;
        CREATE DEFINER = owner SQL SECURITY INVOKER VIEW z AS SELECT 'é%' AS `ü`, 'a' = 'A' AS b, hr_code.same('ä') c;
        CREATE DEFINER = owner VIEW a AS SELECT * FROM z;
        SET sql_mode = 'ANSI_QUOTES,PIPES_AS_CONCAT,NO_BACKSLASH_ESCAPES';
        CREATE DEFINER = owner PROCEDURE "ö p"() BEGIN SELECT '😀\' || "id" FROM t; END;
        CREATE DEFINER = owner TRIGGER a BEFORE INSERT ON t FOR EACH ROW SET NEW.text = NEW.text || 'second';
        CREATE DEFINER = owner TRIGGER b BEFORE INSERT ON t FOR EACH ROW PRECEDES a SET NEW.text = 'first😀';
        CREATE EVENT e ON SCHEDULE EVERY 1 DAY DISABLE DO DO 1
        """,
    )
    queries = ["SELECT * FROM a", "CALL `ö p`()", "SELECT text FROM t", "SELECT `é`(), v.* FROM `vé` v"]
    queries += ["SHOW CREATE DATABASE hr_code", "SHOW CREATE VIEW z"]
    with pymysql.connect(user="root", unix_socket=str(pair.source.socket_path), charset="latin1") as old_client:
        old_client.select_db("hr_db")
        old_client.query("CREATE DEFINER = owner FUNCTION `é`() RETURNS TEXT RETURN CONCAT('ß', HEX(_binary'ß'))")
        old_client.query("CREATE DEFINER = owner VIEW `vé` AS SELECT 'ß' AS `ä`, HEX('ß') AS h")
        old_client.query("CREATE DEFINER = owner TRIGGER `é` BEFORE INSERT ON t FOR EACH ROW SET @a = 'ß'")
    queries += ["SELECT @a", "SELECT `ä` FROM `vé`"]
    if not MYSQL_ROOT:
        run(pair.source, "SET sql_mode = ORACLE; CREATE DEFINER = owner PACKAGE k AS FUNCTION f RETURN INT; END")
        body = "PACKAGE BODY k AS FUNCTION f RETURN INT AS BEGIN RETURN 7; END; END"
        run(pair.source, f"SET sql_mode = ORACLE; CREATE DEFINER = owner {body}")
        queries += ["SET sql_mode = ORACLE", "SELECT k.f()"]
    found, reasons = pair.read()
    assert reasons == []

    assert copy(pair, found + found) == []  # as if two sources had them
    with pytest.raises(Blocked, match="a text that the user cannot see"):
        copy(pair, found)
    run(pair.target, f"GRANT {SEE_ROUTINES} TO u")
    assert missing_objects(pair.config(), found) == []
    results = []
    for server in pair.source, pair.target:
        with closing(Session(server, "hr_db")) as session:
            session.run("INSERT INTO t VALUES (1, '')")
            results.append([session.query(query) for query in queries])
    assert results[0] == results[1]
    assert not pair.target.execute("SHOW EVENTS FROM hr_db")

    if MYSQL_ROOT:
        run(pair.source, "CREATE DEFINER = owner PROCEDURE hr_code.from_elsewhere(a TEXT) DO 1")
        assert "from_elsewhere have different collations" in copy(pair, pair.read()[0])[0]
    run(pair.target, "ALTER DEFINER = owner VIEW a AS SELECT 2")
    with pytest.raises(Blocked, match=r"view hr_db\.a exists in the target with a different text"):
        copy(pair, found)
    for _ in range(2):
        drop_objects(pair.config(), found)
        assert not pair.target.execute("SHOW TRIGGERS FROM hr_db")
        assert pair.target.execute("SHOW TABLES FROM hr_db") == (("t",),)


@pytest.mark.parametrize(
    "grants",
    [
        "GRANT SELECT ON hr_db.* TO u",
        "GRANT SELECT ON hr_db.t TO u",
        "GRANT SELECT ON `h%`.* TO u",
        r"GRANT ALL ON `h%`.* TO u; GRANT SELECT ON `hr\_db`.* TO u",  # only the exact name counts
        "GRANT SELECT ON hr_db.* TO u; CREATE ROLE inactive; GRANT ALL ON *.* TO inactive; GRANT inactive TO u",
    ],
)
def test_hidden_objects_are_reported_with_the_grants_that_reveal_them(pair: Pair, grants: str) -> None:
    run(pair.source, f"{ONE_OF_EACH}; {grants}")
    warnings = [one for one in run_prechecks(pair.config()) if one.item == "other_objects"]
    assert not any(one.fatal for one in warnings)
    for kind in "triggers", "routines", "events":
        assert any(kind in one.problem and "cannot see" in one.problem for one in warnings)
    for _ in range(2):  # the first grants may reveal the name of a view
        for reason in pair.read()[1]:
            follow_remedy(pair.source, reason)
    found, reasons = pair.read()
    assert reasons == []
    assert names([one for one in found if one.statement]) == ["function hr_db.f", "trigger hr_db.g", "view hr_db.v"]


def test_privileges_of_active_roles_count_and_partial_revokes_do_too(pair: Pair) -> None:
    default_role = "SET DEFAULT ROLE reader TO u" if MYSQL_ROOT else "SET DEFAULT ROLE reader FOR u"
    run(pair.source, f"{ONE_OF_EACH}; CREATE ROLE reader, nested; GRANT SELECT, SHOW VIEW, TRIGGER ON *.* TO nested")
    run(pair.source, f"GRANT nested TO reader; GRANT reader TO u; {default_role}")
    found, reasons = pair.read()
    assert (len(found), reasons) == (3, [])
    if MYSQL_ROOT:
        run(pair.source, "SET GLOBAL partial_revokes = 1; REVOKE TRIGGER ON hr_db.* FROM nested")
        reasons = pair.read()[1]
        run(pair.source, "DROP ROLE nested; SET GLOBAL partial_revokes = 0")
        assert "GRANT TRIGGER ON `hr_db`.*" in reasons[0]


def test_rules_select_objects_and_routes_prevent_the_copy(pair: Pair) -> None:
    pair.grant_all_that_is_needed()
    run(
        pair.source,
        f"""{ONE_OF_EACH}; CREATE DATABASE hr_code; CREATE PROCEDURE hr_code.p() DO 1;
        CREATE TABLE other (id INT); CREATE TRIGGER h BEFORE INSERT ON other FOR EACH ROW DO 1;
        CREATE TRIGGER pt_osc_hr_db_t_ins AFTER INSERT ON t FOR EACH ROW DO 1""",
    )
    only_t: dict[str, Any] = {"block-allow-list": {"l": {"do-tables": [{"db-name": "hr*", "tbl-name": "t"}]}}}
    assert names(pair.read(**only_t)[0]) == ["event hr_db.e", "function hr_db.f", "trigger hr_db.g"]
    for route in (
        {"schema-pattern": "hr_code", "target-schema": "x"},
        {"schema-pattern": "hr_db", "table-pattern": "other", "target-table": "x"},
        {"schema-pattern": "hr_db", "table-pattern": "other", "ignore-columns": ["id"]},
    ):
        assert "A route changes" in pair.read(routes={"r": route})[1][0]
        assert pair.read(routes={"r": route}, **only_t)[1] == []


def test_errors_of_the_target_have_remedies_that_work(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    run(pair.source, f"{ONE_OF_EACH}; GRANT ALL ON *.* TO u; CREATE PROCEDURE of_root() DO 1")
    run(pair.target, "DROP USER owner")
    found = [one for one in pair.read()[0] if one.kind != "event"]
    remedies = ""
    for _ in range(3):
        with pytest.raises(Blocked) as caught:
            create_objects(pair.config(), found)
        assert not pair.target.execute("SHOW TRIGGERS FROM hr_db")
        drop_objects(pair.config(), found)
        follow_remedy(pair.target, str(caught.value))
        remedies += str(caught.value)
    assert all(one in remedies for one in (SET_DEFINER, "CREATE USER `owner`@`%`", "log_bin_trust_function_creators"))

    run(pair.source, "CREATE TABLE absent (id INT); CREATE VIEW z AS SELECT * FROM absent")
    run(pair.source, "CREATE VIEW a AS SELECT * FROM z")
    with pytest.raises(Blocked, match=r"view hr_db\.z cannot be created.*absent"):
        create_objects(pair.config(), [one for one in pair.read()[0] if one.kind != "event"])

    monkeypatch.setattr(objects, "LOCK_WAIT_S", 1)
    with closing(Session(pair.target, "hr_db")) as session:
        session.run("BEGIN; INSERT INTO t VALUES (1, '')")
        with pytest.raises(SqlError, match="error 1205"):
            create_objects(pair.config(), found)
    create_objects(pair.config(), found)
    assert len(pair.target.execute("SHOW TRIGGERS FROM hr_db")) == 1


def test_a_source_is_writable_until_the_server_or_the_schema_is_read_only(pair: Pair) -> None:
    run(pair.source, "CREATE DATABASE hr_code; GRANT SELECT ON `hr%`.* TO u")
    schemas = ["hr_db", "hr_code"]
    with pair.connect() as source:
        assert writable_schemas(source, schemas) == schemas
        if MYSQL_ROOT:
            run(pair.source, "ALTER DATABASE hr_code READ ONLY = 1")
            writable = writable_schemas(source, schemas)
            run(pair.source, "ALTER DATABASE hr_code READ ONLY = 0")
            assert writable == ["hr_db"]
        run(pair.source, "SET GLOBAL read_only = 1")
        assert writable_schemas(source, schemas) == []
