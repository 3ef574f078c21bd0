"""Gives each task the surroundings of a new process, although many tasks run in the same process.

Most of this code runs between any two tasks, so it avoids system calls when a task has changed nothing.

    workspace        provides the directory in which a task starts, and collects the files that the task leaves
    sent_directory   restores the copy of the job's files between tasks
    shared_directory provides the copy that the workers of an app share, which is never restored
    resources        applies limits, measures usage, and empties the directory of a job that has sent no files
    environment      sets the environment variables of each task
    task_paths       computes the search paths among those variables
    integrations     gives each task its own Sentry scope, and installs `django_middleware` for database connections
    streams          keeps the output of consecutive tasks apart
    leftovers        remembers which threads and child processes each task has left running
    unfinished       finds busy threads, child processes and unflushed files
"""
