"""Compares the target with the sources. It shares no code with the job's own check."""

import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from difflib import ndiff

from packages.replicate.tests.system.servers import Servers
from tests.support.mysql import Server

BUCKETS = 4_096
EXAMPLES = 6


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
    """Compare sums of checksums, because the sums of shards add up to that of the merged table."""
    columns = [row[0] for row in target.execute(f"SHOW COLUMNS FROM {table}")]
    # as bytes, so that case and trailing spaces count
    values = [f"IFNULL(CAST(`{column}` AS BINARY), '<null>')" for column in columns]
    row, bucket = f"CONCAT_WS(', ', {', '.join(values)})", f"CRC32({values[0]}) % {BUCKETS}"
    query = f"SELECT {bucket}, COUNT(*), SUM(CRC32({row})) FROM {table} GROUP BY 1"
    with ThreadPoolExecutor() as pool:
        actual, *expected = pool.map(lambda server: server.execute(query), [target, *sources])
    sums: Counter[tuple[int, str]] = Counter()
    for sign, result in (-1, actual), *((1, result) for result in expected):
        for number, rows, checksum in result:
            sums[number, "rows"] += sign * rows
            sums[number, "checksum"] += sign * int(checksum)
    wrong = sorted({number for (number, _), difference in sums.items() if difference})
    if not wrong:
        return []
    query = f"SELECT {row} FROM {table} WHERE {bucket} IN ({', '.join(map(str, wrong[:EXAMPLES]))})"
    has, *shards = ({text for (text,) in server.execute(query)} for server in (target, *sources))
    wanted = set().union(*shards)
    lines = [f"{'+' if text in has else '-'} {text!r}" for text in sorted(has ^ wanted)]
    return [*lines[: 2 * EXAMPLES], f"{len(wrong)} of {BUCKETS} groups of keys differ"]
