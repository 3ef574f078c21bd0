"""The leader's side of its connection to one executor.

A session is one gRPC stream in both directions. `session.Session` queues the messages for the executor, and records
what the executor's heartbeats say about it. A session holds nothing that must survive: when the stream breaks, the
executor opens a new session and tells the leader everything that it runs. `templates.py` remembers which code and
options the session has carried, so that a later assignment only names them.

A lease is separate from the session. It is the executor's permission to run tasks until a deadline, and it continues
while the executor reconnects. `lease_deadlines.py` computes when the leader may safely assume that an executor has
stopped its tasks, and `hold.py` extends all leases for a planned stop of the masters. Both are pure: their callers
pass the time. `master_absence.py` notices when the masters could not renew leases, so that no executor is blamed.

An executor may be faulty or hostile. `message_limits.py` limits a message before it is parsed, and `task_events.py`
validates the reports about tasks, and records them. `tickets.py` uses the key that an executor has sent in
its session to sign the tickets with which others may call that executor. `usage.py` checks and keeps its newest
measurement of CPU and memory.

`tiflow.master.leader` opens the sessions and decides what to send.
"""
