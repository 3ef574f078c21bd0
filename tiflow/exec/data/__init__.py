"""The executor's data directory. Worker processes use only the modules that write files.

A task can write only to its sandbox. When the task has ended, the agent moves its large result and its output files
to the directory of its job, where no task can reach them, and only then reports the task. `layout.py` lists all
paths.

    layout               the paths in the data directory
    unpacking            in a child: copies the files of a job into the directory of a task
    results              in the process that has a result: writes it to the sandbox or the shared store if it is large
    output_files         in a child: selects the output files of a task; in the agent: opens stored files for readers
    persist              moves results and output files out of a sandbox
    logs                 stdout and stderr of tasks, limited in size, and readable while they are written
    database             a SQLite file with its own thread
    index                what is kept for each job, and the short logs themselves
    task_logs            passes the output of attempts to its readers, and keeps its end for the report of a failure
    shared_store_logs    copies the logs of ended attempts to the shared store
    recent_output        the newest output of submitted calls, in memory
    attempts             times and outcomes of ended attempts, in SQLite
    disk_monitor         reports a disk that is full or hangs
    disk_space           removes old logs and unused caches, and finds the projects that use too much of the disk
    set_aside            sets aside the data of jobs that belong to another cluster, or to another history of this
                         cluster
    binding              refuses a directory or a store with other projects' data, if the executor is bound
    copy_detection       distinguishes a restarted executor from one that was started on a copy of its directory

Tasks control the content of their sandboxes, so the code that reads a sandbox expects links, pipes and concurrent
changes.
"""
