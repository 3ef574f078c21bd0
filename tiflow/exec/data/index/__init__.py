"""The index of what an executor keeps for jobs. It also holds the short logs themselves.

An executor may keep the logs of millions of jobs. With the index, it finds a log, the oldest logs, and the disk space
of each project without listing a directory.

    job_index   the interface for the agent; runs everything else in a thread
    scan        finds the directories that the index does not know, in slices
    tables      the SQLite file
    changes     the queue of changes that are not in the file yet, with a copy on the disk

Writing a log or storing a result queues a change, which costs one append to a file. Twice a second, and before
each read, the thread applies the queued changes in one transaction; a few short logs wait for up to ten seconds. If
the agent is killed, its successor applies the rest. Tasks never wait for the index, and never fail because of it.
"""
