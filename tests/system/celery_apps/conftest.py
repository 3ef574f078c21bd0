"""A Redis server, in which the applications store their results and note what has happened."""

from collections.abc import Iterator

import pytest

from tests.system.celery_apps.redis_server import redis_server


@pytest.fixture(scope="module")
def redis_url() -> Iterator[str]:
    with redis_server() as url:
        yield url
