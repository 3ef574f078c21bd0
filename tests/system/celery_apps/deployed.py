"""Deploys the app `shop`, and sends its tasks by name, like a web server that has only a broker URL."""

import json
import shutil
from pathlib import Path
from typing import Any

import redis
from celery import Celery

from tests.support.cluster import Cluster, eventually
from tiflow.celery.broker import broker_for
from tiflow.views.records import JobInfo

HERE = Path(__file__).parent


class Shop:
    def __init__(self, cluster: Cluster, redis_url: str, directory: Path, settings: str = "") -> None:
        shutil.copytree(HERE / "shop", directory, dirs_exist_ok=True)
        (directory / "pyproject.toml").write_text(
            '[tool.tiflow]\napp = "shop"\ncelery = "shop:app"\nmodules = ["native"]\n'
            f'env.REDIS_URL = "{redis_url}"\n{settings}'
        )
        self.client = cluster.client()
        self.deployment = self.client.apps.deploy(directory)
        self.redis = redis.from_url(redis_url)
        url = f"tiflow://shop?masters={cluster.master_addrs}"
        self.app = Celery(broker=url, backend=redis_url, set_as_current=False, fixups=[])
        self.broker = broker_for(url)

    def close(self) -> None:
        # A result unsubscribes when it is collected, which may happen after Redis has stopped.
        self.app.backend.remove_pending_result = lambda result: result
        self.app.backend.result_consumer.stop()
        self.app.backend.client.connection_pool.disconnect()
        self.app.close()
        self.redis.close()
        self.broker.client.close()
        broker_for.cache_clear()

    def s(self, name: str, *args: Any, **kwargs: Any) -> Any:
        return self.app.signature(f"shop.{name}", args, kwargs)

    def notes(self, key: str) -> list[Any]:
        return [json.loads(note) for note in self.redis.lrange(key, 0, -1)]

    def jobs(self, result: Any) -> list[JobInfo]:
        """Return the jobs of a Celery id, oldest first."""
        found = self.client.jobs(labels={"celery-id": result.id})
        return [self.client.job(job.id).info() for job in reversed(found)]

    def settle(self) -> None:
        """Wait until all jobs have ended, so that nothing can happen a second time afterwards."""
        eventually(lambda: not self.client.jobs(state=["waiting", "running", "retrying", "canceling"]), within_s=60)
