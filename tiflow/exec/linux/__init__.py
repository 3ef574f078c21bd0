"""Wrappers of Linux features, for every process of an executor. They know nothing about jobs or the leader.

    procs        signals, subreapers, resource limits, the process tree, and the clock of leases
    cgroups      a cgroup for each child of the supervisor, which limits and measures it
    usage        the CPU time and the memory of running processes and their descendants
    capacity     the processors, memory and threads that this machine or container offers
    stop_limit   how long after SIGTERM systemd or Kubernetes kills the executor
    gpus         the GPUs that this machine offers, and how tasks see them
    credentials  the record of a user that runs tasks
    task_user    chooses the user of each project, and lets the agent access that user's files
    trees        safely removes and opens files that a task may have tampered with
    syscalls     system calls that Python lacks
    recipes      lists of system calls that confine a new process, and the small program that follows them

The reaper imports `procs` and `cgroups` and lives as long as the executor, so these modules use only the standard
library.
"""
