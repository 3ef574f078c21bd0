"""2,000 orders for each kind of outbox, on PostgreSQL and on MySQL. Run it with `make test-all ONLY=outbox`."""

import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.packages import debian_package
from tests.support.ports import free_port
from tests.system.outbox.orders import check_orders


@pytest.fixture
def postgresql():
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="tiflow-postgres-") as directory:
        options = {"env": debian_package("postgresql"), "cwd": directory}
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            options["user"] = "nobody"
            shutil.chown(directory, "nobody")
        subprocess.run(
            ["initdb", "--no-sync", "--auth=trust", "-U", "shop", "-E", "UTF8", "."], check=True, **options
        )
        command = ["postgres", "-D", ".", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", ""]
        with subprocess.Popen(command, **options) as server:
            try:
                eventually(lambda: "ready" in Path(directory, "postmaster.pid").read_text(), 60, retry=(OSError,))
                yield f"postgresql+psycopg://shop@127.0.0.1:{port}/postgres"
            finally:
                server.send_signal(signal.SIGINT)


@pytest.fixture
def mysql(own_server):
    own_server.start()
    return own_server.create_database("shop")


@pytest.mark.parametrize("server", ["postgresql", "mysql"])
def test_each_committed_order_has_exactly_one_job(server, request, new_cluster, tmp_path):
    url = request.getfixturevalue(server)

    check_orders(new_cluster(masters=3, executors=1, slots=2), tmp_path, url, 6_000)
