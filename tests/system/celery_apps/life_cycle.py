"""Deploys the app `life`, sends its tasks, and reads the signals that it has noted."""

import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import redis
from celery import Celery

from tests.support.cluster import Cluster, eventually
from tiflow.celery.broker import broker_for

SOURCE = Path(__file__).parent / "life"
WAIT_S = 60


def deploy(cluster: Cluster, directory: Path, env: dict[str, str], settings: str = "") -> None:
    shutil.copytree(SOURCE, directory, dirs_exist_ok=True)
    lines = ["[tool.tiflow]", 'app = "life"', 'celery = "life:app"', settings]
    lines += [f'env.{name} = "{value}"' for name, value in env.items()]
    (directory / "pyproject.toml").write_text("\n".join(lines))
    cluster.client().apps.deploy(directory)


class Sender:
    """Empties Redis, and sends tasks to the cluster. Without a cluster, Redis is the broker."""

    def __init__(self, redis_url: str, cluster: Cluster | None = None) -> None:
        self.redis = redis.from_url(redis_url, decode_responses=True)
        self.redis.flushall()
        self._url = redis_url if cluster is None else f"tiflow://life?masters={cluster.master_addrs}"
        self._app = Celery(broker=self._url, backend=redis_url, set_as_current=False, fixups=[])

    def close(self) -> None:
        self._app.backend.client.connection_pool.disconnect()
        self._app.close()
        self.redis.close()
        if self._url.startswith("tiflow://"):
            broker_for(self._url).client.close()
            broker_for.cache_clear()

    def send(self, name: str) -> str:
        """Return the Celery id."""
        result = self._app.send_task(f"life.{name}")
        self._app.backend.result_consumer.stop()  # `outcome` polls instead
        return str(result.id)

    def outcome(self, celery_id: str) -> Any:
        """Wait for the last signal of a task. Return its result, or the name of its exception."""
        eventually(lambda: self.redis.exists(f"last-signal-{celery_id}"), WAIT_S)
        result = self._app.backend.get_task_meta(celery_id)["result"]
        if isinstance(result, Exception):
            return type(result).__name__
        return result

    def run(self, name: str) -> Any:
        return self.outcome(self.send(name))

    def signals(self, start: int = 0) -> Counter[str]:
        return Counter(self.redis.lrange("signals", start, -1))
