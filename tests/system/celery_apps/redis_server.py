"""The result backend of the Celery applications."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import redis
from celery.result import AsyncResult

from tests.support.cluster import eventually
from tests.support.images import require
from tests.support.ports import free_port


@contextmanager
def redis_server() -> Iterator[str]:
    """Run a private Redis, and provide its URL."""
    require("redis-server", tier=2)
    # This finalizer unsubscribes, which deadlocks redis-py 5 if the garbage collector runs during another command.
    # It stays disabled, because results outlive the server.
    AsyncResult.__del__ = lambda result: None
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
