"""A Redis server, in which the applications store their results and note what has happened."""

import subprocess
from collections.abc import Iterator

import pytest
import redis

from tests.support.cluster import eventually
from tests.support.images import require
from tests.support.ports import free_port


@pytest.fixture(scope="module")
def redis_url() -> Iterator[str]:
    require("redis-server", tier=2)
    port = free_port()
    url = f"redis://127.0.0.1:{port}"
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            with redis.from_url(url) as connection:
                eventually(connection.ping, retry=(redis.ConnectionError,))
            yield url
        finally:
            server.kill()
