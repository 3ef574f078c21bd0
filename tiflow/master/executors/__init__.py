"""The leader's side of its executors: what it sends to them, what they report, and when it gives up on one.

A session is one gRPC stream in both directions. It holds nothing that must survive: when the stream breaks, the
executor opens a new session and tells the leader everything that it runs. A lease is separate from the session. It is
the executor's permission to run tasks until a deadline, and it continues while the executor reconnects.

    term.py             the sessions of one leader, and the scope of its background tasks
    registration.py     admits an executor, and opens its session
    session.py          queues the messages for an executor, and records its heartbeats; see also `usage.py`
    tickets.py          signs the tickets with which others may call an executor

To an executor:

    dispatch.py         sends the leases, revocations and deletions that follow from each log entry
    assignments.py      describes a lease; `templates.py` remembers which code the session has already carried
    warm_ups.py         tells executors which fork servers to keep for the apps that they run
    trials.py           describes the trials with which an executor finds out whether it can load a version

From an executor, which may be faulty or hostile:

    message_limits.py   limits a message before it is parsed
    session_reader.py   passes each message to the part that handles it
    task_reports.py     commits the starts and ends of tasks, which `task_events.py` validates and records
    builds.py           records that an executor builds an environment

Leases:

    lease_renewal.py    answers heartbeats, and declares an executor lost when its lease expires
    lease_deadlines.py  computes when the leader may safely assume that an executor has stopped its tasks
    hold.py             extends all leases for a planned stop of the masters
    master_absence.py   notices when the masters could not renew leases, so that no executor is blamed
"""
