"""The master process. Three masters replicate the scheduler's state with Raft, and one of them is the leader.

The sub-packages are layers. Each may import only those below it:

    main.py         builds the parts, starts them and stops them
    leadership.py   follows the role in Raft, and runs a `Leader` for each term as leader
    server/         the gRPC and HTTP servers; checks each request, and forwards it if this master does not lead
    api/            the handlers of requests, in one module for each noun; `api/handlers.py` lists them all
    context.py      the `Context` that all handlers share
    monitoring/     the values behind /metrics
    leader/         the parts that exist only during a term: placement, dispatch, executor leases, schedules
    events/         streams of changes, for `tiflow events` and the dashboard
    archive/        ended jobs, backups, and the copy of job metadata in MySQL
    blobs/          which machines hold which data, and the copies that the leader orders
    views/          converts records of the state to the values that clients see
    sessions/       the leader's stream to one executor, and the arithmetic of leases
    auth/           authentication, rate limits, the audit log, and the keys that encrypt secrets
    replica/        the parts that run on every master: the proposer, the clocks, upgrades, and state comparison

A submitted job follows this path. `server.grpc_server.ClientServer` receives the request, and
`server.requests.RequestRouter` passes it to `api.jobs.JobService.submit_job`. `replica.proposer.Proposer` puts a
command into the log, and `tiflow.sched.apply.machine.Machine` applies the command on every master.
`leader.placement.Placer` chooses the executors and commits that decision, too. Then `leader.dispatch.Dispatcher`
sends the tasks over each executor's session. `tiflow.exec` describes the rest of the path.

If no other task is waiting, `Placer.place_new` saves a round of Raft: it plans the first tasks before the job is
applied, so that the job and its placements share one log entry.
"""
