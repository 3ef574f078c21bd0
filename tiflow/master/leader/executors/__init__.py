"""Receives and processes the messages that executors send to the leader.

`registration` admits an executor and opens its session. `session_reader` reads that session. It passes heartbeats to
`lease_renewal`, which declares an executor lost when its lease expires, and the starts and ends of tasks to
`task_reports`, which commits them.
"""
