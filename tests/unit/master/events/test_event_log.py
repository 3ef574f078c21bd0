"""The events that `tiflow events` shows."""

from tests.unit.master.views.support import Viewed
from tiflow.master.events.event_log import EventLog
from tiflow.sched.actions import cancel_and_pause, executors
from tiflow.sched.actions.repairs import manual_retries
from tiflow.sched.state.calls import Code
from tiflow.sched.state.options import FollowUp


def test_each_change_is_one_event():
    cluster = Viewed()
    log = EventLog(cluster.machine, None)
    cluster.function("flaky", on_failure=FollowUp(cluster.function()))
    cluster.start("flaky", id="a", by="ada")
    cluster.start(id="b", items=2)
    cluster.run(cancel_and_pause.cancel, "b", by="bob", reason="why")
    cluster.join()
    cluster.report(cluster.running()[0], Code.RAISED, exit_code=3)
    cluster.advance(1)
    cluster.run(executors.drain, "e0")
    cluster.run(manual_retries.retry, "a", 0, "token")
    cluster.lose()

    events = [event for event in log._since(0) if event.name in ("a", "b", "e0")]
    assert [f"{event.name} {event.change}" for event in events] == [
        *("a submitted", "b submitted", "b canceling", "b canceled", "e0 joined", "a started", "a failed"),
        *("a follow-up", "e0 drained", "a retried", "e0 lost"),
    ]
    assert (events[0].by, events[2].message, events[-1].message) == ("ada", "why", "its lease expired")
    assert events[6].message == "exit code 3 (0 succeeded, 1 failed, 0 canceled)"
