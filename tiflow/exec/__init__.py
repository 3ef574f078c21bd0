"""The executor, which runs the tasks that the leader assigns to its machine. It consists of several processes.

The agent process talks to the masters and decides what runs. `main.py` starts it, `executor.py` builds its parts,
and `context.py` holds the components that they share. The supervisor process (`supervisor/`) forks every task, and
kills all tasks when the executor's lease expires, even if the agent hangs. Its children are commands, and the Python
processes whose code is in `worker/`.

An assignment goes through these steps:

1. `net/session.py` receives it from the leader, and calls `AgentRunner.assign` in `run/runner.py`.
2. `prepare/` fetches its files and builds its environment, if it needs any.
3. The state machine in `agent/` splits it into batches, and returns a `Run` action when a slot is free. Short
   calls of the same template are prefetched in that action, even if they belong to other jobs.
4. `AgentRunner.perform` gives the batch to the driver for its kind of work, also in `run/`.
5. The driver takes a sandbox, and asks the supervisor for a process (`sandboxes/`). The child enters the sandbox
   (`supervisor/isolation/`).
6. When a task ends, the driver moves its results to the data directory (`data/`) and tells the state machine. The
   report is written to the spool (`reports/`), and the session sends it to the leader.

One frozen record, `TaskEnd` in `ends.py`, says how a task has ended, and its `Cause` says why. The drivers and the
salvage of a dead agent create it from the exit of a process or from a worker's message. That message is untrusted,
and can claim only a few causes. The state machine passes the record on whole, or overrules it if the task was
stopped. The report carries the same cause to the spool and to the leader.

`dev/` connects an executor to the terminal of `tiflow dev`.

`linux/` wraps the operating system for all of these. The supervisor and the worker processes fork, so their code
(`supervisor/`, and the packages that it imports) must not import gRPC, which starts threads.
"""
