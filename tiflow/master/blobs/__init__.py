"""The leader's bookkeeping of blobs: data that is too large for the log, such as uploaded files and large values.

A blob is named by its SHA-256, and is stored by holders, which are executors and masters (`tiflow.store`). The
replicated state and the archive say which jobs need which blobs (`master.work.blobs`), so every leader knows that.
Where the copies are is not replicated: each holder reports its blobs to every new leader.

    catalog.py      the holders of each blob, the pins of clients, and the usage of each project
    references.py   collects the blobs of the apps, the schedules and all jobs, including archived jobs
    copies.py       chooses the holders for new copies, so that they are on different machines
    deletion.py     decides which blobs are deleted: unused blobs, and spare blobs when a quota or a disk is full
    census.py       counts the blobs that are lost or have too few copies, for the status and the metrics
    for_backup.py   reads the blobs that a backup needs
    replicator.py   the leader's loop: orders copies, and tells holders to remove unused blobs

The requests of clients and holders are handled in `tiflow.master.api.blobs`.
"""
