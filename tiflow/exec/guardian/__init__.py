"""The code of the guardian process, which starts all tasks and kills them when the executor's lease expires.

An agent that hangs or is stopped cannot kill its tasks, and the leader would start them a second time elsewhere. So
a separate small process with one thread enforces the lease. The guardian never waits for a child, and never extends
the lease itself. Its parent, the reaper, kills the remaining tasks if agent and guardian die together.

When the agent has died and all children are gone, the guardian becomes the reporter
(`tiflow.exec.reports.reporter`), which tells the leader how the last tasks have ended.

    main        forks the reaper, imports what worker processes need, and runs the loop
    protocol    the requests of the agent, and the replies and events of the guardian
    server      the loop: starts children, signals and reaps them, and watches the lease
    program     in a new child: enters the box and executes a command; and the recipe for that
    launchers   small children that start commands at a fraction of the cost of a fork
    forks       adopts the forks of a fork server as worker processes
    helpers     in a new child: file operations whose cost depends on the job, such as matching its patterns

The agent's side is `tiflow.exec.boxes.guardian_client`. Worker processes are forks of the guardian and can read its
memory, so the guardian must never hold a secret.
"""
