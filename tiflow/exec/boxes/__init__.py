"""How the agent process gets isolated child processes.

The agent never forks a task itself. It takes a box, which is a directory and a uid that one process uses at a time,
and asks the guardian to start a child in that box. The guardian later reports the end of the child and of all its
descendants. The caller then moves the results out of the box and releases it.

    confinement       at startup: turns the `[sandbox]` settings into a policy and a range of uids
    pool              creates, reuses and removes boxes
    guardian_client   starts the guardian, sends it requests, and receives its events

`GuardianClient` also passes each renewal of the lease to the guardian, and kills a guardian that stops answering.

The other side of these requests is in `tiflow.exec.guardian`, and the code that restricts a child to its box is in
`tiflow.exec.sandbox`. The users of this package are the drivers in `tiflow.exec.run` and the builds of environments.
"""
