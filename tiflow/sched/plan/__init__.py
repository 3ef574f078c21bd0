"""The policy of the leader: functions that read the state and decide what should happen next.

Nothing here is replicated. The leader proposes the results as commands, and the handlers check them again.

`planner.plan` decides where waiting tasks run. It orders jobs by priority, divides the slots between projects by
weight (`shares`), and uses these modules:

- `candidates` finds the executors that suit a group of tasks, and spreads the tasks over them.
- `locality` prefers the executors that already have the data of a task.
- `lost_tasks` keeps tasks away from the executors on which they were lost.
- `limit_queues` orders the tasks that wait for limits, and `limited_tasks` places those that may start.
- `shared_workers` chooses the processes that async calls share.
- `runs` lists the waiting tasks of a group.
- `parking` remembers why a job cannot get a slot, and `budget` limits the time that one plan spends on such jobs.

`reserver` decides which room is kept free for large tasks and gangs, and which tasks are preempted. `shapes` groups
the waiting tasks by size, and `claims` finds room for each size in a `survey` of the cluster, which contains an
`outlook` for each executor. The resulting `reservations` are passed to the planner.

The other modules answer related questions:

- `explain`: why do the tasks of this job wait? It uses the same conditions as `candidates`.
- `duties`: which commands are due, for example because a deadline has passed, and when is the next one due?
- `deadlocks`: which workflows hold limits and wait for each other?
- `release`: which deferred jobs should the planner see next?
- `scaling`: how many executors does the waiting work need?
"""
