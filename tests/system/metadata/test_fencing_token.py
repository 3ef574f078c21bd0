"""The SQL example in docs/concepts/guarantees.md works: a table refuses late writes of an older attempt."""

import re
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.mysql import Server
from tests.system.metadata.conftest import create_database
from tiflow.meta.tables import open_engine

PAGE = Path(__file__).parents[3] / "docs/concepts/guarantees.md"
FIRST_FENCE = 1 << 52  #: real tokens are this large


@pytest.mark.mysql
def test_a_write_of_an_older_attempt_is_refused(mysql: Server):
    (example,) = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)
    table, take_over, write = map(sa.text, example.strip().rstrip(";").split(";\n\n"))
    engine = open_engine(create_database(mysql))

    def run(statement: sa.TextClause, attempt: int, **values: int) -> int:
        with engine.begin() as connection:
            task = {"key": "k", "index": 3, "fence": FIRST_FENCE + attempt} | values
            return connection.execute(statement, task).rowcount

    run(table, 0)
    run(take_over, 1)
    assert run(write, 1, total=10) == 1
    run(take_over, 2)
    assert run(write, 1, total=11) == 0, "a write that was still in transit"
    run(take_over, 1)  # from a machine that was suspended
    assert run(write, 1, total=12) == 0
    assert run(write, 2, total=20) == run(write, 2, total=20) == 1

    with engine.begin() as connection:
        assert list(connection.execute(sa.text("SELECT * FROM totals"))) == [("k", 3, FIRST_FENCE + 2, 20)]
    engine.dispose()
