"""Tasks without `acks_late` are not lost when an executor shuts down, or when an idle executor falls silent."""

import signal
from contextlib import closing

from tests.support.cluster import eventually
from tests.system.celery_apps.deployed import Shop


def test_a_shutdown_waits_for_a_running_task(new_cluster, redis_url, tmp_path):
    cluster = new_cluster(masters=1, executors=1, executor_config={"drain-timeout": "0s"})
    with closing(Shop(cluster, redis_url, tmp_path)) as shop:
        result = shop.s("blocked", "export").delay()
        eventually(lambda: shop.notes("export-begun"), 60)

        cluster.signal("e1", signal.SIGTERM)
        eventually(lambda: "executor_waiting_for_tasks" in cluster.log("e1"))
        shop.redis.set("export", 1)

        assert result.get(60) == "export"
        assert cluster.wait("e1") == 0
        assert [job.state for job in shop.jobs(result)] == ["succeeded"]


def test_the_only_executor_runs_subtasks_and_lets_threads_finish_during_its_shutdown(
    new_cluster, redis_url, tmp_path
):
    cluster = new_cluster(masters=1, executors=1, slots=3, executor_config={"drain-timeout": "0s"})
    settings = 'queues.threads = { calls_per_worker = 4, grace = "10m" }'
    with closing(Shop(cluster, redis_url, tmp_path, settings)) as shop:
        results = [shop.s("late_waiter", queue).set(queue=queue).delay() for queue in ("celery", "threads")]
        repeatable = shop.s("repeatable", "paid").set(queue="threads").delay()
        eventually(lambda: len(shop.notes("late-begun")) == 2 and shop.notes("paid-begun"), 60)
        cluster.signal("e1", signal.SIGTERM)
        eventually(lambda: "executor_waiting_for_tasks" in cluster.log("e1"))
        unrelated = shop.s("add", 0, 0).delay()

        shop.redis.set("late", 1)
        assert [result.get(60) for result in results] == [13, 13]
        shop.redis.set("paid", 1)

        assert repeatable.get(60) == "paid"
        assert cluster.wait("e1") == 0
        assert [job.state for one in (repeatable, unrelated) for job in shop.jobs(one)] == ["succeeded", "waiting"]


def test_an_executor_that_has_missed_a_heartbeat_receives_no_task(new_cluster, redis_url, tmp_path):
    # with this interval, a heartbeat is missed after 3 s, and the session lasts for 15 s
    config = {"keepalive-interval": "1500ms", "keepalive-ttl": "60s"}
    cluster = new_cluster(masters=1, executors=1, master_config=config)
    with closing(Shop(cluster, redis_url, tmp_path)) as shop:
        shop.client.apps.pause("shop")
        result = shop.s("add", 1, 2).delay()
        job = shop.client.job(shop.jobs(result)[0].id)

        def is_silent() -> bool:
            return any(one.name == "heartbeat" for why in job.info().explanations for one in why.filters)

        cluster.pause("e1")
        eventually(is_silent)
        shop.client.apps.resume("shop")
        assert "have missed a heartbeat" in job.info().explanations[0].reason
        cluster.resume("e1")

        assert result.get(60) == 3
