"""Dramatiq with Redis."""

import sys
from collections.abc import Sequence

import dramatiq
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.peers.system import Client, Starter
from bench.peers.systems.redis import URL, OnRedis
from bench.peers.task import Item, tally, work

broker = RedisBroker(url=URL, heartbeat_timeout=5_000, maintenance_chance=MAINTENANCE_SCALE)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)
actor = dramatiq.actor(work, store_results=True)
background_actor = dramatiq.actor(tally)
stored_actor = dramatiq.actor(tally, actor_name="stored_tally", store_results=True)


class DramatiqClient(Client):
    def submit(self, items: Sequence[Item]) -> list[dramatiq.Message]:
        return [actor.send(item) for item in items]

    def fetch(self, handle: list[dramatiq.Message]) -> list[Item]:
        return [message.get_result(block=True) for message in handle]


class Dramatiq(OnRedis):
    library_version = dramatiq.__version__

    def worker_command(self) -> list[str]:
        options = ["--processes=1", "--threads=1"]
        return ["env", "dramatiq_queue_prefetch=200", sys.executable, "-m", "dramatiq", __name__, *options]

    def connect(self) -> Client:
        return DramatiqClient()

    @staticmethod
    def starter(address: str) -> Starter:
        return background_actor.send


class Durable(Dramatiq):
    """The closest that Dramatiq comes to the durability of tiflow's `start`."""

    appendfsync = "always"

    @staticmethod
    def starter(address: str) -> Starter:
        return stored_actor.send
