"""The executor's connections. This code runs in the agent process.

The executor opens one stream to the leader, its session. Assignments, revocations and lease grants arrive on that
stream, and heartbeats and reports leave on it. If the stream breaks, tasks keep running while the session looks for
the leader again, until the executor's lease expires.

The executor also has a gRPC port of its own. Masters and clients read large results, output files and logs there,
and other executors fetch blobs.

    session      finds the leader, renews the lease, passes the leader's messages to the runner, and sends reports
    stream       the gRPC stream of a session, which the event loop reads and writes without a thread
    templates    the code and the options that the leader has sent in this session
    timing       the intervals and timeouts of a session
    server       the gRPC service of the executor
    gate         admits masters, and callers with a ticket from the leader, to that service
    joining      obtains and renews the executor's certificate with a join token
    known_masters  the addresses of the masters, kept across restarts
    monitoring   the optional HTTP server for health checks and metrics

To follow an assignment, start at `LeaderSession._handle`.
"""
