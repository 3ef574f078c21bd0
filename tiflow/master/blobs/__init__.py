"""The leader's bookkeeping of blobs: data that is too large for the log, such as uploaded files and large values.

A blob is named by its SHA-256, and is stored by holders, which are executors and masters (`tiflow.store`). The
replicated state and the archive say which jobs need which blobs (`master.translation.blobs`), so every leader knows
that. Where the copies are is not replicated: each holder reports its blobs to every new leader.

A new leader learns about all blobs in the background, in pages. After that, its work depends only on what changes:
each source of references marks the blobs that it has changed as dirty, and a sweep visits only those blobs.

    catalog.py      the holders of each blob, the pins of clients, and the usage of each project
    uses.py         counts the references to a blob
    references.py   follows the blobs of the apps, the schedules and the jobs in the state
    archived.py     follows the blobs of archived jobs, whose uses decline with their age
    needs.py        combines both into the use of each blob, and lists all blobs for a backup
    pace.py         how fast a new leader learns about the blobs that were stored before its term
    copies.py       chooses the holders for new copies, so that they are on different machines
    transfers.py    bounds the copies in flight, and wakes the requests that wait for them
    deletion.py     decides which blobs are deleted: unused blobs, and spare blobs when a quota or a disk is full
    census.py       counts the blobs that are lost or have too few copies, for the status and the metrics
    for_backup.py   reads the blobs that a backup needs
    result_copies.py  turns the large results of maps into blobs, before these maps succeed
    replicator.py   the leader's loop: passes values on, orders copies, and tells holders to remove unused blobs

The requests of clients and holders are handled in `tiflow.master.api.blobs`.
"""
