"""What a worker process exchanges with the other processes of its executor. Both ends import these modules.

    settings       the settings with which the supervisor starts a worker or a fork server
    messages       the batches and requests that travel over the socket between the agent and a worker
    memory         the memory that the agent and a worker share, and the order in which they write to it
    shared_calls   the messages of a worker whose async calls run side by side
    forks          the messages of a fork server and of its new forks

A worker runs the code of users, so the other processes must expect invalid data from it.
"""
