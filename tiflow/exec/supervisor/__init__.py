"""The code of the supervisor process, which starts all tasks and kills them when the executor's lease expires.

An agent that hangs or is stopped cannot kill its tasks, and the leader would start them a second time elsewhere. So
a separate small process with one thread enforces the lease. The supervisor never waits for a child, and never extends
the lease itself. Its parent, the reaper, kills the remaining tasks if agent and supervisor die together.

When the agent has died and all children are gone, the supervisor becomes the reporter
(`tiflow.exec.reports.reporter`), which tells the leader how the last tasks have ended.

    main        forks the reaper, imports what worker processes need, and runs the loop
    protocol    the requests of the agent, and the replies and events of the supervisor
    server      the loop: starts children, signals and reaps them, and watches the lease
    program     in a new child: enters the sandbox and executes a command; and the recipe for that
    prefork     preforked children, which start commands at a fraction of the cost of a fork
    forks       adopts the forks of a fork server as worker processes
    helpers     in a new child: file operations whose cost depends on the job, such as matching its patterns
    isolation/  in a new child: the kernel features that confine the child to its sandbox

The agent's side is `tiflow.exec.sandboxes.supervisor_client`. Worker processes are forks of the supervisor and can
read its memory, so the supervisor must never hold a secret.
"""
