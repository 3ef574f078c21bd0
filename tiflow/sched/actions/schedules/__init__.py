"""Schedules, which start a job for each time of a cron line. Such a job is called a run.

All runs of a schedule share one queue, and take their turns one at a time, oldest first. A run joins the queue in one
of four ways:

- `due_runs` creates a regular run when its time has come. Only these runs are subject to `overlap`.
- `backfills` creates the runs for past times. A backfill has one place in the queue for all its runs.
- A user triggers the schedule, or starts the function that declares it.
- A user retries a run that has ended. Retried runs go first, in the order of their scheduled times.

With `overlap = "allow"`, each run gets its turn at once.

`runs` has the queue, and `history` records which times have had a run. `definitions` creates, changes and deletes
schedules, for users and for deploys.

Actions cannot read files. If a run needs its items from a file or a glob, its schedule sets `wants_items`. The leader
then reads the items, and passes them to `due_runs.supply_items`.
"""
