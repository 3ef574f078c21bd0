"""An executor whose sandbox is off. For the other executors, see tests/system/security/test_sandbox.py."""

import pytest

from tests.unit.exec.fake_leader import command, kind_of, python


@pytest.mark.tier(2)
@pytest.mark.parametrize("kind", ["command", "python"])
async def test_without_a_sandbox_a_task_that_kills_the_supervisor_fails_if_no_other_task_ran(
    start, leader, tasks, kind
):
    await start(leader, sandbox={"level": "off"})
    kills = {
        "command": command(1, "sh", "-c", "kill -KILL $PPID; sleep 60"),
        "python": python(1, "tasks:kill_parent", 2, path=[tasks]),
    }

    leader.assign(kills[kind])
    await leader.until(lambda: leader.late_events)

    ends = {(event.start, kind_of(event)): event.error for event in leader.late_events if kind_of(event) != "started"}
    failed = {(0, "failed"): "the supervisor of its executor was killed while only this task ran"}
    assert ends == failed | ({(1, "released"): ""} if kind == "python" else {})
