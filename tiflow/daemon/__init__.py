"""Infrastructure for the long-running processes: masters and executors. Clients and the command line do not need it.

Each of these processes runs one asyncio event loop (`eventloop.py`), and that thread owns all of the process's state.
Two things follow from that.

First, no background task may fail unnoticed. Every task belongs to a scope (`tasks.py`), and an
unexpected exception travels up through the scopes until it stops the process. The linter forbids other ways to
create tasks.

Second, nothing may occupy the loop for long, because Raft and the leases depend on timely answers:

    pacing.py        splits a long loop into slices of a millisecond
    throttle.py      spreads the reads and writes of many sessions over several iterations of the loop
    offload.py       moves computations of caller-controlled size to a thread
    interpreter.py   tunes the garbage collector, whose pauses would block the loop
    log/             writes the log in a thread, so that a slow disk or pipe blocks nothing

`connections.py` limits the connections and file descriptors that callers can use up. `ports.py` opens the ports.
"""
