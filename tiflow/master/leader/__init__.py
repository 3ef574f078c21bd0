"""The work that only the leader does. Nothing here survives a term: the next leader rebuilds it from the state.

`leader.Leader` builds the parts of a term, including those of `tiflow.master.executors`, and runs their loops. The
scheduler itself runs in `replica.proposer`, and this package connects it to the requests that wait.

    steps.py          answers the processes of workflows
    clients/          adds the calls that clients submit, sends their outcomes, and keeps the clients' sessions
    watchers.py       wakes the requests that wait for a change of a job
    progress.py       keeps the progress that tasks report
    waiting_tasks.py  lets tasks that wait for other jobs give up their slots; see also `gpu_deadlocks.py`
    quota_reserve.py  decides which requests come from running tasks, and may therefore exceed the quotas
    full_disks.py     tells the planner which executors have no room on their disks
    item_supplier.py  supplies the items of scheduled runs, which `item_reader.py` fetches from an executor

A bug that one call triggers fails only that call, because the same call would otherwise stop each new leader in turn.
"""
