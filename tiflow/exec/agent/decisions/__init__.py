"""One module for each decision of the agent. These modules change the leases and the slots, and return actions.

    dispatch         which waiting tasks get the free slots
    priorities       when a new task passes waiting tasks
    prefetch         which short calls go to a worker process together, and how they are taken back
    blocking         what happens while a task waits for other jobs, or for storage space
    yielding         when a workflow lends its slot during the commit of a step
    backlog          when waiting tasks go back to the leader, because they are stuck, outdated or expired
    draining         what an executor releases when it shuts down or becomes unhealthy
    requeue          where the tasks go that leave a slot without having started
    timeouts         when a task counts as started, and when it has exceeded a time limit
    termination      when a task receives SIGTERM and SIGKILL
    outcomes         how a task of a batch has ended
    shared_outcomes  how a call in a shared process has ended
    reporting        when and what the leader is told about that end

Each class receives the parts that it uses in its constructor. None of them checks the executor's lease, or calls
`dispatch` after it has freed a slot, because `Agent` does both around the event.
"""
