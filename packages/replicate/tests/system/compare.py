"""Compares the target with the sources. It shares no code with the job's own check."""

import re
from collections.abc import Generator
from contextlib import ExitStack, closing
from difflib import ndiff
from heapq import merge
from itertools import islice, zip_longest
from operator import itemgetter

import pymysql
from pymysql.cursors import SSCursor

from packages.replicate.tests.system.servers import Servers
from tests.support.mysql import Server

EXAMPLES = 3


def differences(servers: Servers) -> list[str]:
    """Return a description of each table that differs in its definition or its rows. Nothing may write meanwhile."""
    owners: dict[str, list[Server]] = {}
    for source in servers.sources:
        for table in _tables(source.server, servers.schemas):
            owners.setdefault(table, []).append(source.server)
    assert owners, "the sources have no tables"
    copies = _tables(servers.target, servers.schemas)
    found = [f"{table}: only in the target" for table in sorted(copies - owners.keys())]
    for table, sources in sorted(owners.items()):
        if table not in copies:
            found.append(f"{table}: missing in the target")
        elif lines := _definition_differences(table, sources[0], servers.target):
            found.append("\n    ".join([f"{table}: different definitions (- source, + target)", *lines]))
        elif lines := _row_differences(table, sources, servers.target):
            found.append("\n    ".join([f"{table}: different rows, for example (- source, + target)", *lines]))
    return found


def _tables(server: Server, schemas: list[str]) -> set[str]:
    rows = server.execute("SELECT table_schema, table_name FROM information_schema.tables")
    return {f"{schema}.{name}" for schema, name in rows if schema in schemas}


def _definition_differences(table: str, source: Server, target: Server) -> list[str]:
    def lines(server: Server) -> list[str]:
        ((_, text),) = server.execute(f"SHOW CREATE TABLE {table}")
        # Rolled back inserts advance the counter. MySQL repeats the character set if a collation was given.
        return re.sub(r" AUTO_INCREMENT=\d+| CHARACTER SET \w+(?= COLLATE)", "", text).splitlines()

    return [line for line in ndiff(lines(source), lines(target)) if line[0] in "+-"]


def _row_differences(table: str, sources: list[Server], target: Server) -> list[str]:
    """Compare the bytes of all values. The rows of shards are merged by their order."""
    columns = [f"`{row[0]}`" for row in target.execute(f"SHOW COLUMNS FROM {table}")]
    key = [f"`{row[4]}`" for row in target.execute(f"SHOW INDEX FROM {table} WHERE Key_name = 'PRIMARY'")]
    values = ", ".join(f"IFNULL(HEX(CAST({column} AS BINARY)), 'null')" for column in columns)
    # Only the large table has shards, and its key is a number.
    rank = key[0] if len(sources) > 1 else "0"
    query = f"SELECT {rank}, CONCAT_WS(' ', {values}) FROM {table} ORDER BY {', '.join(key or columns)}"
    with ExitStack() as stack:
        has, *shards = (stack.enter_context(closing(_rows(server, query))) for server in (target, *sources))
        pairs = zip_longest(merge(*shards, key=itemgetter(0)), has)
        wrong = islice(((wanted, found) for wanted, found in pairs if wanted != found), EXAMPLES)
        return [line for wanted, found in wrong for line in (f"- {wanted}", f"+ {found}")]


def _rows(server: Server, query: str) -> Generator[tuple[int, str], None, None]:
    connection = pymysql.connect(user="root", unix_socket=str(server.socket_path), ssl_disabled=True)
    with connection, connection.cursor(SSCursor) as cursor:
        cursor.execute(query)
        yield from cursor
