"""The work that only the leader does. Nothing here survives a term: the next leader rebuilds it from the state.

`leader.Leader` builds the parts and runs their loops. The parts share a `term.Term`, which has the sessions of the
executors and the scope of the term's background tasks.

From the state to the executors:

    scheduling_loop.py   the main loop: proposes whatever is due, and then places tasks
    schedules.py         fires schedules; `items.py` reads their input files from an executor
    releaser.py          lets the planner see delayed and queued jobs when their turn is near
    placement.py         asks `tiflow.sched.plan` where tasks should run, and commits the plan
    dispatch.py          sends committed placements, revocations and deletions to the executors

From the executors to the state:

    executors/           reads the sessions, renews and expires leases, and commits the ends of tasks
    steps.py             answers the processes of workflows
    progress.py          keeps the progress that tasks report

The other modules are small pieces of bookkeeping for these parts. A bug that one job triggers fails only that job
(`job_faults.py`), because the same job would otherwise stop each new leader in turn.
"""
