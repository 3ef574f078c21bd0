"""The scheduler: the replicated state of calls and executors, the actions that change it, and the planner.

Nothing in this package does I/O, reads a clock or draws random numbers, so tests can run it without a cluster.

Only the leader decides. It runs the requests of clients and executors as `actions`, lets the planner (`plan`) grant
what can start, and logs the rows that have changed. Every master then stores those rows in its `state`:

1. `leader.SchedulerLeader.next_entry` opens a `transaction`, in which it runs everything that has arrived since the
   last entry.
2. The transaction encodes the changed rows (`entries`), and undoes them, because they are not committed yet.
3. Raft commits the entry, and `machine.Machine.apply` stores the rows on every master.
4. The leader sends the new leases to the executors, and the replies to the clients.

Because the log contains rows and not requests, a release can change any rule or message without changing what an old
log means, and a bug in an action cannot make the masters differ. docs/contributing/sched.md has a longer tour.
"""
