"""Starts the jobs of `start`, `start_many` and `start_map`, and the jobs that job files describe.

1. `starter` decides how a function is described.
2. `by_name` describes the call of a deployed function, which needs only its name and its arguments. `new_jobs`
   describes the functions of scripts, commands and job files, and `encoding` pickles their functions and arguments.
   `workflows` adds a snapshot of a workflow's code, which `determinism` has checked.
3. `batches` gives each job its id and its token, and sends the jobs over `cluster.start_streams`.

The caller receives a `jobs.job.Job`.
"""
