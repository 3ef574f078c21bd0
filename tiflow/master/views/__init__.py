"""Converts the rows of the replicated state to the values that clients see (`tiflow.views.records`).

The state is built for cheap changes: it holds codes instead of sentences, and ranges and bit sets instead of tasks.
The functions here derive what clients see, and never change the state. They work in the same way for an archived
job, which is loaded as a small state of its own.

    jobs.py, results.py       the state and the counts of a job, and its result rows
    task_states.py, tasks.py  the state of each task, pages of tasks, and the grid of the dashboard
    values.py, item_pages.py  the previews of arguments and results
    published.py              the checkpoints and the published values of a job
    history.py, attempts.py   the events and the attempts of a job, and the measurements that executors add
    why_waiting.py            why the tasks of a job wait
    error_groups.py           groups the failures of a job that have similar messages
    job_index.py              finds and counts jobs by their states; it follows the log, as does `failed_jobs.py`
    job_properties.py         the part of that index for functions, types, schedules and labels
    celery_queues.py          the part of that index for the messages of Celery applications
    job_matcher.py            checks whether a job matches a filter
    problems.py               the failures of the overview, which are similar, and which are acknowledged
    executors.py, placed.py   executors and what occupies them; `usage.py` adds up their CPU and memory
    apps/                     apps, their functions, and the warnings of a deploy
    step_pages.py             the steps of a workflow; `retry_plan.py` says which of them a retry repeats
    schedules.py, limits.py   schedules with their runs, and limits with their queues
    naming.py                 converts the keys of jobs and schedules to the names that a caller uses, and back

A list may be long, so the conversions that walk over many rows yield to the event loop (`tiflow.daemon.pacing`).
"""
