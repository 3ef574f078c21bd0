"""A real executor with a fake leader: how the steps in the process of a workflow reach the leader."""

import pytest
from msgspec import msgpack

from tests.unit.exec.fake_leader import assignment, kind_of
from tiflow.spec.model import Python
from tiflow.spec.steps import StepRequest

pytestmark = pytest.mark.tier(2)

FLOWS = """
import os, time, tiflow

step = tiflow.task(abs)

@tiflow.workflow
def flow(how):
    value = step(step(-1))
    if how == "crash":
        os._exit(3)
    if how == "hang":
        time.sleep(60)
    return value
"""


@pytest.mark.parametrize(("how", "end"), [("return", "succeeded"), ("crash", "failed"), ("hang", "")])
async def test_the_last_step_arrives_before_the_end_although_nothing_waits_for_it(start, leader, tasks, how, end):
    (tasks / "flows.py").write_text(FLOWS)
    await start(leader)
    work, items = Python("flows:flow", (str(tasks),), runs_as="workflow"), msgpack.encode([{"args": [how]}])

    leader.assign(assignment(1, work, 0, 1, count=1, items=items))

    def requests() -> list[StepRequest]:
        return [msgpack.decode(call.request, type=StepRequest) for call in leader.step_calls]

    def told() -> list[int]:
        return [request.finished[0].spec.number for request in requests() if request.is_told]

    await leader.until(lambda: leader.ends() or (not end and 2 in told()))
    assert [request.finished[0].spec.number for request in requests() if not request.is_told] == [1]
    assert told()[-1] == 2
    assert [kind_of(event) for event in leader.ends().values()] == [end] * bool(end)
