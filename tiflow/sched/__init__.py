"""The scheduler: the replicated state of jobs and executors, the commands that change it, and task placement.

Nothing in this package does I/O, reads a clock or draws random numbers. The masters run it, and tests can run it
without a cluster. The sub-packages, from top to bottom:

- `plan` is the policy of the leader. It reads the state and returns commands, for example where tasks should run.
- `query` answers questions about the state.
- `apply` is the state machine. It has one handler for each command, and runs on every master.
- `state` defines the commands, the records and the tables, and encodes them as snapshots.

A job passes through them like this:

1. The leader validates a `SubmitJob` command (`apply.admission`) and appends it to the Raft log.
2. Every master applies the command (`apply.machine`). The handler writes the job to a draft, which is then committed.
3. The leader plans (`plan.planner`) and logs a `PlaceTasks` command. Its handler creates placements, and the leader
   sends them to the executors. On an idle cluster, this command shares its log entry with `SubmitJob`.
4. The reports of the executors are logged as `TaskEvents`. Their handler records results and schedules retries, and
   `apply.settle` ends the job after its last task.

Policy stays outside the log: a plan is only a proposal, and the handler ignores the parts that have become stale. So
a release can change how tasks are placed, while old logs still lead to the same state.
"""
