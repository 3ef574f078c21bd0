"""The tables of a source, and the SQL that changes them. A seed determines all statements."""

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from random import Random

from packages.replicate.tests.system.servers import SHARED, Session, Source

BIG = f"{SHARED}.big"
BEATS = 8  #: rows of the heartbeat table; with several keys, it passes through several connections of the job
BATCH = 10_000
LARGE_ROWS = 20_000
HOT_KEYS = 20

SMALL_TABLES = """
CREATE TABLE beat (id INT PRIMARY KEY, at_s DOUBLE NOT NULL);
CREATE TABLE accounts (id INT PRIMARY KEY, email VARCHAR(40), balance BIGINT NOT NULL DEFAULT 0, UNIQUE (email));
CREATE TABLE tags (name VARCHAR(40) PRIMARY KEY, uses INT NOT NULL);
CREATE TABLE items (
    basket INT, line TINYINT UNSIGNED, price DECIMAL(12, 2), added DATETIME(6), data BLOB, PRIMARY KEY (basket, line)
);
CREATE TABLE ledger (id BIGINT AUTO_INCREMENT PRIMARY KEY, account INT NOT NULL, amount INT NOT NULL);
CREATE TABLE scratch (id INT PRIMARY KEY, n INT NOT NULL)
"""


def create(source: Source, rows: int) -> None:
    """Create the tables, with this source's share of `rows` in the large one. The binary log has none of this."""
    rows //= source.shards
    with closing(Session(source.server)) as session:
        session.run("SET sql_log_bin = 0")
        for schema in SHARED, source.schema:
            session.run(f"CREATE DATABASE {schema} CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci")
        session.run(f"USE {source.schema}; {SMALL_TABLES}")
        session.run(f"INSERT INTO beat VALUES {', '.join(f'({n}, 0)' for n in range(BEATS))}")
        session.run(
            f"CREATE TABLE {BIG} (id INT PRIMARY KEY, k INT NOT NULL, c CHAR(120) NOT NULL, pad CHAR(60) NOT NULL);"
            "CREATE TEMPORARY TABLE numbers (n INT PRIMARY KEY);"
            f"INSERT INTO numbers VALUES {', '.join(f'({n})' for n in range(BATCH))}"
        )
        for start in range(0, rows, BATCH):
            # every tenth key stays free for inserts, and the keys of the shards alternate
            key = f"((n + {start}) * 10 DIV 9 * {source.shards} + {source.number})"
            session.run(f"INSERT INTO {BIG} SELECT {_big_row(key)} FROM numbers WHERE n < {rows - start} ORDER BY n")
        session.run(f"CREATE INDEX k ON {BIG} (k)")


def _big_row(key: object) -> str:
    return f"{key}, CRC32({key}) DIV 2, LEFT(SHA2({key}, 512), 119), LEFT(SHA2({key}, 256), 59)"


class Changes:
    """Random transactions for a source that `create` has filled with `rows`."""

    def __init__(self, source: Source, rows: int, seed: str) -> None:
        self._source = source
        self._tens = max(1, rows // source.shards // 9)
        self._random = Random(seed)
        self._count = 0

    def big_row(self) -> str:
        """Insert, update or delete a random row of the large table."""
        return self._random.choice((
            f"INSERT IGNORE INTO {BIG} (id, k, c, pad) VALUES ({_big_row(self._big_key(free=True))})",
            f"UPDATE {BIG} SET k = k DIV 2 + 1 WHERE id = {self._big_key()}",
            f"UPDATE {BIG} SET c = LEFT(SHA2(c, 512), 119) WHERE id = {self._big_key()}",
            f"DELETE FROM {BIG} WHERE id = {self._big_key()}",
        ))  # fmt: skip

    def large(self) -> str:
        """Update LARGE_ROWS rows, or all if there are fewer."""
        start = self._random.randrange(max(1, self._tens * 10 - 2 * LARGE_ROWS)) * self._source.shards
        return f"UPDATE {BIG} SET k = k DIV 2 + 7 WHERE id >= {start} ORDER BY id LIMIT {LARGE_ROWS}"

    def transaction(self) -> tuple[str, str]:
        """Return the kind and the SQL of a small transaction."""
        self._count += 1
        if self._random.random() < 0.4:
            return "large table", self.big_row()
        a, b = self._hot_key(), self._hot_key()
        n = self._random.randrange(1, 1_000)
        line = n % 3
        item = f"INTO items (basket, line, price, added, data) VALUES ({a}, {line}, {n}.05, NOW(6), X'00ff27{n:04x}')"
        kinds = {
            "move to another chunk": f"UPDATE IGNORE {BIG} SET id = {self._big_key(free=True)} "
            f"WHERE id = {self._big_key()}",
            "reuse a unique value": f"REPLACE INTO accounts (id, email) VALUES ({a}, 'user{b}')",
            "pass on a unique value": f"UPDATE accounts SET email = NULL WHERE email = 'user{b}';"
            f"INSERT INTO accounts (id) VALUES ({a}) ON DUPLICATE KEY UPDATE email = 'USER{b}'",
            "swap unique values": f"BEGIN; SET @a = (SELECT email FROM accounts WHERE id = {a}),"
            f"@b = (SELECT email FROM accounts WHERE id = {b}); UPDATE accounts SET email = NULL WHERE id = {a};"
            f"UPDATE accounts SET email = @a WHERE id = {b}; UPDATE accounts SET email = @b WHERE id = {a}; COMMIT",
            "change an integer key": f"UPDATE IGNORE accounts SET id = {b} WHERE id = {a}",
            "several tables": f"BEGIN; UPDATE accounts SET balance = balance + {n} WHERE id = {a}; REPLACE {item};"
            f"INSERT INTO ledger (account, amount) VALUES ({a}, {n}); {self.big_row()}; COMMIT",
            "respell a string key": f"INSERT INTO tags (name, uses) VALUES ('{self._tag(a)}', 1) "
            f"ON DUPLICATE KEY UPDATE name = '{self._tag(a)}', uses = uses + 1",
            "change a string key": f"UPDATE IGNORE tags SET name = '{self._tag(b)}' WHERE name = '{self._tag(a)}'",
            "reinsert a string key": f"DELETE FROM tags WHERE name = '{self._tag(a)}';"
            f"INSERT IGNORE INTO tags (name, uses) VALUES ('{self._tag(a)}', {n})",
            "change a composite key": f"UPDATE IGNORE items SET basket = {b}, line = line + 1 WHERE basket = {a}",
            "reinsert a composite key": f"BEGIN; DELETE FROM items WHERE basket = {a}; INSERT {item}; COMMIT",
            "renamed table": f"INSERT INTO scratch (id, n) VALUES ({a}, {n}) ON DUPLICATE KEY UPDATE n = n + 1",
        }
        return self._random.choice(list(kinds.items()))

    def schema_changes(self) -> Iterator[str]:
        """Yield DDL without end. Tables named kept_N are never changed again, so their errors stay visible."""
        for n in count():
            rounds = [
                [
                    f"ALTER TABLE accounts ADD COLUMN note VARCHAR(20) DEFAULT 'note {n}' AFTER id",
                    # without a rebuild, MariaDB keeps each dropped column until the row is too large
                    "ALTER TABLE accounts DROP COLUMN note, FORCE",
                ],
                ["CREATE INDEX price ON items (price)", "ALTER TABLE items DROP INDEX price"],
                [
                    f"CREATE TABLE kept_{n} LIKE scratch; INSERT INTO kept_{n} SELECT * FROM scratch WHERE n % 2",
                    f"RENAME TABLE scratch TO swap, kept_{n} TO scratch, swap TO kept_{n}",
                ],
                [
                    f"CREATE TABLE new_{n} (id INT PRIMARY KEY, n INT); INSERT INTO new_{n} VALUES (1, 1), (2, NULL)",
                    f"ALTER TABLE new_{n} RENAME TO old_{n}; UPDATE old_{n} SET n = 3 WHERE id = 1",
                    f"DROP TABLE old_{n}",
                ],
                ["TRUNCATE TABLE scratch"],
            ]
            if self._source.shards == 1:  # otherwise all shards would have to agree
                rounds.append([f"ALTER TABLE {BIG} ADD extra INT DEFAULT {n}", f"ALTER TABLE {BIG} DROP extra"])
            while rounds := [steps for steps in rounds if steps]:
                yield self._random.choice(rounds).pop(0)

    def _big_key(self, *, free: bool = False) -> int:
        key = self._random.randrange(self._tens) * 10 + (9 if free else self._random.randrange(9))
        return key * self._source.shards + self._source.number

    def _hot_key(self) -> int:
        # The range moves on. Otherwise later changes would overwrite each wrong row before the comparison.
        return self._count // 20 + self._random.randrange(HOT_KEYS)

    def _tag(self, key: int) -> str:
        """Return one of the spellings that the collation treats as equal."""
        return self._random.choice(("cafe", "CAFE", "Café")) + f"-{key}" + self._random.choice(("", " "))
