"""One worker process runs the start-up of a version, while the others wait."""

from types import SimpleNamespace

import pytest

from tests.unit.exec.conftest import TASK_TIMEOUT_MS, TIMED_OUT
from tests.unit.exec.fake_leader import python
from tiflow.exec.run.start_ups import StartUps
from tiflow.exec.worker.protocol.messages import IS_FIRST, IS_OVER
from tiflow.spec.model import Program, Python, TaskSpec

SLOW = f"""
import time
from tiflow.python import running

def hang(i):
    running.once_per_version(lambda: time.sleep({2 * TASK_TIMEOUT_MS / 1_000}))
    print("started up", flush=True)
    time.sleep(600)
"""


def ask(start_ups, version, project="web"):
    """Ask as a new process. Return the list that receives its replies."""
    replies = []
    spec = TaskSpec(Python("a:b", program=Program(version)))
    start_ups.ask(replies.append, SimpleNamespace(project=project, spec=spec), "w1")
    return replies


def test_a_process_waits_only_for_its_own_version_and_only_while_it_lives():
    start_ups = StartUps()
    first, waiting, gone = (ask(start_ups, "v1") for _ in range(3))
    others = [ask(start_ups, "v2"), ask(start_ups, "v1", "mail")]
    start_ups.leave(gone.append)
    for other in others:
        start_ups.leave(other.append)
    assert (first, waiting, others) == ([IS_FIRST], [], [[IS_FIRST], [IS_FIRST]])

    start_ups.leave(first.append)

    assert (waiting, gone, ask(start_ups, "v1")) == ([IS_OVER], [], [IS_OVER])


@pytest.mark.tier(2)
async def test_the_time_limit_of_a_task_begins_after_the_start_up(start, leader, tasks):
    executor = await start(leader)
    (tasks / "slow.py").write_text(SLOW)

    leader.assign(python(1, "slow:hang", path=[tasks], timeout_ms=TASK_TIMEOUT_MS))
    await leader.until(lambda: leader.ends(1))

    assert [end.error for end in leader.ends(1).values()] == [TIMED_OUT]
    assert "started up" in executor.logs(1)["0.1.out"]
