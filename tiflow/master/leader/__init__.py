"""The work that only the leader does. Nothing here survives a term: the next leader rebuilds it from the state.

`leader.Leader` builds the parts and runs their loops. The parts share a `term.Term`, which has the sessions of the
executors and the scope of the term's background tasks. The scheduler itself runs in `replica.proposer`, and this
package connects it to the executors and to the requests that wait.

From the state to the executors and clients:

    dispatch.py       sends the leases, revocations and deletions that follow from each log entry
    assignments.py    describes a lease to its executor
    warm_ups.py       tells executors which fork servers to keep for the apps that they run
    trials.py         describes the trials with which an executor finds out whether it can load a version
    watchers.py       wakes the requests that wait for a change of a job

From the executors and clients to the state:

    executors/        reads the sessions, renews and expires leases, and commits the ends of tasks
    steps.py          answers the processes of workflows
    waiting_tasks.py  lets tasks that wait for other jobs give up their slots; see also `gpu_deadlocks.py`
    quota_reserve.py  decides which requests come from running tasks, and may therefore exceed the quotas
    full_disks.py     tells the planner which executors have no room on their disks
    progress.py       keeps the progress that tasks report, and `builds.py` records their builds
    clients/          adds the calls that clients submit, sends their outcomes, and keeps the clients' sessions
    item_supplier.py  supplies the items of scheduled runs, which `item_reader.py` fetches from an executor

A bug that one call triggers fails only that call, because the same call would otherwise stop each new leader in turn.
"""
