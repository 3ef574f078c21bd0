"""The agent's end of one worker process. `tiflow.exec.worker` is the code at the other end.

The agent sends batches through a socket. The worker writes its position and the End of each task to shared memory,
and then notifies the agent. A task can overwrite that memory, so every part checks what it reads there.

    process      `WorkerProcess`, which owns the other parts, and what the pool knows about reusing it
    end_reader   reads the Ends, and moves results and files out of the sandbox
    connection   the socket, and the requests of workflows to the leader
    output       copies stdout and stderr to the logs of the tasks, and takes stack dumps
    batches      which batches the process was sent, and how far it has come
"""
