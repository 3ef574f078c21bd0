"""The replicated state machine: one handler for each command of the Raft log.

Start at `machine.HANDLERS`, which maps each command to its handler. `machine.Machine.apply` takes these steps:

1. The handler reads the state and writes its changes to a draft, or raises an error that becomes the reply.
2. `settle` adds the consequences: it ends jobs, and starts their `follow_ups`.
3. `job_events` appends the reported events to the histories of the jobs, and `archiving` lists what must be
   written to the archive on disk.
4. The draft is committed as a whole.

A handler must give the same result on every master, so it depends only on the state and the command. Each command
must also be safe to repeat, because a caller retries when it does not know the outcome. `admission` is the exception
in this package: it validates commands on the leader before they are logged, and `machine` never calls it.

The handlers, by subject:

- Jobs: `jobs` and `submissions`, and `rerun_job` for a job that has ended.
- Tasks: `tasks` records placements and ends, and gives a failed task its back-off and its next attempt.
  `gangs/` does that for groups whose tasks start and end together.
- Kinds of jobs: `pools`, and `steps`, `step_retry` and `repairs` for workflows.
- Deployed code: `apps`, `calls` for their calls by name, and `limits`.
- The cluster: `executors`, `executor_exclusion`, `projects`, `schedules` and `access`.
- Storage: `archiving/`.
"""
