"""How the agent process gets isolated child processes.

The agent never forks a task itself. It takes a sandbox, which is a directory that one process uses at a
time, and asks the supervisor to start a child in that sandbox. The supervisor later reports the end of the child and
of all its descendants. The caller then moves the results out of the sandbox and releases it.

    confinement         at startup: turns the `[sandbox]` settings into a policy and the users of tasks
    pool                creates, reuses and removes sandboxes, and the groups in which the workers of an app run
    supervisor_client   starts the supervisor, sends it requests, and receives its events

`SupervisorClient` also passes each renewal of the executor's lease to the supervisor, and kills a supervisor that
stops answering.

The other side of these requests is in `tiflow.exec.supervisor`, and the code that restricts a child to its sandbox is
in `tiflow.exec.supervisor.isolation`. The users of this package are the drivers in `tiflow.exec.run` and the builds
of environments.
"""
