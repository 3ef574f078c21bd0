"""The calls of `submit`, `map` and `Client.executor()`, which end with the process that has made them.

A call passes through these stages. Only the first one runs in the user's thread, and it never uses the network.

1. `runner` pickles the function and the arguments. `templates` turns the call options into the fields of a group.
2. `inputs` holds back a call until the futures among its arguments are done and its large values are uploaded.
3. `queue` holds back a call while its executor's `max_workers` is reached. A connection has one queue, and so does
   each executor. Calls with the same job options form a lane. The function's name is one of these options, as a
   label, so that lists of jobs can show it.
4. `job` sends the calls of a lane to an open job. Calls with the same call options share a group. It reads their
   outcomes and resolves each `future`, while `output` prints what the calls print. `link` has the threads that do
   this for all jobs of a queue.

A few calls that need nothing new are appended to the newest group, so that only their arguments travel.
Groups whose calls have succeeded are dropped from the job, and only their counts remain. Groups with a failure, or
with the only copy of their output, stay. When a job has many of those, its lane continues in a new job.

`executor` offers the same calls as a `concurrent.futures.Executor`. All objects of one connection share one lock,
which is never held during a request or a callback.
"""
