"""2,000 orders for each kind of outbox, on PostgreSQL and on MySQL. Run it with `make test-all ONLY=outbox`."""

import pytest

from tests.support.postgresql import running_postgresql
from tests.system.outbox.orders import check_orders


@pytest.fixture
def postgresql():
    with running_postgresql("psycopg") as url:
        yield url


@pytest.fixture
def mysql(own_server):
    own_server.start()
    return own_server.create_database("shop")


@pytest.mark.parametrize("server", ["postgresql", "mysql"])
def test_each_committed_order_has_exactly_one_job(server, request, new_cluster, tmp_path):
    url = request.getfixturevalue(server)

    check_orders(new_cluster(masters=3, executors=1, slots=2), tmp_path, url, 6_000)
