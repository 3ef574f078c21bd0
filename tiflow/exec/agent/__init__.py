"""The executor's decisions, as a state machine without I/O. This code runs in the agent process.

The leader *leases* ranges of tasks to the executor, such as items 0 to 499 of a map. Each lease has a unique number,
its *fence*. The agent splits a lease into *batches*, such as items 0 to 19, runs each batch in a *slot*, and reports
how the tasks end. To *release* a task is to give it back to the leader, without counting a failure:

    waiting ──dispatched──▶ in a slot ──succeeded, failed──▶ reported ──acknowledged──▶ forgotten
       ├──revoked──▶ canceled   └──skipped, worker died──▶ waiting again (not started)
       └──drained, expired, stuck──▶ released, so that the leader can place it elsewhere

Start with `Agent` in `core`. It passes each event to the part that decides, and returns `actions`, which
`tiflow.exec.run.runner` performs. No part knows the `Agent`, reads a clock or touches a file. The end of a
task arrives as a `tiflow.exec.ends.TaskEnd`, and stays in that form until it enters the report queue.

    decisions/              one module for each decision, such as prefetching, draining, timeouts and termination
    leases, batches, slots  the state that those decisions work on
    lanes, deadlines        the indexes of waiting leases and of times, with which no event visits all tasks
    lease_expiry, contact   how long tasks may run without the masters, and when the masters were last missed
    calls_per_worker        calls that share a process: their time limits, and which call caused a failure
    gangs, gpu_choice       the slots that the members of a gang reserve, and the GPUs that a process gets
    expiries, local_steps   the deadlines of calls with `expires`, and of steps in the process of their workflow
    batch_size              how many tasks a process gets at once, from the measured duration of earlier tasks
    probes                  what the agent can ask about its processes during a decision
    report_queue            reports about tasks, kept until the leader has committed them

Three invariants hold after every event. All slots are empty once all leases have expired. No task starts without a
free slot, except in the spare process. Each task of a lease is reported as ended once.
"""
