"""Converts records of the replicated state to the values that clients see (`tiflow.views.records`).

The state is built for fast and deterministic changes: it stores tasks as ranges and bit sets. A client wants one row
for each job, task or attempt. The functions here do that conversion, and never change the state. They work in the
same way for an archived job, which is loaded as a small state of its own.

    jobs.py           jobs and executors
    tasks.py          pages of tasks, and the grid of the dashboard; `item_pages.py` adds inputs that are in blobs
    attempts.py       merges the attempts in the state with the measurements of the executors
    usage.py          adds up the CPU and the memory that running tasks use
    error_groups.py   groups the failures of a job that have similar messages
    failed_jobs.py    remembers the newest failed jobs, for the overview
    wait_reasons.py   picks the main reason why a job waits
    schedules.py      schedules and their runs
    naming.py         converts the keys of jobs and schedules to the names that a caller uses, and back

A list may be long, so the conversions that walk over many records yield to the event loop (`tiflow.daemon.pacing`).
"""
