"""The list and the grid show the state of each task, whatever has happened to its job."""

import gzip
from collections import Counter
from random import Random

import pytest

from tests.unit.master.views.support import Viewed, value
from tiflow.errors import InvalidArgument
from tiflow.master.views import history
from tiflow.master.views.task_states import STATE_NAMES
from tiflow.master.views.tasks import get_grid
from tiflow.sched.actions import cancel_and_pause, maps, submissions
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import CallRequest, Code
from tiflow.sched.state.parts import CHUNK_ITEMS


async def grid_of(cluster: Viewed, uid: int) -> list[str]:
    count, packed = await get_grid(cluster.state, cluster[uid])
    return [STATE_NAMES[int(digit)] for digit in gzip.decompress(packed)[::-1].hex()[::-1][:count]]


def change_something(cluster: Viewed, uid: int, random: Random) -> None:
    cluster.advance(random.choice((1, 700)))
    if cluster[uid].outcome is not None:
        if cluster.info(uid).state != "succeeded":
            cluster.run(manual_retries.retry, cluster.id_of(uid), uid, str(random.random()))
    elif random.random() < 0.03:
        cluster.run(cancel_and_pause.cancel, cluster.id_of(uid))
    elif random.random() < 0.05:
        start = random.randrange(60)
        cluster.run(maps.cancel_items, uid, start, start + 3, stops_running=True)
    elif cluster.running():
        call = random.choice(cluster.running())
        items = call.lease.left & random.getrandbits(64) or call.lease.left
        code = random.choice((None, Code.SUCCEEDED, Code.RAISED, Code.RAISED, Code.STOPPED, Code.GIVEN_BACK))
        values = (value(0),) * items.bit_count() if code is Code.SUCCEEDED else ()
        cluster.report(call, code, items=items, values=values, run_us=100)


@pytest.mark.parametrize("seed", range(3))
async def test_the_tasks_the_grid_and_the_counts_agree(seed: int):
    cluster, random = Viewed(), Random(seed)
    cluster.join(slots=2)
    uid = cluster.start(cluster.function(retries=1), items=70)
    for _ in range(60):
        change_something(cluster, uid, random)

        tasks, counts = cluster.tasks(uid), cluster.info(uid).tasks
        assert [task.state for task in tasks] == await grid_of(cluster, uid)
        found = Counter("running" if task.state == "placed" else task.state for task in tasks)
        names = ("waiting", "running", "succeeded", "failed", "canceled")
        assert [found[name] for name in names] == [getattr(counts, name) for name in names]
        assert all(task.executor for task in tasks if task.state not in ("waiting", "canceled"))
        assert all(task.reason for task in tasks if task.state == "failed")
        history.job_story(cluster.state, cluster[uid], random.randrange(70))
        history.job_story(cluster.state, cluster[uid])


async def test_tasks_are_found_by_their_state_across_chunks():
    cluster = Viewed()
    uid = cluster.start(cluster.function(), items=3 * CHUNK_ITEMS + 1)
    edge = 2 * CHUNK_ITEMS
    cluster.run(maps.cancel_items, uid, edge - 2, edge + 2, stops_running=False)

    found = cluster.tasks(uid, states=["canceled"], start=5, limit=3)
    assert [task.index for task in found] == [edge - 2, edge - 1, edge]
    assert Counter(await grid_of(cluster, uid)) == {"waiting": 3 * CHUNK_ITEMS - 3, "canceled": 4}
    with pytest.raises(InvalidArgument, match="must be one of waiting, placed"):
        cluster.tasks(uid, states=["done"])


async def test_submitted_calls_and_maps_are_the_tasks_of_one_job():
    cluster = Viewed()
    cluster.join()
    uid = cluster.start(cluster.function(), client="client")
    for position, items in ((0, None), (1, None), (2, 3)):
        cluster.run(submissions.submit, uid, position, CallRequest("f", items=items))
    while cluster.running()[0].position != 1 or cluster.info(uid).failed + cluster.info(uid).succeeded < 3:
        call = cluster.running()[0]
        is_second_call = call.owner == uid and call.position == 1
        cluster.report(call, Code.RAISED if is_second_call else Code.SUCCEEDED, message="no" * is_second_call)
    cluster.run(submissions.release, uid, 5, [0, 1])

    expected = ["succeeded", "failed", "succeeded", "placed", "waiting"]
    assert [task.state for task in cluster.tasks(uid)] == await grid_of(cluster, uid) == expected
    assert (cluster.info(uid).type, cluster.info(uid).running, cluster.tasks(uid)[1].reason) == ("calls", 1, "no")
    assert [step.kind for step in history.job_story(cluster.state, cluster[uid], 3).events] == ["placed"]
    assert [one.waits_for for one in cluster.reasons(uid)] == ["a free slot"]
