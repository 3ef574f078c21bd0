"""The stages of Celery's messages."""

from typing import get_args

from tests.unit.master.views.support import Viewed
from tiflow.master.views.job_index import JobIndex
from tiflow.rpc.api.apps import Stage
from tiflow.sched.actions import cancel_and_pause
from tiflow.sched.state.options import CallOptions, Overrides
from tiflow.spec.deployed.apps import QUEUE_LABEL


async def test_each_message_is_in_one_stage_until_it_ends():
    cluster = Viewed()
    index = JobIndex(cluster.machine)
    cluster.function("shop/f")
    in_queue = Overrides(("labels",), CallOptions(labels=((QUEUE_LABEL, "mail"),)))

    def stages() -> dict[str, list[int]]:
        found = {stage: index.celery_queues().first("shop", stage, "mail", 9)[1] for stage in get_args(Stage)}
        return {stage: uids for stage, uids in found.items() if uids}

    later = cluster.start("shop/f", overrides=in_queue, delay_ms=1_000)
    cluster.advance(10)
    first = cluster.start("shop/f", overrides=in_queue)
    assert stages() == {"scheduled": [later], "queued": [first]}

    cluster.advance(1_000)
    assert stages() == {"queued": [first, later]}, "the message that was due first has waited longest"
    assert index.celery_queues().first("shop", "queued", None, 1) == (2, [first])
    assert index.celery_queues().first("depot", "queued", None, 1) == (0, [])

    cluster.run(cancel_and_pause.cancel, cluster[later].request.id)
    cluster.join()
    cluster.report(first, run_us=1_000)
    active, reserved = (cluster.start("shop/f", overrides=in_queue) for _ in range(2))
    assert stages() == {"active": [active], "reserved": [reserved]}

    cluster.elect()
    await index.catch_up()
    cluster.report(active, run_us=1_000)
    assert stages() == {"active": [reserved]}
