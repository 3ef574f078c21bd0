"""The queues and the failures of the functions of an app."""

from tests.unit.master.views.support import Viewed
from tiflow.master.views.apps import functions
from tiflow.sched.actions import workflows
from tiflow.sched.state.calls import Code
from tiflow.sched.state.cluster import Template
from tiflow.spec.steps import StepSpec
from tiflow.views.records import JobInfo


def deployed() -> Viewed:
    cluster = Viewed()
    cluster.function()
    cluster.deploy("v1", Template("app/f"), Template("app/flow", is_workflow=True))
    cluster.join()
    return cluster


def test_started_calls_and_steps_are_queued_for_their_function():
    cluster = deployed()
    cluster.begin_step(cluster[cluster.start("app/flow")], 1)
    cluster.start("app/f", items=3)

    assert functions.queued_calls(cluster.state) == {"app/f": 4}


def test_failed_calls_are_grouped_across_jobs_and_steps():
    cluster = deployed()
    call = cluster.start("app/f", id="call")
    cluster.report(call, Code.RAISED, message="no order 1")
    flow = cluster.start("app/flow", id="flow")
    cluster.begin_step(cluster[flow], 1)
    cluster.run(workflows.suspend, workflows.LeaseHolder(flow, cluster[flow].lease.fence), 1)
    cluster.report(cluster.running()[0], Code.RAISED, message="no order 2")
    holder = workflows.LeaseHolder(flow, cluster[flow].lease.fence)
    cluster.run(workflows.record_step, holder, StepSpec(2, "end"), cluster.state.steps[flow, 1].outcome)
    cluster.report(flow, Code.RAISED, is_final=True)

    state = cluster.state
    found = {
        uid: functions.job_failures(state, cluster[uid], JobInfo(cluster.id_of(uid), uid), "app/f", 9)
        for uid in (call, flow)
    }
    (error,) = functions.function_errors([(one, functions.retried_for(state, one, found)) for one in found.values()])
    assert (error.message, error.count, error.retry_ids) == ("no order …", 2, ("call", "flow"))
