"""The master process. Three masters replicate the scheduler's state with Raft, and one of them is the leader.

The sub-packages are layers. Each may import only those below it:

    main.py         builds the parts, starts them and stops them
    leadership.py   follows the role in Raft, and runs a `Leader` for each term as leader
    server/         the gRPC and HTTP servers; checks each request, and forwards it if this master does not lead
    api/            the handlers of requests, in one module for each noun; `api/handlers.py` lists them all
    alerts/         sends what needs attention to chat and mail
    context.py      the `Context` that all handlers share
    monitoring/     the values behind /metrics
    leader/         builds the parts that exist only during a term, and serves workflows and submitting clients
    events/         streams of changes, for `tiflow events` and the dashboard
    blobs/          which machines hold which data, and the copies that the leader orders
    backups/        writes, checks and restores backups
    mirror/         the optional copy of job metadata in MySQL, and the rebuild of a lost cluster from it
    archive/        ended jobs, on the disk of each master
    views/          converts records of the state to the values that clients see
    executors/      the leader's side of each executor: its session, its lease, dispatch and reports
    auth/           authentication, rate limits, the audit log, and the keys that encrypt secrets
    workflows/      carries out the requests of workflows, and plans their retries and upgrades
    admission/      checks new jobs, calls, signals and deploys, and turns them into rows
    translation/    translates between the rows of the state and what clients and executors send
    replica/        the parts that run on every master: the state machine, the proposer, the clocks and upgrades

A started call follows this path. `server.requests.RequestRouter` checks the request, and passes it to its handler in
`api`. The handler gives an action to `replica.proposer.Proposer`, which runs the action and the planner of
`tiflow.sched`, and commits the changed rows as one log entry. `replica.machine.ReplicaMachine` stores the rows on
every master. On the leader, `executors.dispatch.Dispatcher` finds the new lease among the changes, and sends it over
the executor's session. `tiflow.exec` describes the rest of the path.
"""
