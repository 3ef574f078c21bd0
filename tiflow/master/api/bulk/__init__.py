"""Cancels, pauses, resumes, retries, signals or deletes the jobs that match a filter.

See `ChangeJobs` and decisions/jobs.md.

Each request handles one slice, and the masters remember nothing between two requests, so any leader can continue.

- `selection.py` decides whether a job belongs to the action. The **cut-off** keeps out newer jobs and newer failures.
- `search.py` finds the jobs of a slice in the state and in the archive. The **cursor** says where the slice begins.
- `service.py` changes these jobs. It proposes an ordinary action for each job, so the usual bounds of a log entry
  apply, and a refusal affects only its own job.
- `rollback.py` upgrades the workflows whose version was rolled back. See `MoveRuns` and decisions/versions.md.
"""
