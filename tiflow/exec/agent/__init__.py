"""The executor's decisions, as a state machine without I/O. This code runs in the agent process.

`Agent` in `core.py` knows the placements of this executor, its slots and its lease. Each method takes an event and
the current time, and returns actions: run a batch, skip the rest of a batch, terminate or kill a process, or kill
everything. Events come from the leader (assign, revoke, grant), from the drivers (a task has ended), and from a
timer. `tiflow.exec.run.runner` performs the actions. Because this package reads no clock and touches no file, tests
can drive it through any order of events.

    core         the state machine and its invariants
    actions      its input (`Assignment`) and its output (`Run`, `Skip`, `Terminate`, `Cancel`, `Kill`, `KillAll`)
    shared       async calls that share a process: their time limits, and which call caused a failure
    local_steps  the time limits of the steps that run in the process of their workflow
    leases       the long leases of single attempts
    expiries     when waiting calls with the option `expires` are given back
    devices      which GPUs a process gets
    report_queue       reports about tasks, kept until the leader has committed them
    batch_size   how many tasks a worker process gets at once, from the measured duration of earlier tasks
    mask         replaces the values of secrets in output and errors

Start with the docstring of `core.py`, which shows the states of a task.
"""
