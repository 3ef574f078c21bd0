"""The code of the processes that run the Python code of users. Both kinds are children of the supervisor.

A worker process is a fork of the supervisor, and runs batches of Python tasks of one program. It receives batches
over a socket, and writes their outcomes to memory that it shares with the agent (see
`tiflow.exec.run.worker_process`).

    main                       the loop of a worker process, its settings, and the layout of the shared memory
    shared, shared_protocol    the loop and the messages of a process whose async calls run side by side
    functions, calls, pages    find or unpickle the function of a task, and its arguments
    modules                    the import path, and whether the imported modules are still current
    lifetime                   decides when a process is replaced
    fork_server, fork_protocol imports a program once, and forks its worker processes
    fork_safety                whether the imports allow a fork, and what a fork must not share with its siblings
    libraries             the libraries that are known to recover after a fork
    streams                    keeps the output of consecutive tasks apart
    step_clock                 shows the agent which step a workflow is running, and its time limit
    environment                sets the environment variables of each task
    resources, task_paths      limits, usage, the working directory, and search paths
    sent_directory             restores the copy of the job's files between tasks
    unfinished                 waits for the threads of a task, and flushes its files
    env_entry, env_imports     switch to the environment of a job; `stub/` makes tiflow importable there
    breakpoints                opens a debugger under `tiflow dev`, and skips `breakpoint()` elsewhere
    webhook                    the built-in task that delivers a notification

The agent imports some of these modules for their types. Only worker processes load pickles.
"""
