"""A Celery application loses the leader and an executor's machine."""

from contextlib import closing

import pytest
from celery import chord
from celery.exceptions import WorkerLostError

from tests.support.cluster import eventually
from tests.system.celery_apps.deployed import Shop


def test_a_chord_outlasts_the_leader_and_an_executor(new_cluster, redis_url, tmp_path):
    cluster = new_cluster(masters=3, executors=1, slots=3)
    with closing(Shop(cluster, redis_url, tmp_path, 'queues.short = { lease = "5s" }')) as shop:
        early = shop.s("blocked", "faults-are-over").apply_async(queue="short")
        eventually(lambda: shop.notes("faults-are-over-begun"), 60)
        # The successors have the lowest priority and find no slot, so that the parts alone are lost.
        parts = [shop.s("part", x) | shop.s("record", "successors").set(priority=9) for x in range(4)]
        shop.client.apps.pause("shop")
        whole = chord(parts, shop.s("record", "body"), app=shop.app).delay()
        shop.client.apps.resume("shop")
        eventually(lambda: len(shop.notes("parts")) == 2, 60)

        leader = cluster.wait_leader()
        cluster.kill(leader)
        cluster.kill_host("e1")
        shop.redis.set("faults-are-over", 1)
        cluster.add_executor("e2")
        during_election = shop.s("add", 1, 2).delay()
        cluster.restart(leader)  # the two killed processes may have had the only copies of the app's code

        assert whole.get(120) == [0, 1, 2, 3]
        assert during_election.get(120) == 3
        with pytest.raises(WorkerLostError):
            early.get(120)
        shop.settle()
        assert len(shop.notes("parts")) == 6, "two parts have run again"
        assert sorted(shop.notes("successors")) == [0, 1, 2, 3]
        assert shop.notes("body") == [[0, 1, 2, 3]]
        assert shop.notes("faults-are-over-begun") == [1], "a task without acks_late does not run again"
        assert [job.state for job in shop.jobs(early)] == ["failed"]
