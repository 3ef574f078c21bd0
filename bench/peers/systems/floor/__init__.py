"""The least that calls and workflows can cost in tiflow's design: the same hops and commits, and little else.

A call travels from the `client` to the leader, which is a `master` with tiflow's Raft. One log entry records the call
and leases it to an `executor`, which passes it to a `worker`. The result takes the same way back, with a second
entry. Each step of a workflow is committed before the next one begins. `messages` defines what is exchanged.

The floor keeps a record of each call, recognizes repeated starts and reports, and archives ended calls. It has no
options, limits, rights or sandbox, and it does not recover from faults.
"""
