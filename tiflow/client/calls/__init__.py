"""Runs the calls of `submit`, `map` and `Client.executor()`. These calls end with the process that made them.

A call passes through these stages. Only the first one runs in the user's thread, and it never uses the network.

1. `runner` pickles the function and the arguments. `templates` turns the call options into the fields of a group.
2. `inputs` holds back a call until the futures among its arguments are done and its large values are uploaded.
3. `queue` holds back a call while its executor is at `max_workers`. A connection has one queue, and so does each
   executor. Calls with the same job options form a lane. The function's name is one of these options, as a label,
   so that job lists can show it.
4. `job` sends the calls of a lane to an open job, in which calls with the same call options share a group. It then
   reads their outcomes and resolves each `future`, while `output` prints what the calls print. `link` runs the
   threads that do this for all jobs of a queue.

A small batch of calls that needs no new code or options is appended to the newest group, so that only the arguments
are sent. Groups whose calls have succeeded are dropped from the job, and only their counts remain. A group is kept if
it has a failure, or the only copy of its output. Once a job has many kept groups, its lane continues in a new job.

`executor` offers the same calls as a `concurrent.futures.Executor`. All objects of one connection share one lock,
which is never held during a request or a callback.
"""
